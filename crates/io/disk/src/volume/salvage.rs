//! Reads the files in a copy that may be damaged, without its cluster and without changing it.
//!
//! One flipped bit in a record of the log, a checkpoint, the index or a page is corrected. What
//! larger damage costs is reported as [`Losses`].

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::path::Path;

use coracle_base::Timestamp;
use coracle_raft::{LogEntry, SnapshotMark};
use coracle_volume::copy::Replay;
use coracle_volume::{
    Backend, Block, DamagedFile, FileError, InodeId, Operation, PAGE_BYTES, Tree,
};
use parking_lot::Mutex;

use super::index::{self, INDEX, Index};
use super::pages::salvage::SalvagedPages;
use super::pages::{CONTENTS, Integrity, Page};
use super::{CHECKPOINTS, entry};
use crate::files::{Access, machine};
use crate::seal::open_correcting;
use crate::wal::{SNAPSHOTS, SalvagedLog, snapshot_file, snapshot_index};
use crate::{DataDirectory, Error, ErrorKind, LogLock, Remedy};

/// The read-only [`Backend`] of a copy that is not running. Reading a damaged block succeeds, so
/// check [`Self::losses`] afterward.
#[derive(Debug)]
pub struct Salvage {
    tree: Tree,
    has_whole_log: bool,
    index: Index,
    pages: Mutex<SalvagedPages>,
    /// The blocks that a read could not correct.
    damaged: Mutex<BTreeSet<Block>>,
    /// Whether reading such a block fails instead.
    is_strict: bool,
    _lock: Option<LogLock>,
}

/// What the files of a [`Salvage`] lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Losses {
    /// The time of the last change that the files have, or `None` if they have none.
    pub last_change: Option<Timestamp>,
    /// Whether the log is unreadable from some point on, so that any later changes are missing.
    pub lacks_end_of_log: bool,
    /// The files that have wrong bytes.
    pub damaged_files: Vec<DamagedFile>,
}

