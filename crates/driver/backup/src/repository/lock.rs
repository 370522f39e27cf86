//! restic's locks, which rustic neither takes nor reads.
//!
//! A lock is an encrypted file in the directory `locks`. Whoever removes data needs an exclusive
//! one, and everybody else a shared one. A program writes its file and then looks for others again,
//! so of two that start at once, at least one sees the other.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::MasterKey;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::files::{add_file, name_of};
use super::keys::Cipher;

pub(super) const LOCKS: &str = "locks";
/// These two times are restic's. A lock is renewed after the first, and is stale after the second.
const RENEWAL: Duration = Duration::from_mins(5);
const STALE_AFTER: Duration = Duration::from_mins(30);
/// The mean time between the attempts to take a lock.
const POLL: Duration = Duration::from_millis(128);
/// A record has a few short fields.
const RECORD_BYTES_MAX: u64 = 64 << 10;
/// The first byte of a compressed record.
const COMPRESSED: u8 = 2;

/// The names of this process's lock files. Any other with its ID is from an earlier process, as
/// after the restart of a container.
static OWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Shared,
    Exclusive,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LockError {
    #[error("{holder} has locked it; if that has ended, delete {}", .file.display())]
    Held { holder: String, file: PathBuf },
    /// Nobody else has a lock that is in the way.
    #[error(transparent)]
    Unwritable(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The contents of a lock file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) time: Timestamp,
    pub(super) exclusive: bool,
    pub(super) hostname: String,
    #[serde(default)]
    pub(super) username: String,
    pub(super) pid: u32,
}

impl Record {
    pub(super) fn own(access: Access) -> Self {
        Self {
            time: Timestamp::now(),
            exclusive: access == Access::Exclusive,
            hostname: coracle_os::machine::names().host,
            username: "coracle".to_owned(),
            pid: std::process::id(),
        }
    }

    fn decode(cipher: &Cipher, sealed: &[u8]) -> Option<Self> {
        let plain = cipher.open(sealed)?;
        match plain.split_first()? {
            (&COMPRESSED, compressed) => {
                let decoder = ruzstd::decoding::StreamingDecoder::new(compressed).ok()?;
                serde_json::from_reader(decoder.take(RECORD_BYTES_MAX)).ok()
            }
            _ => serde_json::from_slice(&plain).ok(),
        }
    }

    fn is_stale(&self, name: &str) -> bool {
        let own = Self::own(Access::Shared);
        let is_local = self.hostname == own.hostname;
        if is_local && self.pid == own.pid {
            return !OWN.lock().contains(name);
        }
        is_old(self.time.into()) || (is_local && !coracle_os::process::is_running(self.pid))
    }
}

fn is_old(time: SystemTime) -> bool {
    time.elapsed().is_ok_and(|age| age > STALE_AFTER)
}

/// A lock that is held. A thread renews it, and dropping this value removes it.
pub(super) struct Lock {
    file: Arc<LockFile>,
    /// Dropping it ends the thread.
    _renewing: mpsc::Sender<()>,
}

pub(super) struct LockFile {
    directory: PathBuf,
    cipher: Cipher,
    access: Access,
    /// `None` while there is no file.
    name: Mutex<Option<String>>,
}

// Written by hand to keep the key out of logs.
impl std::fmt::Debug for LockFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LockFile").field(&self.directory).finish()
    }
}

