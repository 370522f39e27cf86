//! This crate's file system abstraction. Tests implement it with a disk that loses data.
//!
//! A directory entry is durable after [`Files::sync_directory`], and a file's contents are durable
//! after [`File::sync`]. POSIX guarantees nothing more.

use std::fmt::Debug;
use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;

use coracle_os::{disk, private};
#[cfg(target_os = "linux")]
use rustix::fs::FallocateFlags;

use crate::held::check_not_replaced;

#[cfg(target_os = "linux")]
mod direct;

/// The temporary name of a new file until it is complete and durable.
pub(crate) const UNFINISHED: &str = "unfinished";

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Opens an existing file for writing.
    Change,
    /// Creates an empty file that only the current user may access, replacing any existing one.
    New,
}

/// A file system.
pub(crate) trait Files: Debug + Send + Sync {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>>;
    /// Creates a file as [`Access::New`] does, unless another writer still has the file that it has
    /// claimed at this path. Only the real file system has other writers.
    fn claim(&self, path: &Path) -> io::Result<Option<Box<dyn File>>> {
        self.open(path, Access::New).map(Some)
    }
    /// Locks a file, creating it if necessary. Returns `None` if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Option<Lock>>;
    /// Returns whether a file or directory exists.
    fn exists(&self, path: &Path) -> bool;
    /// Lists the names in a directory.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory that only the current user may access.
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    /// Renames a file or directory, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file, or a directory with all its contents.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory, and fails if it has any entries.
    fn remove_empty(&self, directory: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
}

/// An open file.
pub(crate) trait File: Read + Write + Seek + Debug + Send {
    fn length(&self) -> io::Result<u64>;
    /// Truncates the file, or extends it with zeros.
    fn set_length(&mut self, length: u64) -> io::Result<()>;
    /// Reserves disk space for a range, so that writing to it succeeds even on a full disk. A
    /// shorter file is extended with zeros. After an error, part of the range may be reserved.
    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()>;
    /// Writes zeros that short writes will replace later.
    fn write_zeros(&mut self, length: usize) -> io::Result<()> {
        self.write_all(&vec![0; length])
    }
    /// Writes whole pages at the position of a page, without keeping them in the system's cache.
    /// They still need a sync. Returns `false`, with the position unchanged, if the caller must
    /// write them in the usual way.
    fn write_uncached(&mut self, _pages: &[&[u8]]) -> io::Result<bool> {
        Ok(false)
    }
    /// Makes the written bytes and the length durable. After an error both are unknown. Another
    /// call may then succeed without writing, because the kernel drops failed writes.
    fn sync(&mut self) -> io::Result<()>;
}

/// A guard that holds an exclusive file lock until it is dropped.
pub(crate) type Lock = Box<dyn Debug + Send + Sync>;

/// A file whose lock ends with this value.
///
/// Closing the file would not be enough. A process that another thread is spawning has a copy of
/// the descriptor until it executes its program, and the lock lasts as long as any copy.
#[derive(Debug)]
struct LockedFile(fs::File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // If this fails, the lock still ends with the last copy.
        let _ = self.0.unlock();
    }
}

/// The real file system.
#[derive(Debug)]
pub(crate) struct Machine;

pub(crate) fn machine() -> Arc<dyn Files> {
    Arc::new(Machine)
}

impl Files for Machine {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let mut options = OpenOptions::new();
        match access {
            Access::Read => options.read(true),
            Access::Change => {
                check_not_replaced(path)?;
                options.write(true)
            }
            Access::New => return Ok(Box::new(create(path)?)),
        };
        Ok(Box::new(options.open(path)?))
    }

    fn claim(&self, path: &Path) -> io::Result<Option<Box<dyn File>>> {
        Ok(claim(path)?.map(|file| -> Box<dyn File> { Box::new(file) }))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        check_not_replaced(path)?;
        let file = private::open(OpenOptions::new().write(true), path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Box::new(LockedFile(file)))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        // Skip names that are not UTF-8. Coracle never creates such files.
        let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
        names.filter_map(io::Result::transpose).collect()
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        check_not_replaced(path)?;
        private::create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_not_replaced(to)?;
        disk::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        check_not_replaced(path)?;
        if fs::symlink_metadata(path)?.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    }

    fn remove_empty(&self, directory: &Path) -> io::Result<()> {
        check_not_replaced(directory)?;
        fs::remove_dir(directory)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        disk::sync_directory(directory)
    }
}