impl Salvage {
    /// Reads the copy in the directory `path`.
    ///
    /// # Errors
    ///
    /// Fails if the copy is running or may not be read, or if the names of its files are lost.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let directory = DataDirectory::of_volume(&machine(), path);
        let lock = lock(&directory)?;
        let index = index::salvage(&directory)?;
        let mut pages = SalvagedPages::open(&directory)?;
        let SalvagedLog { log, is_complete } =
            SalvagedLog::read(&readable_start(&directory, &directory.log_path())?);
        let named = log.snapshot.mark.index;
        let mut replay = last_checkpoint(&directory, is_complete.then_some(named))?;
        replay.apply(&intact_entries(&directory, &log.entries, &mut pages)?);
        let last = log.entries.last().map_or(named, |entry| entry.index);
        let has_whole_log = is_complete && replay.applied() >= last;
        if replay.applied() == 0 && !has_whole_log {
            let message = format!(
                "{} has neither a readable checkpoint nor the start of its log, so the names of its files are lost",
                path.display()
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let tree = replay.tree().clone();
        Ok(Self {
            index,
            pages: Mutex::new(pages),
            damaged: Mutex::default(),
            tree,
            has_whole_log,
            is_strict: false,
            _lock: lock,
        })
    }

    /// Like [`Self::open`], but any loss is an error, here or when a damaged block is read.
    ///
    /// # Errors
    ///
    /// Also fails if the end of the log is unreadable.
    pub fn open_intact(path: &Path) -> Result<Self, Error> {
        let salvage = Self::open(path)?;
        if !salvage.has_whole_log {
            let message = format!(
                "the log in {} is damaged; `coracle volume export --copy` saves what is left",
                path.display()
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(Self {
            is_strict: true,
            ..salvage
        })
    }

    /// Returns the last entry in the log of a copy that is not running, or `None` if the log is
    /// unreadable before its end.
    pub fn last_entry(path: &Path) -> Option<SnapshotMark> {
        let directory = DataDirectory::of_volume(&machine(), path);
        let bytes = readable_start(&directory, &directory.log_path()).ok()?;
        let SalvagedLog { log, is_complete } = SalvagedLog::read(&bytes);
        let last = log.entries.last().map(|entry| SnapshotMark {
            index: entry.index,
            term: entry.term,
        });
        is_complete.then(|| last.unwrap_or(log.snapshot.mark))
    }

    /// Returns whether a copy that is not running is known to have no files. A damaged one is not.
    pub fn is_empty(path: &Path) -> bool {
        Self::open_intact(path)
            .is_ok_and(|copy| copy.tree.list(InodeId::ROOT).is_ok_and(|it| it.is_empty()))
    }

    /// Returns the losses. It knows a damaged block only once that has been read.
    pub fn losses(&self) -> Losses {
        Losses {
            last_change: self.tree.last_change(),
            lacks_end_of_log: !self.has_whole_log,
            damaged_files: self.tree.damaged_files(&self.damaged.lock()),
        }
    }
}

impl Backend for Salvage {
    fn tree(&self) -> Result<Tree, FileError> {
        Ok(self.tree.clone())
    }

    /// Only the cluster knows the claim's size, and there is no room to write.
    fn capacity(&self) -> u64 {
        0
    }

    fn submit(&self, _: Operation) -> Result<Tree, FileError> {
        Err(FileError::ReadOnly)
    }

    fn read_block(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), FileError> {
        let mut bytes = vec![0; block.length as usize];
        if let Some(pages) = self.index.get(&block) {
            // Only a block's digest decides whether it is intact.
            let _ = self.pages.lock().read(pages, &mut bytes);
        }
        if Block::of(&bytes) != block {
            if self.is_strict {
                return Err(FileError::Damaged);
            }
            self.damaged.lock().insert(block);
        }
        let part = bytes.get(offset..offset + buffer.len());
        buffer.copy_from_slice(part.ok_or(FileError::Damaged)?);
        Ok(())
    }

    fn repair_block(&self, _: Block) -> Result<(), FileError> {
        Err(FileError::Damaged)
    }

    fn sync(&self) -> Result<(), FileError> {
        Err(FileError::NoMajority)
    }

    fn confirm(&self) -> Result<(), FileError> {
        Err(FileError::NoMajority)
    }
}

/// Keeps a member from moving blocks while they are read.
fn lock(directory: &DataDirectory) -> Result<Option<LogLock>, Error> {
    let files = directory.files();
    let path = directory.path();
    let names = files
        .list(path)
        .map_err(|source| Error::file("read", path, source))?;
    if !names.iter().any(|name| name == CONTENTS || name == INDEX) {
        let message = format!("{} is not a copy of a replicated volume", path.display());
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    match LogLock::take(&**files, &directory.log_path()) {
        Ok(Some(lock)) => Ok(Some(lock)),
        Ok(None) => {
            let message = format!(
                "{} is in use; stop its member first (`coracle down`)",
                path.display()
            );
            Err(Error::new(ErrorKind::Unusable, message))
        }
        // A failing disk is often mounted read-only, and then no member can write to it either.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(None),
        Err(error) => Err(Error::file("lock", path, error)),
    }
}

/// Loads the checkpoint that a complete log names, or else the newest readable one. Without any,
/// the replay starts from an empty volume.
fn last_checkpoint(directory: &DataDirectory, named: Option<u64>) -> Result<Replay, Error> {
    let snapshots = directory.path().join(SNAPSHOTS);
    let names = match directory.files().list(&snapshots) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|source| Error::file("read", &snapshots, source))?,
    };
    let mut saved: Vec<u64> = names
        .iter()
        .filter_map(|name| snapshot_index(name))
        .collect();
    saved.sort_unstable_by_key(|index| (Some(*index) == named, *index));
    while let Some(index) = saved.pop() {
        let path = directory.snapshot_path(index);
        if let Some(plain) = CHECKPOINTS.salvage(directory, &snapshot_file(index))? {
            return Replay::from_checkpoint(index, &plain).map_err(|cause| {
                let message = format!("cannot read {}", path.display());
                Error::new(ErrorKind::Corrupt, message)
                    .because(cause)
                    .advise(Remedy::OtherVersion)
            });
        }
    }
    Ok(Replay::default())
}

/// Gives entries their data back, and leaves out those that have a damaged page.
fn intact_entries(
    directory: &DataDirectory,
    entries: &[LogEntry],
    file: &mut SalvagedPages,
) -> Result<Vec<LogEntry>, Error> {
    let stored = entry::decode_all(directory, entries.iter())?;
    let mut entries = entries.to_vec();
    entries.retain_mut(|entry| {
        let Some(stored) = stored.get(&entry.index) else {
            return true;
        };
        let pages: Vec<Page> = stored.pages().collect();
        let mut contents = vec![0; pages.len() * PAGE_BYTES];
        let integrity = file.read(&pages, &mut contents);
        entry.data = stored.join(&contents);
        integrity == Integrity::Intact
    });
    Ok(entries)
}

/// Reads a file of the directory, or returns `None` if it has more damage than one flipped bit.
pub(super) fn read_correcting(
    directory: &DataDirectory,
    file: &str,
) -> Result<Option<Vec<u8>>, Error> {
    let sealed = readable_start(directory, &directory.path().join(file))?;
    Ok(open_correcting(file, &sealed))
}

/// Reads a file up to its first bad sector. A missing file is empty.
fn readable_start(directory: &DataDirectory, path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    match directory.files().open(path, Access::Read) {
        // After an error, the vector has the bytes before it.
        Ok(mut file) => drop(file.read_to_end(&mut bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(Error::file("read", path, error)),
    }
    Ok(bytes)
}
