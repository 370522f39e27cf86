//! The files of a database on its volume, and the WAL index that its connections share.
//!
//! This is the safe part of the VFS. The WAL index is only in memory, because all connections are
//! in this process. SQLite rebuilds it from the WAL after a failover.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use coracle_volume::{FileError, FileSystem, InodeId, Name, NewInode, Permissions};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::pages::Pages;
use super::pending::Pending;

/// The number of locks in SQLite's WAL index.
const WAL_LOCKS: usize = 8;
/// The lock that a connection holds while it writes to the WAL.
const WRITE_LOCK: usize = 0;

/// One of a database's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Database,
    Wal,
    /// The file of an import that has not been committed.
    Upload,
    /// The file of a committed import. While it exists, the database and its WAL are obsolete.
    Replacement,
}

impl Role {
    pub(super) fn file_name(self) -> &'static str {
        match self {
            Self::Database => "database.sqlite",
            Self::Wal => "database.sqlite-wal",
            Self::Upload => "upload.sqlite",
            Self::Replacement => "replacement.sqlite",
        }
    }

    fn name(self) -> Name<'static> {
        Name {
            directory: InodeId::ROOT,
            name: self.file_name().as_bytes(),
        }
    }
}

/// What a connection holds of one of the WAL index's locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Hold {
    #[default]
    Nothing,
    Shared,
    Exclusive,
}

/// The holders of one of the WAL index's locks.
#[derive(Clone, Copy, Debug, Default)]
struct Holders {
    count: usize,
    /// Only meaningful while `count` is not zero.
    is_exclusive: bool,
}

/// The state that the connections to one database share.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) volume: Arc<dyn FileSystem>,
    pages: Pages,
    /// Set once the database is in WAL mode. From then on, no connection may lock the whole file,
    /// which it would need to leave that mode or to delete the WAL.
    pub(super) is_shared: AtomicBool,
    /// The regions of the WAL index. SQLite writes to them through pointers, so they never move or
    /// shrink.
    regions: Mutex<Vec<Arc<[AtomicU64]>>>,
    locks: Mutex<[Holders; WAL_LOCKS]>,
    /// How often the write lock has been released, which identifies the current write transaction.
    transaction: AtomicU64,
    /// Counts the commits. Each is counted after it has reached the volume, and before any other
    /// connection can see it. The first stands for all that the files had when they were opened.
    commits: AtomicU64,
    /// Set once an import has replaced the files. Their names then belong to another `Files`, with
    /// locks of its own, so every use of a name holds a read lock on this.
    is_replaced: RwLock<bool>,
}

impl Files {
    pub(super) fn new(volume: Arc<dyn FileSystem>) -> Self {
        Self {
            pages: Pages::new(Arc::clone(&volume)),
            volume,
            is_shared: AtomicBool::new(false),
            regions: Mutex::default(),
            locks: Mutex::default(),
            transaction: AtomicU64::new(0),
            commits: AtomicU64::new(1),
            is_replaced: RwLock::new(false),
        }
    }

    pub(super) fn commits(&self) -> u64 {
        self.commits.load(Ordering::Acquire)
    }

