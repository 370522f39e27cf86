//! Saves each instance's log in a file, and reads it back after a restart. The files use the CRI
//! format: `<time> <stream> <F|P> <text>`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use coracle_api::Uid;
use coracle_base::Timestamp;
use coracle_runtime::{ContainerId, LogStream};

use super::{HEAD_BYTES, INSTANCE_BYTES_MAX, InstanceLog, Instances, Line, LogStore};

/// The maximum number of files that stay open between writes. A node may run more containers than
/// its open-file limit allows.
pub(super) const OPEN_FILES_MAX: usize = 16;

impl LogStore {
    /// Brings the file up to date. If it cannot be opened, the next change retries.
    pub(super) fn save(&self, directory: &Path, id: &ContainerId, log: &mut InstanceLog) {
        if log.saved == Some((log.count(), log.terminated)) {
            return;
        }
        let is_new = log.saved.is_none();
        let cached = {
            let mut files = self.open.lock();
            let place = files.iter().position(|(owner, _)| owner == id);
            place.and_then(|place| files.remove(place))
        };
        let reopen = || open(&path(directory, id), is_new).map(|file| (id.clone(), file));
        let opened = cached.filter(|_| !is_new).map_or_else(reopen, Ok);
        let saved =
            opened.and_then(|(owner, mut file)| log.save(&mut file).map(|()| (owner, file)));
        let (owner, file) = match saved {
            Ok(saved) => saved,
            // The file was removed with its pod.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => {
                if !std::mem::replace(&mut log.has_warned, true) {
                    let path = path(directory, id);
                    tracing::warn!(path = %path.display(), %error, "a container's log is not saved, so a restart may lose it");
                }
                return;
            }
        };
        // Do not keep a new file open, because many containers write nothing after they start.
        if is_new || log.terminated {
            return;
        }
        let mut files = self.open.lock();
        let oldest = if files.len() < OPEN_FILES_MAX {
            None
        } else {
            files.pop_front()
        };
        files.push_back((owner, file));
        // Release the lock first, because closing a file may block on the disk.
        drop(files);
        drop(oldest);
    }
}

impl InstanceLog {
    /// Appends the new lines to the file. At twice the size limit, rewrites the file with only the
    /// retained lines.
    pub(super) fn save(&mut self, file: &mut File) -> std::io::Result<()> {
        let count = self.count();
        let (saved, _) = self.saved.unwrap_or_default();
        let new = usize::try_from(count - saved)
            .map_or(self.lines.len(), |new| new.min(self.lines.len()));
        let mut out = self.encode(self.lines.len() - new);
        let begins_anew =
            saved < self.first || self.written.saturating_add(out.len()) > 2 * INSTANCE_BYTES_MAX;
        if begins_anew {
            out = self.encode(0);
            self.written = 0;
        }
        self.saved = Some((count, self.terminated));
        // A failed write may be partial. `usize::MAX` then makes the next save rewrite the file.
        let from = std::mem::replace(&mut self.written, usize::MAX);
        self.written = write(file, from, &out)?;
        Ok(())
    }

    /// Encodes the lines starting at `from` in the file format, followed by an end marker if the
    /// instance has terminated.
    fn encode(&self, from: usize) -> Vec<u8> {
        let lines = self.lines.range(from..);
        let mut out =
            Vec::with_capacity(lines.clone().map(|line| HEAD_BYTES + line.text.len()).sum());
        // The lines of one write share their prefix.
        let mut like = None;
        let mut head = String::new();
        for line in lines {
            let is_complete = line.text.ends_with(b"\n");
            if like != Some((line.at, line.stream, is_complete)) {
                like = Some((line.at, line.stream, is_complete));
                head = self::head(line, is_complete);
            }
            out.extend_from_slice(head.as_bytes());
            out.extend_from_slice(&line.text);
            if !is_complete {
                out.push(b'\n');
            }
        }
        if self.terminated {
            // A container cannot forge this marker, because its stream is neither stdout nor
            // stderr.
            let how = if self.failed { "failed" } else { "done" };
            out.extend_from_slice(
                format!("{} end F {how}\n", Timestamp::EPOCH.rfc3339_nano()).as_bytes(),
            );
        }
        out
    }
}

pub(super) fn path(directory: &Path, id: &ContainerId) -> PathBuf {
    directory
        .join(id.pod.as_str())
        .join(&id.container)
        .join(format!("{}.log", id.instance))
}

