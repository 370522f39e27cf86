//! The audit log on disk: one line per event, in files of limited size and number.
//!
//! `coracle-apiserver` decides the content. Events are queued for the log's thread. Requests wait
//! while the queue is full, so none are missed. The event for the end of a stream cannot wait, so
//! it is dropped with an error message if the queue is full.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use coracle_apiserver::audit::Policy;
use coracle_member_handle::{Error, ErrorKind};
use tokio::sync::mpsc;

/// The capacity of the event queue.
const WAITING_MAX: usize = 4_096;
/// The default size at which the log rotates. It matches the Kubernetes example for
/// `--audit-log-maxsize`.
const FILE_BYTES: u64 = 100 << 20;
/// How many rotated files are kept by default.
const OLDER_FILES: usize = 10;

/// Options for the audit log, which records HTTP requests as `audit.k8s.io/v1` Events, one JSON
/// object per line.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let file = directory.join("audit.log");
/// let cluster = Cluster::builder().nodes(0).audit(coracle::AuditOptions::new(&file)).start().await?;
/// cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: notes}}").await?;
/// cluster.shutdown().await?;
/// assert!(file.exists());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AuditOptions {
    /// The log file. Rotated files are stored next to it, with `FILE.1` being the newest.
    pub file: PathBuf,
    /// An `audit.k8s.io/v1` `Policy`, as YAML or JSON. Without one, the log records the metadata of
    /// every request. It then contains no bodies, and therefore no Secrets.
    pub policy: Option<String>,
    /// The size in bytes at which the log rotates.
    pub file_bytes: u64,
    /// How many rotated files the log keeps.
    pub older_files: usize,
}

impl AuditOptions {
    /// Creates options that log the metadata of every request to `file`, and keep ten rotated files
    /// of 100 MiB each.
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self {
            file: file.into(),
            policy: None,
            file_bytes: FILE_BYTES,
            older_files: OLDER_FILES,
        }
    }
}

#[derive(Debug)]
pub struct AuditLog {
    pub(crate) policy: Policy,
    lines: mpsc::Sender<String>,
}

impl AuditLog {
    /// Opens the log and starts its thread. The thread exits once the log is dropped and every
    /// queued event is written.
    pub fn start(options: &AuditOptions) -> Result<Self, Error> {
        let policy = match &options.policy {
            None => Policy::metadata(),
            Some(text) => Policy::parse(text.as_bytes()).map_err(|error| {
                Error::new(
                    ErrorKind::Invalid,
                    format!("the audit policy cannot be used: {error}"),
                )
            })?,
        };
        let mut files =
            Files::open(options).map_err(|source| Error::file("write", &options.file, source))?;
        let (lines, mut waiting) = mpsc::channel::<String>(WAITING_MAX);
        let thread = std::thread::Builder::new()
            .name("coracle-audit".into())
            .spawn(move || {
                while let Some(line) = waiting.blocking_recv() {
                    if let Err(error) = files.write(&line) {
                        tracing::error!(%error, "an event cannot be written to the audit log");
                    }
                }
            });
        thread.map_err(|source| {
            Error::new(ErrorKind::Runtime, "cannot start the audit log's thread").because(source)
        })?;
        Ok(Self { policy, lines })
    }

    /// Queues a line, waiting while the queue is full.
    pub(crate) async fn write(&self, line: Option<String>) {
        if let Some(line) = line {
            let _ = self.lines.send(line).await;
        }
    }

    /// Queues a line for a caller that cannot wait.
    pub(crate) fn write_now(&self, line: Option<String>) {
        if let Some(line) = line
            && self.lines.try_send(line).is_err()
        {
            tracing::error!("the audit log has no room for the end of a stream");
        }
    }
}

/// The current log file and its rotated predecessors.
#[derive(Debug)]
struct Files {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
    older: usize,
}

impl Files {
    fn open(options: &AuditOptions) -> io::Result<Self> {
        let file = append(&options.file)?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            path: options.file.clone(),
            file,
            bytes,
            bytes_max: options.file_bytes,
            older: options.older_files,
        })
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        let length = line.len() as u64 + 1;
        // Never rotate an empty file. A line that exceeds the limit gets a file to itself.
        if self.bytes > 0 && self.bytes + length > self.bytes_max {
            self.rotate()?;
        }
        self.file.write_all(format!("{line}\n").as_bytes())?;
        self.bytes += length;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        // Rename the oldest first, so that only the last file is overwritten.
        for number in (1..self.older).rev() {
            match fs::rename(older(&self.path, number), older(&self.path, number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        if self.older == 0 {
            fs::remove_file(&self.path)?;
        } else {
            fs::rename(&self.path, older(&self.path, 1))?;
        }
        self.file = append(&self.path)?;
        self.bytes = 0;
        Ok(())
    }
}

fn older(path: &Path, number: usize) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

/// Opens a file that only this user may read, because it may hold the data of Secrets.
fn append(path: &Path) -> io::Result<File> {
    coracle_os::private::open(OpenOptions::new().append(true), path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_limited_in_size_and_number_and_continue_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let options = AuditOptions {
            file_bytes: 20,
            older_files: 2,
            ..AuditOptions::new(directory.path().join("audit.log"))
        };
        for start in 0..2 {
            let mut files = Files::open(&options).unwrap();
            for line in 0..5 {
                files.write(&format!("start {start} {line}")).unwrap();
            }
        }
        let read = |path: &Path| fs::read_to_string(path).unwrap();
        assert_eq!(read(&options.file), "start 1 3\nstart 1 4\n");
        assert_eq!(read(&older(&options.file, 1)), "start 1 1\nstart 1 2\n");
        assert_eq!(
            read(&older(&options.file, 2)),
            "start 0 4\nstart 1 0\n",
            "the file of the first start went on"
        );
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3);
    }
}