    /// Returns a file's length in bytes, or `None` if it does not exist.
    pub(super) fn length(&self, role: Role) -> Result<Option<u64>, FileError> {
        let _names = self.names()?;
        match self.volume.lookup(role.name()) {
            Ok(attributes) => Ok(Some(attributes.length)),
            Err(FileError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens a file, and creates it if needed.
    pub(super) fn open(self: &Arc<Self>, role: Role) -> Result<File, FileError> {
        let _names = self.names()?;
        let permissions = Permissions {
            mode: 0o600,
            uid: 0,
            gid: 0,
        };
        let attributes = match self.volume.lookup(role.name()) {
            Err(FileError::NotFound) => {
                self.volume.create(role.name(), NewInode::File, permissions)
            }
            found => found,
        }?;
        Ok(File {
            files: Arc::clone(self),
            role,
            inode: attributes.inode,
            holds: [Hold::Nothing; WAL_LOCKS],
            pending: Pending::default(),
            transaction: 0,
            has_frames: false,
        })
    }

    /// Deletes a file, if it exists.
    pub(super) fn delete(&self, role: Role) -> Result<(), FileError> {
        let _names = self.names()?;
        self.unlink(role)
    }

    fn unlink(&self, role: Role) -> Result<(), FileError> {
        // Unlike a change, a lookup never waits for the other copies.
        match self.volume.lookup(role.name()) {
            Err(FileError::NotFound) => Ok(()),
            _ => self.volume.unlink(role.name()),
        }
    }

    /// Keeps the files from being replaced, or fails if they have been.
    fn names(&self) -> Result<RwLockReadGuard<'_, bool>, FileError> {
        let is_replaced = self.is_replaced.read();
        if *is_replaced {
            return Err(FileError::Fenced);
        }
        Ok(is_replaced)
    }

    /// This waits for a replacement that is in progress.
    pub(super) fn is_replaced(&self) -> bool {
        *self.is_replaced.read()
    }

    /// Like [`Self::is_replaced`], but returns `false` instead of waiting.
    pub(super) fn is_known_replaced(&self) -> bool {
        self.is_replaced
            .try_read()
            .is_some_and(|is_replaced| *is_replaced)
    }

    /// Makes the upload the database. After an error, nothing has changed.
    ///
    /// It need not wait for other connections. They have the old inodes, which a volume never
    /// reuses, so they can neither see nor damage the new database.
    pub(super) fn replace(&self) -> Result<(), FileError> {
        let mut is_replaced = self.is_replaced.write();
        // This rename is the commit. Without it, a crash between the next two changes would leave
        // the old database without its WAL, or the new one with the old WAL.
        self.volume
            .rename(Role::Upload.name(), Role::Replacement.name())?;
        *is_replaced = true;
        self.commits.fetch_add(1, Ordering::Release);
        // If this fails, the next connection repeats it.
        let _ = self.install_replacement();
        Ok(())
    }

    fn install_replacement(&self) -> Result<(), FileError> {
        self.unlink(Role::Wal)?;
        self.volume
            .rename(Role::Replacement.name(), Role::Database.name())
    }

    /// Finishes or discards an interrupted import. Call this before the first connection opens.
    pub(super) fn recover_import(&self) -> Result<(), FileError> {
        if self.length(Role::Replacement)?.is_some() {
            self.install_replacement()?;
        }
        self.delete(Role::Upload)
    }

    /// Returns the address of an existing region of the WAL index. It is valid as long as `self`.
    pub(super) fn region(&self, index: usize) -> Option<*const AtomicU64> {
        self.regions.lock().get(index).map(|region| region.as_ptr())
    }

    /// Adds zeroed regions until the one with this index exists.
    pub(super) fn extend_index(&self, index: usize, region_bytes: usize) {
        let words = region_bytes.div_ceil(size_of::<AtomicU64>());
        let mut regions = self.regions.lock();
        while regions.len() <= index {
            regions.push((0..words).map(|_| AtomicU64::new(0)).collect());
        }
    }

    pub(super) fn allows_file_lock(&self) -> bool {
        !self.is_shared.load(Ordering::Acquire)
    }
}

/// A file that one connection has open.
#[derive(Debug)]
pub(super) struct File {
    pub(super) files: Arc<Files>,
    role: Role,
    pub(super) inode: InodeId,
    holds: [Hold; WAL_LOCKS],
    /// Only the WAL has pending writes.
    pending: Pending,
    /// The write transaction that made them.
    transaction: u64,
    /// Whether that transaction has written more than the WAL's header since its last sync.
    has_frames: bool,
}

impl File {
    /// Returns the number of bytes read, which is less than asked for only at the end of the file.
    pub(super) fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError> {
        if self.pending.overlaps(offset, buffer.len()) {
            self.flush()?;
        }
        self.files.pages.read(self.inode, offset, buffer)
    }

    pub(super) fn truncate(&mut self, length: u64) -> Result<(), FileError> {
        self.flush()?;
        self.files.pages.truncate(self.inode, length)
    }

    /// A write to the WAL may stay pending until [`Self::flush`].
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        // Only the WAL index knows how far the WAL was checkpointed. A database that is opened again
        // repeats its last checkpoint, which would send megabytes to the other copies for one row.
        if self.role == Role::Database && self.has_bytes(offset, bytes) {
            return Ok(());
        }
        if self.role != Role::Wal {
            return self.files.pages.write(self.inode, offset, bytes);
        }
        self.discard_rolled_back();
        let length = bytes.len();
        if !self.pending.accepts(offset, length) || !self.wal_has_room(offset, length)? {
            self.flush()?;
            if !self.wal_has_room(offset, length)? {
                return Err(FileError::Full);
            }
        }
        self.pending.add(offset, bytes);
        self.has_frames |= offset > 0;
        Ok(())
    }

    /// Whether a write would change nothing. The next sync also covers the earlier, equal write.
    fn has_bytes(&self, offset: u64, bytes: &[u8]) -> bool {
        let mut present = vec![0; bytes.len()];
        let read = self.files.volume.read(self.inode, offset, &mut present);
        read == Ok(bytes.len()) && present == bytes
    }

    /// Passes the pending writes to the volume. After a failure they stay pending, because SQLite
    /// may go on with the transaction.
    pub(super) fn flush(&mut self) -> Result<(), FileError> {
        self.discard_rolled_back();
        for run in self.pending.runs() {
            self.files.pages.write(self.inode, run.offset, &run.bytes)?;
        }
        self.pending = Pending::default();
        Ok(())
    }

    /// Flushes, and counts a commit if this is one. SQLite also syncs a new header of the WAL, and
    /// both files during a checkpoint, which changes nothing that a reader sees.
    pub(super) fn sync(&mut self) -> Result<(), FileError> {
        self.flush()?;
        if std::mem::take(&mut self.has_frames) {
            self.files.commits.fetch_add(1, Ordering::Release);
        }
        Ok(())
    }

    /// A commit flushes, so what an earlier transaction left was rolled back. Other connections may
    /// have committed at the same offsets since.
    fn discard_rolled_back(&mut self) {
        let current = self.files.transaction.load(Ordering::Acquire);
        if self.transaction != current {
            self.transaction = current;
            self.has_frames = false;
            self.pending = Pending::default();
        }
    }

    /// A checkpoint may add the whole WAL to the database. That much space must stay free, because
    /// a WAL that cannot be checkpointed would block every later write, even a `DELETE`.
    fn wal_has_room(&self, offset: u64, length: usize) -> Result<bool, FileError> {
        let usage = self.files.volume.usage()?;
        let added = (self.pending.bytes() + length) as u64;
        let wal_length = offset + length as u64;
        Ok(usage.used + added + wal_length <= usage.capacity)
    }

    /// Changes what this connection holds of some of the WAL index's locks. Returns `false`, and
    /// changes nothing, if another connection holds one of them in a conflicting way.
    pub(super) fn lock(&mut self, slots: Range<usize>, wanted: Hold) -> bool {
        let mut locks = self.files.locks.lock();
        let others =
            |holders: Holders, own: Hold| holders.count - usize::from(own != Hold::Nothing);
        let conflicts = |slot: usize| {
            let is_held = others(locks[slot], self.holds[slot]) > 0;
            match wanted {
                Hold::Nothing => false,
                Hold::Shared => is_held && locks[slot].is_exclusive,
                Hold::Exclusive => is_held,
            }
        };
        if slots.clone().any(conflicts) {
            return false;
        }
        for slot in slots {
            if slot == WRITE_LOCK
                && self.holds[slot] == Hold::Exclusive
                && wanted != Hold::Exclusive
            {
                self.files.transaction.fetch_add(1, Ordering::Release);
            }
            locks[slot].count = others(locks[slot], self.holds[slot]);
            if wanted != Hold::Nothing {
                locks[slot].count += 1;
                locks[slot].is_exclusive = wanted == Hold::Exclusive;
            }
            self.holds[slot] = wanted;
        }
        true
    }
}

impl Drop for File {
    fn drop(&mut self) {
        self.lock(0..WAL_LOCKS, Hold::Nothing);
    }
}
