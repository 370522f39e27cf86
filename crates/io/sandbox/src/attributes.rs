//! The inode numbers and times that guests see under virtual time.
//!
//! The files are real, but the machine's numbers and times differ between runs. A table therefore
//! numbers the files in the order in which they are first seen, and dates them by a pod's clock. A
//! file that no guest has created, such as one of an image, dates from the first time it is seen.
//! Reading does not change a file's access time, as on a `noatime` mount.
//!
//! Linux reuses the inode of a removed file at unpredictable times, and the node removes files
//! without telling the table. So the table marks the files that it knows with the sticky bit, which
//! WASI does not expose, and takes a file without it for a new one.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use cap_std::fs::{Dir, FileType, Metadata};
use parking_lot::Mutex;

use crate::usage::{BLOCK_BYTES, FileChange};
use crate::volume::{Identity, Location, identity, links};

/// A file counts as new again once this many newer ones have been seen. The rule ignores the size
/// of the table, which depends on how the machine reuses inodes.
const INODES_MAX: u64 = 262_144;

/// The clock that dates a pod's changes.
pub trait WallClock: fmt::Debug + Send + Sync {
    /// Returns the time since 1970.
    fn now(&self) -> Duration;
}

/// The files that the guests of a cluster have seen. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct InodeTable(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    inodes: BTreeMap<Key, Inode>,
    /// The highest number so far.
    count: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    File(Identity),
    /// A symbolic link cannot be marked, so it is known by its directory's number and its name.
    Symlink {
        directory: u64,
        name: OsString,
    },
}

/// What the table knows about a file. Times are since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inode {
    /// Starts at 1, and is never reused.
    pub number: u64,
    pub created: Duration,
    pub accessed: Duration,
    pub modified: Duration,
}

/// The result of a guest's `stat`.
#[derive(Clone, Copy, Debug)]
pub struct Attributes {
    pub inode: Inode,
    pub file_type: FileType,
    pub links: u64,
    /// The length in bytes.
    pub size: u64,
}

/// The times to give a file. `None` keeps the current one.
#[derive(Clone, Copy, Debug, Default)]
pub struct NewTimes {
    pub accessed: Option<Duration>,
    pub modified: Option<Duration>,
}

/// One pod's access to the table.
#[derive(Clone, Debug)]
pub struct FileAttributes {
    table: InodeTable,
    clock: Arc<dyn WallClock>,
}

impl FileAttributes {
    pub fn new(table: InodeTable, clock: Arc<dyn WallClock>) -> Self {
        Self { table, clock }
    }

    pub fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the attributes of an open file or directory, after setting these times.
    pub fn of_open(&self, file: &File, times: NewTimes) -> io::Result<Attributes> {
        self.of_found(file, &Metadata::from_file(file)?, times)
    }

    fn of_found(&self, file: &File, found: &Metadata, times: NewTimes) -> io::Result<Attributes> {
        let key = Key::File(identity(found));
        if !mark::is_on(found) {
            self.forget(&key);
            mark::put_on_open(file, found)?;
        }
        Ok(self.update(key, found, times))
    }

    /// Like [`Self::of_open`], for a name in a directory. A symbolic link is not followed.
    pub fn of_name(&self, dir: &Dir, name: &OsStr, times: NewTimes) -> io::Result<Attributes> {
        let found = dir.symlink_metadata(name)?;
        if found.is_symlink() {
            let directory = self.of_name(dir, ".".as_ref(), NewTimes::default())?;
            let key = Key::Symlink {
                directory: directory.inode.number,
                name: name.to_owned(),
            };
            return Ok(self.update(key, &found, times));
        }
        let key = Key::File(identity(&found));
        if !mark::is_on(&found) {
            self.forget(&key);
            mark::put_on_name(dir, name, &found)?;
        }
        Ok(self.update(key, &found, times))
    }

    /// Dates a change that has just been made.
    pub(crate) fn record(&self, change: FileChange<'_>) -> io::Result<()> {
        let modified = NewTimes {
            accessed: None,
            modified: Some(self.now()),
        };
        let touch_directory = |at: &Location| self.of_name(&at.dir, ".".as_ref(), modified);
        match change {
            FileChange::Write { file, before, .. } | FileChange::Resize { file, before, .. } => {
                self.of_found(file, before, modified)?;
            }
            FileChange::Add(at, _) => {
                touch_directory(at)?;
                let added = self.of_name(&at.dir, &at.name, NewTimes::default())?;
                // The table may still know an earlier link with this name.
                if added.file_type.is_symlink() {
                    self.of_name(&at.dir, &at.name, modified)?;
                }
            }
            FileChange::Rename { from, to } => {
                touch_directory(from)?;
                touch_directory(to)?;
            }
            FileChange::Remove(at) => {
                touch_directory(at)?;
            }
        }
        Ok(())
    }

