//! The files of one copy of a replicated volume. All calls block, and none starts a thread.
//!
//! | file | contents |
//! | --- | --- |
//! | `raft.log` | the copy's log, in the format of a member's log |
//! | `snapshots/` | checkpoints, which count once the log names them |
//! | `blocks` | the pages of the blocks that checkpoints refer to, and of the log's large writes |
//! | `index`, `mirror` | the places and the checksums of each block's pages, twice |
//! | `snapshot-parts/`, `index-parts/`, `mirror-parts/` | the earlier bytes of those, once they are large |
//!
//! These files are checked for damage but not encrypted, like those of a `local` claim. They do
//! not depend on the member's key, so rotating or losing that key leaves them readable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_base::wire::{self, WireError};
use coracle_raft::{MemberId, Restored, SnapshotMark};
use coracle_volume::copy::{Storage, WriteFailed};
use coracle_volume::{Block, Piece, Tree};
use serde::de::DeserializeOwned;

use crate::files::{Files, UNFINISHED, create_directories, directory_of, is_full, machine};
use crate::wal::{self, snapshot_file};
use crate::{DataDirectory, Error, ErrorKind, Life};

mod blocks;
mod entry;
mod first_format;
mod index;
mod journal;
mod log;
mod pages;
mod reserve;
mod salvage;
mod space;

use blocks::Blocks;
use entry::StoredEntry;
use index::SavedIndex;
use journal::{Head, Journal};
pub use log::CopyLog;
use pages::{CONTENTS, Pages};
pub use pages::{Caching, Slack};
pub use reserve::{LentReserve, Reserve};
pub use salvage::{Losses, Salvage};

/// The format version of the index, the checkpoints' files and the entries in the log.
const FORMAT: u8 = 2;
/// Each file in `snapshots/` is a head of this journal.
const CHECKPOINTS: Journal = Journal {
    parts: "snapshot-parts",
};

/// Why an open copy cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Nothing is lost, and the call may be repeated.
    #[error("the disk is full")]
    Full,
    #[error("the block {} is missing", .0.digest)]
    Missing(Block),
    /// Writing the block again repairs it.
    #[error("the block {} is damaged", .0.digest)]
    Damaged(Block),
    /// Stop using the copy. Opening it again finds everything that was reported as durable.
    #[error("the disk has failed")]
    Failed(#[source] io::Error),
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        if is_full(&error) {
            Self::Full
        } else {
            Self::Failed(error)
        }
    }
}

/// A copy that has been opened. Everything in it is durable.
#[derive(Debug)]
pub struct OpenedCopy {
    pub log: CopyLog,
    pub store: Arc<CopyStore>,
    /// The log's contents, or `None` if no hard state was ever committed.
    pub raft: Option<Restored>,
    /// The state that was saved with the checkpoint that the log names, if it names one.
    pub checkpoint: Option<Bytes>,
}

/// A copy's checkpoints and blocks. A reference to it is a [`Storage`]. Any number of threads may
/// read blocks, also while another writes.
#[derive(Debug)]
pub struct CopyStore {
    directory: DataDirectory,
    blocks: Blocks,
    has_failed: AtomicBool,
}

/// Durably creates an empty copy at `path`. After a crash, the directory is complete or absent.
///
/// # Errors
///
/// Fails if `path` exists, or if the disk is full or faulty.
pub fn create(path: &Path, id: MemberId) -> Result<(), Error> {
    create_on(&machine(), path, id)
}

/// Opens the copy at `path`.
///
/// # Errors
///
/// Fails with [`ErrorKind::Corrupt`] if its log, checkpoint or index is damaged or missing, or if
/// the log is another copy's. Such a copy must not vote again. Other errors may be temporary.
pub fn open(path: &Path, id: MemberId) -> Result<OpenedCopy, Error> {
    open_on(&machine(), path, id)
}

/// Deletes the copy at `path`, which must be closed. After a crash, it is complete or absent.
///
/// # Errors
///
/// Fails if the directory cannot be renamed or deleted.
pub fn remove(path: &Path) -> Result<(), Error> {
    remove_on(&*machine(), path)
}

