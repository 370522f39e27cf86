//! Recovers the locks that killed SQLite programs leave in a replicated volume.
//!
//! WASI has no file locks, so SQLite locks the database `NAME` by creating the directory
//! `NAME.lock`. Only the guests of this process can change a mounted volume, so the node knows
//! whether the instance that created such a directory still exists. If it does not, the next
//! attempt to create the directory succeeds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use coracle_volume::{FileError, FileKind, FileSystem, Name};

use super::contents::Contents;
use crate::volume::{Location, identity};

/// The first bytes of a database. See <https://www.sqlite.org/fileformat.html>.
const MAGIC: &[u8] = b"SQLite format 3\0";
/// The header ends with the version of the library that last wrote to the database.
const HEADER_BYTES: usize = 100;
/// Before version 3.47.0, a program mistakes its own lock for a writer's. It then does not roll
/// back an interrupted transaction, and works with the half that was written.
const VERSION_THAT_ROLLS_BACK: u32 = 3_047_000;

/// One instance of a guest. Its locks are stale once this is dropped.
pub struct LockHolder {
    log: Box<dyn Fn(&str) + Send + Sync>,
    /// Programs retry a lock many times, so a refusal is logged once.
    has_logged_refusal: AtomicBool,
}

impl LockHolder {
    /// Creates a holder. `log` writes a line to its container's log.
    pub fn new(log: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self {
            log: Box::new(log),
            has_logged_refusal: AtomicBool::new(false),
        }
    }
}

impl fmt::Debug for LockHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockHolder").finish_non_exhaustive()
    }
}

/// What an abandoned directory turned out to be.
enum Abandoned {
    /// The lock of a database that the next program will open correctly.
    Lock,
    /// The lock of a database whose interrupted transaction the next program would not roll back.
    UnsafeLock,
    Other,
}

impl Contents {
    /// Gives an existing directory to `holder` if it is a stale lock, and returns whether it did.
    /// The caller must keep other changes out.
    pub(crate) fn take_lock(&self, at: &Location, holder: &Arc<LockHolder>) -> io::Result<bool> {
        let Some(database) = at.name.to_str().and_then(|name| name.strip_suffix(".lock")) else {
            return Ok(false);
        };
        let identity = identity(&at.metadata()?);
        let is_abandoned = self
            .entries
            .lock()
            .get(&identity)
            .is_some_and(|entry| entry.holder.strong_count() == 0);
        if !is_abandoned {
            return Ok(false);
        }
        let lock = self.name(at)?;
        match self.call(|files| examine(files, lock, database))? {
            Abandoned::Lock => {
                if let Some(entry) = self.entries.lock().get_mut(&identity) {
                    entry.holder = Arc::downgrade(holder);
                }
                (holder.log)(&format!(
                    "coracle: released the SQLite lock {database}.lock, whose holder no longer runs"
                ));
                Ok(true)
            }
            Abandoned::UnsafeLock => {
                if !holder.has_logged_refusal.swap(true, Ordering::Relaxed) {
                    (holder.log)(&format!(
                        "coracle: {database} stays locked, because SQLite before 3.47 would not roll \
                         back its interrupted transaction. Build the program with a newer SQLite, \
                         and remove the directory {database}.lock once"
                    ));
                }
                Ok(false)
            }
            Abandoned::Other => Ok(false),
        }
    }
}

fn examine(files: &dyn FileSystem, lock: Name<'_>, database: &str) -> Result<Abandoned, FileError> {
    let file_beside = |name: &str| {
        let name = Name {
            directory: lock.directory,
            name: name.as_bytes(),
        };
        match files.lookup(name) {
            Ok(found) => Ok(Some(found).filter(|found| found.kind == FileKind::File)),
            Err(FileError::NotFound | FileError::Invalid | FileError::NameTooLong) => Ok(None),
            Err(error) => Err(error),
        }
    };
    let directory = files.lookup(lock)?;
    if directory.kind != FileKind::Directory || !files.list(directory.inode)?.is_empty() {
        return Ok(Abandoned::Other);
    }
    let Some(file) = file_beside(database)? else {
        return Ok(Abandoned::Other);
    };
    // A database has no header before its first commit.
    if file.length == 0 {
        return Ok(Abandoned::Lock);
    }
    let mut header = [0; HEADER_BYTES];
    files.read(file.inode, 0, &mut header)?;
    if !header.starts_with(MAGIC) {
        return Ok(Abandoned::Other);
    }
    let version = header.last_chunk().copied().map(u32::from_be_bytes);
    let rolls_back = version >= Some(VERSION_THAT_ROLLS_BACK);
    // A journal that is empty or begins with a zero holds no transaction.
    let mut first_byte = [0];
    if let Some(journal) = file_beside(&format!("{database}-journal"))? {
        files.read(journal.inode, 0, &mut first_byte)?;
    }
    Ok(if rolls_back || first_byte == [0] {
        Abandoned::Lock
    } else {
        Abandoned::UnsafeLock
    })
}