    fn forget(&self, key: &Key) {
        self.table.0.lock().inodes.remove(key);
    }

    fn update(&self, key: Key, found: &Metadata, times: NewTimes) -> Attributes {
        let now = self.now();
        let mut table = self.table.0.lock();
        let mut inode = table.find(&key).unwrap_or_else(|| table.allocate(now));
        inode.accessed = times.accessed.unwrap_or(inode.accessed);
        inode.modified = times.modified.unwrap_or(inode.modified);
        table.inodes.insert(key, inode);
        // File systems disagree about both numbers for a directory.
        let is_dir = found.is_dir();
        Attributes {
            inode,
            file_type: found.file_type(),
            links: if is_dir { 1 } else { links(found) },
            size: if is_dir { BLOCK_BYTES } else { found.len() },
        }
    }
}

impl Table {
    fn find(&self, key: &Key) -> Option<Inode> {
        let inode = self.inodes.get(key)?;
        (self.count - inode.number < INODES_MAX).then_some(*inode)
    }

    fn allocate(&mut self, now: Duration) -> Inode {
        self.count += 1;
        let number = self.count;
        if number.is_multiple_of(INODES_MAX) {
            self.inodes
                .retain(|_, inode| number - inode.number < INODES_MAX);
        }
        Inode {
            number,
            created: now,
            accessed: now,
            modified: now,
        }
    }
}

#[cfg(target_os = "linux")]
pub(crate) mod mark {
    use std::ffi::OsStr;
    use std::fs::{File, Permissions};
    use std::io;
    use std::os::unix::fs::PermissionsExt as _;

    use cap_std::fs::{Dir, Metadata, MetadataExt as _};
    use rustix::fs::{AtFlags, Mode, chmodat, fchmod};

    fn mode_of(found: &Metadata) -> Mode {
        Mode::from_bits_truncate(found.mode() & 0o7777)
    }

    pub(super) fn is_on(found: &Metadata) -> bool {
        mode_of(found).contains(Mode::SVTX)
    }

    pub(super) fn put_on_open(file: &File, found: &Metadata) -> io::Result<()> {
        let mode = mode_of(found) | Mode::SVTX;
        // A directory may have been opened with `O_PATH`, and `fchmod` refuses such a descriptor.
        if found.is_dir() {
            return Ok(chmodat(file, ".", mode, AtFlags::empty())?);
        }
        Ok(fchmod(file, mode)?)
    }

    /// This follows a link. No guest can put one in the file's place meanwhile, because all of them
    /// run on the caller's thread.
    pub(super) fn put_on_name(dir: &Dir, name: &OsStr, found: &Metadata) -> io::Result<()> {
        let mode = mode_of(found) | Mode::SVTX;
        Ok(chmodat(dir, name, mode, AtFlags::empty())?)
    }

    /// Returns the permissions for a copy, which is a new file.
    pub(crate) fn without(permissions: Permissions) -> Permissions {
        Permissions::from_mode(permissions.mode() & !Mode::SVTX.bits())
    }
}

/// APFS and NTFS never reuse a file's identity, so no mark is needed there.
#[cfg(not(target_os = "linux"))]
#[expect(clippy::unnecessary_wraps, reason = "marking fails on Linux")]
pub(crate) mod mark {
    use std::ffi::OsStr;
    use std::fs::{File, Permissions};
    use std::io;

    use cap_std::fs::{Dir, Metadata};

    pub(super) fn is_on(_found: &Metadata) -> bool {
        true
    }

    pub(super) fn put_on_open(_file: &File, _found: &Metadata) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn put_on_name(_dir: &Dir, _name: &OsStr, _found: &Metadata) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn without(permissions: Permissions) -> Permissions {
        permissions
    }
}

#[cfg(test)]
mod tests {
    use cap_std::ambient_authority;

    use super::*;

    #[derive(Debug)]
    struct Stopped;

    impl WallClock for Stopped {
        fn now(&self) -> Duration {
            Duration::from_secs(5)
        }
    }

    #[test]
    fn a_file_keeps_its_number_when_it_moves_and_a_new_file_never_gets_that_of_a_removed_one() {
        let place = tempfile::tempdir().unwrap();
        let dir = Dir::open_ambient_dir(place.path(), ambient_authority()).unwrap();
        let attributes = FileAttributes::new(InodeTable::default(), Arc::new(Stopped));
        let inode = |name: &str| {
            let found = attributes.of_name(&dir, name.as_ref(), NewTimes::default());
            found.unwrap().inode
        };
        // ext4 gives each of these files the inode of the previous one.
        for number in 1..=10 {
            dir.write("new", "text").unwrap();
            assert_eq!(inode("new").number, number);
            dir.rename("new", &dir, "old").unwrap();
            assert_eq!(inode("old").number, number);
            assert_eq!(inode("old").modified, Duration::from_secs(5));
            dir.remove_file("old").unwrap();
        }
    }
}