/// Returns the names in a directory of copies, and deletes what an interrupted [`create`] or
/// [`remove`] has left there. Neither may be running in that directory.
///
/// # Errors
///
/// Fails if the directory exists and cannot be read or written.
pub fn recover_directory(directory: &Path) -> Result<Vec<String>, Error> {
    let files = machine();
    let names = match files.list(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(|source| Error::file("read", directory, source))?,
    };
    let mut copies = Vec::new();
    for name in names {
        if name.ends_with(UNFINISHED) {
            remove_leftover(&*files, &directory.join(name))?;
        } else {
            copies.push(name);
        }
    }
    Ok(copies)
}

pub(crate) fn create_on(files: &Arc<dyn Files>, path: &Path, id: MemberId) -> Result<(), Error> {
    let cannot_create = |source| Error::file("create", path, source);
    if files.exists(path) {
        return Err(cannot_create(io::ErrorKind::AlreadyExists.into()));
    }
    let staging = unfinished(path);
    remove_leftover(&**files, &staging)?;
    create_directories(&**files, &staging).map_err(cannot_create)?;
    let directory = DataDirectory::of_volume(files, &staging);
    Pages::create(&directory).map_err(cannot_create)?;
    SavedIndex::default()
        .save(&directory, &index::Index::new())
        .map_err(cannot_create)?;
    wal::prepare(&directory, id, Life::New)?;
    files.rename(&staging, path).map_err(cannot_create)?;
    files
        .sync_directory(directory_of(path))
        .map_err(cannot_create)
}

pub(crate) fn open_on(
    files: &Arc<dyn Files>,
    path: &Path,
    id: MemberId,
) -> Result<OpenedCopy, Error> {
    let directory = DataDirectory::of_volume(files, path);
    for required in [directory.log_path(), path.join(CONTENTS)] {
        if !files.exists(&required) {
            return Err(missing(&required));
        }
    }
    let opened = wal::open(&directory, Some(id))?;
    // A killed process may have renamed the index, or the copy itself, without a sync.
    for renamed_in in [path, directory_of(path)] {
        files
            .sync_directory(renamed_in)
            .map_err(|source| Error::file("write", renamed_in, source))?;
    }
    let mut saved = SavedIndex::default();
    let index = saved.load(&directory)?;
    // This writes only if the mirror differs. A full disk leaves that to the next checkpoint.
    if let Err(source) = saved.save(&directory, &index)
        && !is_full(&source)
    {
        return Err(Error::file("write", path, source));
    }
    let mut raft = opened.found.map(|found| found.raft);
    let checkpoint = match opened.log.snapshot() {
        0 => None,
        named => Some(CHECKPOINTS.read(&directory, &snapshot_file(named))?.into()),
    };
    let entries = entry::decode_all(&directory, raft.iter().flat_map(|raft| &raft.entries))?;
    let logged = entries.values().flat_map(StoredEntry::pages);
    let used = index.values().flatten().copied().chain(logged);
    let pages = Arc::new(Pages::new(&directory, used));
    let mut log = CopyLog::new(opened.log, directory.clone(), Arc::clone(&pages));
    if let Some(raft) = &mut raft {
        log.restore(raft, &entries)?;
    }
    let store = Arc::new(CopyStore {
        blocks: Blocks::new(directory.clone(), pages, index, saved),
        directory,
        has_failed: AtomicBool::new(false),
    });
    Ok(OpenedCopy {
        log,
        store,
        raft,
        checkpoint,
    })
}

pub(crate) fn remove_on(files: &dyn Files, path: &Path) -> Result<(), Error> {
    let leftover = unfinished(path);
    remove_leftover(files, &leftover)?;
    files
        .rename(path, &leftover)
        .and_then(|()| files.sync_directory(directory_of(path)))
        .map_err(|source| Error::file("delete", path, source))?;
    remove_leftover(files, &leftover)
}

fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension(UNFINISHED)
}

fn remove_leftover(files: &dyn Files, path: &Path) -> Result<(), Error> {
    match files.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|source| Error::file("delete", path, source)),
    }
}

