//! `server.json` in a data directory: the address of the member that runs there. Its process locks the file until it ends.

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};

use crate::connection::{self, Connection};
use crate::kubeconfig::Entry;
use crate::terminal::note;

/// How long a process may take to stop. Its node alone may take 75 seconds to remove containers.
const END_WAIT: Duration = Duration::from_mins(2);
/// The time after which a command reports a slow stop.
pub(crate) const SLOW_STOP: Duration = Duration::from_secs(15);

/// This process's file. The kernel releases its lock when the process ends, however it ends.
static LOCKED: Mutex<Option<File>> = Mutex::new(None);

/// The file's contents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ServerFile {
    /// `https://127.0.0.1:6443`
    pub(crate) server: String,
    /// The URLs of the process's other members. They answer while the first member is stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) others: Vec<String>,
    /// The member's process.
    pub(crate) pid: u32,
}

pub(crate) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("server.json")
}

/// The file of a data directory. `None` if no member runs there.
pub(crate) fn read(data_dir: &Path) -> Result<Option<ServerFile>> {
    let path = path(data_dir);
    let Ok(text) = fs::read_to_string(&path) else { return Ok(None) };
    serde_json::from_str(&text).map(Some).with_context(|| format!("{} is damaged", path.display()))
}

/// Records this process and the URLs of its members.
pub(crate) fn write(data_dir: &Path, server: String, others: Vec<String>) -> Result<()> {
    let (path, text) = (path(data_dir), serde_json::to_vec(&ServerFile { server, others, pid: std::process::id() })?);
    let mut locked = LOCKED.lock().unwrap_or_else(PoisonError::into_inner);
    // Windows lets no handle write a locked file, or read one with an exclusive lock.
    *locked = None;
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(&text)?;
        file.lock_shared().map(|()| file)
    });
    *locked = Some(written.with_context(|| format!("cannot write {}", path.display()))?);
    Ok(())
}

pub(crate) fn remove(data_dir: Option<&Path>) {
    if let Some(data_dir) = data_dir {
        let _ = fs::remove_file(path(data_dir));
    }
}

fn is_locked(data_dir: &Path) -> bool {
    File::open(path(data_dir)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// The member that runs on a data directory, if any.
///
/// Waits while a process holds the directory and does not answer. A stopping member closes its API before it removes its containers.
pub(crate) async fn running(data_dir: &Path) -> Result<Option<(Entry, Connection)>> {
    let (began, mut told) = (Instant::now(), false);
    while let (Some(ServerFile { pid, .. }), Some(entry)) = (read(data_dir)?, connection::entry_of(data_dir)?) {
        let connection = Connection::to(&entry)?;
        if connection.is_alive().await {
            return Ok(Some((entry, connection)));
        }
        if !is_locked(data_dir) {
            break;
        }
        if began.elapsed() > END_WAIT {
            bail!("process {pid} does not answer and still uses {}; end it, and try again", data_dir.display());
        }
        if began.elapsed() > SLOW_STOP && !std::mem::replace(&mut told, true) {
            note(&format!("Waiting for process {pid}, which does not answer."));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_living_process_locks_its_file_and_a_killed_one_does_not() {
        let (living, killed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write(living.path(), "https://127.0.0.1:6443".into(), Vec::new()).unwrap();
        fs::copy(path(living.path()), path(killed.path())).unwrap();
        assert!(is_locked(living.path()) && !is_locked(killed.path()));
    }
}
