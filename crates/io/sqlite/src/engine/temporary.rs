//! The files to which SQLite spills sorts, temporary tables, statement journals and the copy that
//! `VACUUM` makes.
//!
//! They are on the writer's own disk, because no session outlives its writer. The operating system
//! deletes them when they are closed, so a crash leaves none behind.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use coracle_runtime::Footprint;
use coracle_runtime::budget::{Budgets, Exhausted, Guard, Owner, Resource};
use coracle_sandbox::open_files::{OpenFiles, Permit, TooMany};
use parking_lot::Mutex;

/// Its budget is half of the disk.
pub(super) const DISK_SPACE: Resource = Resource::bytes("SQL temporary files");
/// Temporary files leave an eighth of the disk free, but at most this many bytes. That is above the
/// default eviction threshold, because evicting pods does not free the files of another node's pod.
const DISK_RESERVE_MAX: u64 = 3 << 30;
/// The disk is measured whenever a client's files grow past a multiple of this many bytes. So small
/// statements still work on a disk that is nearly full.
const MEASUREMENT_STEP: u64 = 16 << 20;

/// Where a session keeps its temporary files.
#[derive(Clone, Debug)]
pub(crate) struct TemporaryStorage {
    pub(crate) directory: PathBuf,
    /// The bytes up to which this session may grow the files of its client.
    pub(crate) limit: u64,
}

/// Why a temporary file cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub(super) enum TemporaryError {
    #[error(
        "no space left: temporary files may hold at most {0} bytes; a pod gets more with limits.ephemeral-storage"
    )]
    Limit(u64),
    #[error("no space left: {0}")]
    Budget(#[from] Exhausted),
    #[error("cannot create a temporary file: {0}")]
    TooMany(#[from] TooMany),
    #[error("no space left for temporary files: the disk of the database's node is nearly full")]
    Disk,
    #[error("cannot use a temporary file on the database's node: {0}")]
    Io(#[from] io::Error),
}

/// The temporary files of all sessions of one client.
#[derive(Debug)]
pub(super) struct ClientFiles {
    pub(super) used: Mutex<Footprint>,
    owner: Owner,
    budgets: Budgets,
    descriptors: OpenFiles,
}

impl ClientFiles {
    pub(super) fn new(owner: &Owner, budgets: &Budgets) -> Arc<Self> {
        Arc::new(Self {
            used: Mutex::default(),
            owner: owner.clone(),
            budgets: budgets.clone(),
            descriptors: OpenFiles::new(owner.clone()),
        })
    }
}

/// The temporary files of one session.
#[derive(Debug)]
pub(super) struct TemporaryFiles {
    storage: TemporaryStorage,
    client: Arc<ClientFiles>,
    /// The latest error, because SQLite passes on only a code.
    pub(super) error: Mutex<Option<TemporaryError>>,
}

impl TemporaryFiles {
    pub(super) fn new(storage: TemporaryStorage, client: Arc<ClientFiles>) -> Self {
        Self {
            storage,
            client,
            error: Mutex::default(),
        }
    }

    pub(super) fn create(self: &Arc<Self>) -> Result<TemporaryFile, TemporaryError> {
        let client = &self.client;
        let descriptor = client.descriptors.acquire()?;
        let file = tempfile::tempfile_in(&self.storage.directory)?;
        let disk = coracle_os::disk::space(&self.storage.directory)?.bytes;
        let budget = client.budgets.of(DISK_SPACE, disk.capacity / 2);
        let space = budget.try_take(&client.owner, 0)?;
        client.used.lock().inodes += 1;
        Ok(TemporaryFile {
            owner: Arc::clone(self),
            file,
            space,
            _descriptor: descriptor,
        })
    }

    fn charge(&self, space: &mut Guard, bytes: u64) -> Result<(), TemporaryError> {
        let mut used = self.client.used.lock();
        let total = used.bytes.saturating_add(bytes);
        if total > self.storage.limit {
            return Err(TemporaryError::Limit(self.storage.limit));
        }
        if total / MEASUREMENT_STEP > used.bytes / MEASUREMENT_STEP {
            let disk = coracle_os::disk::space(&self.storage.directory)?.bytes;
            let reserve = DISK_RESERVE_MAX.min(disk.capacity / 8);
            if disk.available.saturating_sub(bytes) < reserve {
                return Err(TemporaryError::Disk);
            }
        }
        space.try_grow(bytes)?;
        used.bytes = total;
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct TemporaryFile {
    pub(super) owner: Arc<TemporaryFiles>,
    file: File,
    /// The bytes that the client is charged. After a failed write, the file may be shorter.
    space: Guard,
    _descriptor: Permit,
}

impl TemporaryFile {
    pub(super) fn measure(&self) -> Result<u64, TemporaryError> {
        Ok(self.file.metadata()?.len())
    }

    /// Returns the number of bytes read, which is less than asked for only at the end of the file.
    pub(super) fn read_at(
        &mut self,
        offset: u64,
        mut buffer: &mut [u8],
    ) -> Result<usize, TemporaryError> {
        self.file.seek(SeekFrom::Start(offset))?;
        let mut range = (&self.file).take(buffer.len() as u64);
        Ok(io::copy(&mut range, &mut buffer)? as usize)
    }

    pub(super) fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), TemporaryError> {
        self.reserve(offset + bytes.len() as u64)?;
        self.file.seek(SeekFrom::Start(offset))?;
        Ok(self.file.write_all(bytes)?)
    }

    pub(super) fn set_length(&mut self, length: u64) -> Result<(), TemporaryError> {
        self.reserve(length)?;
        self.file.set_len(length)?;
        self.owner.client.used.lock().bytes -= self.space.amount() - length;
        self.space.shrink_to(length);
        Ok(())
    }

    /// Charges the client for at least this length.
    fn reserve(&mut self, length: u64) -> Result<(), TemporaryError> {
        let growth = length.saturating_sub(self.space.amount());
        if growth > 0 {
            self.owner.charge(&mut self.space, growth)?;
        }
        Ok(())
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let mut used = self.owner.client.used.lock();
        used.bytes -= self.space.amount();
        used.inodes -= 1;
    }
}