impl Lock {
    pub(super) fn take(
        repository: &Path,
        master: &MasterKey,
        access: Access,
        patience: Duration,
        canceled: &CancellationToken,
    ) -> Result<Self, LockError> {
        let file = Arc::new(LockFile {
            directory: repository.join(LOCKS),
            cipher: Cipher::of(master).ok_or(io::Error::other("the master key is malformed"))?,
            access,
            name: Mutex::default(),
        });
        let start = Instant::now();
        while let Err(error) = file.try_take() {
            file.release();
            let may_pass = matches!(error, LockError::Held { .. });
            if !may_pass || start.elapsed() >= patience || canceled.is_cancelled() {
                return Err(error);
            }
            // Two that have seen each other must not meet again.
            let mut random = [0];
            coracle_disk::random(&mut random).map_err(io::Error::other)?;
            std::thread::sleep(POLL * u32::from(random[0]) / 128);
        }
        let (renewing, ended) = mpsc::channel();
        let lock = Self {
            file: Arc::clone(&file),
            _renewing: renewing,
        };
        std::thread::Builder::new().spawn(move || {
            while ended.recv_timeout(RENEWAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = file.renew() {
                    tracing::warn!(%error, "cannot renew the lock of a repository");
                }
            }
        })?;
        Ok(lock)
    }

    pub(super) fn file(&self) -> Weak<LockFile> {
        Arc::downgrade(&self.file)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.file.release();
    }
}

impl LockFile {
    fn try_take(&self) -> Result<(), LockError> {
        self.check_others(None)?;
        let name = self.write().map_err(LockError::Unwritable)?;
        *self.name.lock() = Some(name.clone());
        self.check_others(Some(&name))
    }

    fn write(&self) -> io::Result<String> {
        let record = serde_json::to_vec(&Record::own(self.access))?;
        let sealed = self.cipher.seal(&record)?;
        let name = name_of(&sealed);
        OWN.lock().insert(name.clone());
        add_file(&self.directory, sealed).inspect_err(|_| self.remove(&name))
    }

    /// Removes the stale locks, and fails if another one is in the way.
    fn check_others(&self, own: Option<&str>) -> Result<(), LockError> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if Some(&*name) == own || name.parse::<rustic_core::Id>().is_err() {
                continue;
            }
            let file = entry.path();
            let record = match fs::read(&file) {
                // Its holder may have renewed it under a name that this listing lacks.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && entry.metadata().is_err() =>
                {
                    return self.check_others(own);
                }
                // restic ignores an empty one too, which an interrupted upload leaves.
                Ok(sealed) if sealed.is_empty() => continue,
                read => read.ok().and_then(|it| Record::decode(&self.cipher, &it)),
            };
            let is_stale = match &record {
                Some(record) => record.is_stale(&name),
                None => entry
                    .metadata()
                    .and_then(|it| it.modified())
                    .is_ok_and(is_old),
            };
            if is_stale {
                // restic would refuse to work until the owner removes it. A reader may be unable to.
                let _ = fs::remove_file(&file);
            } else if self.access == Access::Exclusive
                || record.as_ref().is_none_or(|it| it.exclusive)
            {
                let holder = match record {
                    Some(it) => format!("process {} on {:?}", it.pid, it.hostname),
                    None => "an unknown process".to_owned(),
                };
                return Err(LockError::Held { holder, file });
            }
        }
        Ok(())
    }

    /// Fails once the lock has ended, or somebody has removed it.
    pub(super) fn check(&self) -> io::Result<()> {
        self.existing(self.name.lock().as_deref()).map(drop)
    }

    fn existing<'a>(&self, name: Option<&'a str>) -> io::Result<&'a str> {
        let name = name.filter(|name| self.directory.join(name).exists());
        name.ok_or_else(|| io::Error::other("its lock has been removed"))
    }

    fn renew(&self) -> io::Result<()> {
        let mut name = self.name.lock();
        self.existing(name.as_deref())?;
        let new = self.write()?;
        // Only a lock that has lasted until now has kept the others out.
        let old = self.existing(name.as_deref());
        self.remove(old.inspect_err(|_| self.remove(&new))?);
        *name = Some(new);
        Ok(())
    }

    fn release(&self) {
        if let Some(name) = self.name.lock().take() {
            self.remove(&name);
        }
    }

    fn remove(&self, name: &str) {
        // A file that stays is stale, and the next lock removes it.
        let _ = coracle_disk::remove_durably(&self.directory.join(name));
        OWN.lock().remove(name);
    }
}