/// Opens an instance's file. If it is missing and not new, it was removed with its pod and is not
/// recreated.
fn open(path: &Path, is_new: bool) -> std::io::Result<File> {
    coracle_disk::check_not_replaced(path)?;
    if let Some(directory) = path.parent().filter(|_| is_new) {
        fs::create_dir_all(directory)?;
    }
    OpenOptions::new()
        .write(true)
        .create(is_new)
        .truncate(false)
        .open(path)
}

/// Writes from an offset and returns the file's new length. A rewrite overwrites and then
/// truncates, because ext4 (`auto_da_alloc`) waits for the disk when it closes a file that was
/// emptied first.
fn write(file: &mut File, from: usize, bytes: &[u8]) -> std::io::Result<usize> {
    file.seek(SeekFrom::Start(from as u64))?;
    file.write_all(bytes)?;
    let length = from + bytes.len();
    if from == 0 {
        file.set_len(length as u64)?;
    }
    Ok(length)
}

/// A line's prefix in the file.
fn head(line: &Line, is_complete: bool) -> String {
    let stream = if line.stream == LogStream::Stdout {
        "stdout"
    } else {
        "stderr"
    };
    format!(
        "{} {stream} {} ",
        line.at.rfc3339_nano(),
        if is_complete { "F" } else { "P" }
    )
}

pub(super) fn load(directory: &Path) -> std::io::Result<BTreeMap<(Uid, String), Instances>> {
    let mut found: BTreeMap<(Uid, String), Instances> = BTreeMap::new();
    for pod in fs::read_dir(directory)? {
        let pod = pod?;
        // Unreadable old logs must not prevent startup.
        if let Err(error) = load_pod(&pod, &mut found) {
            tracing::warn!(path = %pod.path().display(), %error, "the earlier logs of a pod cannot be read; delete them");
        }
    }
    Ok(found)
}

fn load_pod(
    pod: &fs::DirEntry,
    found: &mut BTreeMap<(Uid, String), Instances>,
) -> std::io::Result<()> {
    for container in fs::read_dir(pod.path())? {
        let container = container?;
        for file in fs::read_dir(container.path())? {
            let file = file?;
            let name = file.file_name().to_string_lossy().into_owned();
            let Some(instance) = name
                .strip_suffix(".log")
                .and_then(|number| number.parse().ok())
            else {
                continue;
            };
            let key = (
                Uid::from(&*pod.file_name().to_string_lossy()),
                container.file_name().to_string_lossy().into_owned(),
            );
            found
                .entry(key)
                .or_default()
                .insert(instance, Box::new(load_instance(&file.path())?));
        }
    }
    Ok(())
}

/// Loads an instance from before the process restarted. It counts as terminated, however it ended.
pub(super) fn load_instance(path: &Path) -> std::io::Result<InstanceLog> {
    let mut log = InstanceLog::default();
    let mut tells_end = false;
    let mut file = BufReader::new(File::open(path)?);
    let mut line = Vec::new();
    loop {
        line.clear();
        file.read_until(b'\n', &mut line)?;
        // A full disk or a power failure can leave the last line without its newline. The next
        // write overwrites it.
        let Some(line) = line.strip_suffix(b"\n") else {
            break;
        };
        log.written += line.len() + 1;
        let mut parts = line.splitn(4, |byte| *byte == b' ');
        let text =
            |part: Option<&[u8]>| String::from_utf8_lossy(part.unwrap_or_default()).into_owned();
        let at = text(parts.next());
        let stream = text(parts.next());
        let tag = text(parts.next());
        let rest = parts.next().unwrap_or_default();
        let stream = match stream.as_str() {
            "stdout" => LogStream::Stdout,
            "stderr" => LogStream::Stderr,
            "end" => {
                tells_end = true;
                log.failed = rest == b"failed";
                continue;
            }
            _ => continue, // a damaged line
        };
        let mut bytes = rest.to_vec();
        if tag == "F" {
            bytes.push(b'\n');
        }
        log.push(Line {
            at: Timestamp::parse(&at).unwrap_or_default(),
            stream,
            text: bytes.into(),
        });
        tells_end = false;
    }
    log.terminated = true;
    log.saved = Some((log.count(), tells_end));
    log.notify();
    Ok(log)
}