impl CopyStore {
    /// Fills `buffer` from `offset` in a block, and verifies the checksums.
    ///
    /// # Errors
    ///
    /// Fails if the block is missing or damaged. A range outside the block counts as missing.
    pub fn read(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), StoreError> {
        self.blocks.read(block, offset, buffer)
    }

    /// Returns whether a call of [`Storage`] has met a faulty disk, rather than a full one or a
    /// damaged block. The copy must then be closed and opened again.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Decides what later calls of [`Storage::retain`] do with small gaps in the file of pages.
    pub fn set_slack(&self, slack: Slack) {
        self.blocks.set_slack(slack);
    }

    fn write_checkpoint(
        &self,
        mark: SnapshotMark,
        base: Head,
        bytes: &[u8],
    ) -> Result<(), WriteFailed> {
        let written = CHECKPOINTS.write(&self.directory, &snapshot_file(mark.index), base, bytes);
        written.map_err(|error| self.report(error.into()))
    }

    /// Logs the cause of an error, because [`Storage`] does not pass it on.
    fn report(&self, error: StoreError) -> WriteFailed {
        let path = self.directory.path().display();
        match error {
            // That is normal while a copy catches up.
            StoreError::Missing(_) => {}
            StoreError::Failed(cause) => {
                self.has_failed.store(true, Ordering::Relaxed);
                tracing::error!(%path, %cause, "the disk of a volume's copy has failed");
            }
            StoreError::Full | StoreError::Damaged(_) => {
                tracing::warn!(%path, %error, "a volume's copy cannot use its disk");
            }
        }
        WriteFailed
    }
}

impl Storage for &CopyStore {
    fn read_block(&self, block: Block) -> Option<Bytes> {
        let read = self.blocks.read_whole(block);
        let bytes = read.map_err(|error| self.report(error)).ok()?;
        Some(bytes.into())
    }

    fn write_block(
        &mut self,
        block: Block,
        bytes: Bytes,
        sources: &[Piece],
    ) -> Result<(), WriteFailed> {
        let written = self.blocks.write(block, &bytes, sources);
        written.map_err(|error| self.report(error))
    }

    fn sync_blocks(&mut self) -> Result<(), WriteFailed> {
        self.blocks.sync().map_err(|error| self.report(error))
    }

    fn save_snapshot(&mut self, mark: SnapshotMark, bytes: &[u8]) -> Result<(), WriteFailed> {
        self.write_checkpoint(mark, Head::default(), bytes)
    }

    fn extend_snapshot(
        &mut self,
        base: SnapshotMark,
        mark: SnapshotMark,
        increment: &[u8],
    ) -> Option<Result<(), WriteFailed>> {
        let base = Head::read(&self.directory, &snapshot_file(base.index)).ok()?;
        Some(self.write_checkpoint(mark, base, increment))
    }

    /// [`CopyLog::commit`] and [`open`] delete the heads of the other snapshots.
    fn retain(&mut self, trees: &[Tree], snapshot: SnapshotMark) {
        let head = (snapshot.index > 0).then(|| snapshot_file(snapshot.index));
        if let Err(error) = CHECKPOINTS.retain(&self.directory, head.as_deref()) {
            self.report(error.into());
        }
        if let Err(error) = self.blocks.retain(trees) {
            self.report(error);
        }
    }
}

/// Decodes a value that follows the [`FORMAT`] in intact bytes.
fn decode<T: DeserializeOwned>(directory: &DataDirectory, bytes: &[u8]) -> Result<T, Error> {
    let decoded = wire::strip_version(FORMAT, bytes).and_then(wire::decode);
    decoded.map_err(|cause| other_version(directory, cause))
}

/// This error is not `Corrupt`, so that a change of the version discards no copy.
fn other_version(directory: &DataDirectory, cause: WireError) -> Error {
    let path = directory.path().display();
    let message = format!("{path} was written by another version of Coracle");
    Error::new(ErrorKind::Unusable, message).because(cause)
}

fn missing(path: &Path) -> Error {
    Error::new(ErrorKind::Corrupt, format!("{} is missing", path.display()))
}

fn failed_earlier() -> StoreError {
    StoreError::Failed(io::Error::other("an earlier write has failed"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