impl File for fs::File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_length(&mut self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        match rustix::io::retry_on_intr(|| {
            rustix::fs::fallocate(&*self, FallocateFlags::empty(), offset, length)
        }) {
            Err(rustix::io::Errno::OPNOTSUPP) => {}
            allocated => return Ok(allocated?),
        }
        // Without `fallocate`, reserve the space by writing zeros.
        let end = self.seek(io::SeekFrom::End(0))?;
        io::copy(
            &mut io::repeat(0).take((offset + length).saturating_sub(end)),
            self,
        )
        .map(drop)
    }

    /// Linux caches a write in one folio, and each later sync of a part of it walks through all its
    /// blocks. So this writes short pieces.
    #[cfg(target_os = "linux")]
    fn write_zeros(&mut self, length: usize) -> io::Result<()> {
        const PIECE_BYTES: usize = 32 << 10;
        let zeros = vec![0; length];
        let mut pieces = zeros.chunks(PIECE_BYTES);
        pieces.try_for_each(|piece| self.write_all(piece))
    }

    #[cfg(target_os = "linux")]
    fn write_uncached(&mut self, pages: &[&[u8]]) -> io::Result<bool> {
        direct::write(self, pages)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

/// Returns whether an error means that the disk or the user's quota is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}

/// Creates an empty file that only the current user may access. An existing file is removed rather
/// than opened, because it could be a link planted by another user.
fn create(path: &Path) -> io::Result<fs::File> {
    check_not_replaced(path)?;
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => private::create_new(path),
    }
}

/// Like [`create`], but locks the file, and returns `None` instead of replacing one that is locked.
/// So a writer takes over what a crash has left, but never the file of a running writer.
///
/// The caller must rename or remove the file before closing it.
pub(crate) fn claim(path: &Path) -> io::Result<Option<fs::File>> {
    check_not_replaced(path)?;
    let mut created = private::create_new(path);
    let is_taken = |error: &io::Error| error.kind() == ErrorKind::AlreadyExists;
    if created.as_ref().is_err_and(is_taken) && remove_if_abandoned(path) {
        created = private::create_new(path);
    }
    let file = match created {
        Err(error) if is_taken(&error) => return Ok(None),
        created => created?,
    };
    // Until it is locked, the file looks abandoned. On a file system without locks it never does.
    let is_contested = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    Ok((!is_contested && is_at(&file, path)).then_some(file))
}

fn remove_if_abandoned(path: &Path) -> bool {
    // No writer creates a link or a pipe, and opening one is not safe.
    if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
        return fs::remove_file(path).is_ok();
    }
    // NFS locks only a file that is open for writing.
    let opened = OpenOptions::new().write(true).open(path);
    opened.is_ok_and(|file| {
        file.try_lock().is_ok() && is_at(&file, path) && fs::remove_file(path).is_ok()
    })
}

/// Returns whether a path still leads to an open file.
fn is_at(file: &fs::File, path: &Path) -> bool {
    match (file.metadata(), fs::symlink_metadata(path)) {
        #[cfg(unix)]
        (Ok(open), Ok(named)) => {
            use std::os::unix::fs::MetadataExt as _;
            open.dev() == named.dev() && open.ino() == named.ino()
        }
        // The standard library gives a file no identity on other systems.
        (open, named) => open.is_ok() && named.is_ok(),
    }
}

/// Reads a whole file, or returns `None` if it does not exist.
pub(crate) fn read(files: &dyn Files, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut file = match files.open(path, Access::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = Vec::with_capacity(usize::try_from(file.length()?).unwrap_or_default());
    file.read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Durably creates a directory and any missing parents.
pub(crate) fn create_directories(files: &dyn Files, path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() || files.exists(path) {
        return Ok(());
    }
    let above = directory_of(path);
    create_directories(files, above)?;
    match files.create_directory(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        result => result?,
    }
    files.sync_directory(above)
}

/// Returns the parent directory, which is `.` for a bare file name.
pub(crate) fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_a_copy_of_its_descriptor_is_still_open() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let file = fs::File::create(&path).unwrap();
        file.lock().unwrap();
        let _inherited = file.try_clone().unwrap();
        let lock = LockedFile(file);
        assert!(Machine.lock(&path).unwrap().is_none());
        drop(lock);
        assert!(Machine.lock(&path).unwrap().is_some());
    }
}
