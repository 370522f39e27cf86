//! The files that an archive is made from, and their implementation for a local directory.
//!
//! A pod may change the directory while it is being read, and may be hostile. All paths therefore
//! resolve inside the directory, and symlinks are never followed.

use std::cell::RefCell;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cap_std::fs::{Dir, Metadata, OpenOptions};
use tar::EntryType;

use super::attributes::{self, ExtendedAttributes};

/// A tree of files. Paths are relative to its top. An error of the kind `NotFound` means that a pod
/// has removed the file, which is then left out.
pub trait Source {
    fn facts(&self, path: &Path) -> io::Result<Facts>;
    fn names(&self, directory: &Path) -> io::Result<Names<'_>>;
    fn link_target(&self, path: &Path) -> io::Result<PathBuf>;
    fn data(&self, path: &Path) -> io::Result<Box<dyn Data + '_>>;
    /// The owner of the files that WebAssembly pods create.
    fn own_user(&self) -> u32;
    /// The path must be that of a regular file or a directory.
    fn attributes(&self, path: &Path) -> io::Result<ExtendedAttributes>;
}

/// The names in a directory, in any order.
pub type Names<'a> = Box<dyn Iterator<Item = io::Result<OsString>> + 'a>;

/// The contents of a regular file.
pub trait Data {
    /// Returns the first data range at or after `offset`, or `None` if only a hole follows.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>>;
    /// Fills an empty vector with a range of the file, or with less at its end.
    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()>;
}

/// The metadata of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    /// `None` for a socket, a pipe or a device.
    pub kind: Option<EntryType>,
    pub length: u64,
    pub modified: SystemTime,
    /// When the contents or the metadata last changed. On Unix, no program can set this back.
    pub changed: SystemTime,
    /// Tells the file from another that has taken its name. It is zero where it is unknown.
    pub number: u64,
    pub mode: u32,
    pub user: u32,
    pub group: u32,
    /// Set if the file has several hard links.
    pub inode: Option<Inode>,
    /// Whether the file takes less space than its length. It may err, because holes are only zeros.
    pub has_holes: bool,
}

impl Facts {
    /// Whether these are the facts of the same file, unchanged. A file system may allocate or
    /// compress its blocks at any time.
    pub(super) fn is_same(self, other: Self) -> bool {
        let has_holes = other.has_holes;
        Self { has_holes, ..self } == other
    }

    /// Returns bytes that change whenever the file does.
    pub(super) fn stamp(&self) -> Vec<u8> {
        let nanos = |time: SystemTime| match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => after.as_nanos(),
            Err(before) => !before.duration().as_nanos(),
        };
        let kind = self.kind.map(|kind| kind.as_byte());
        let times = (nanos(self.modified), nanos(self.changed));
        let owner = (self.mode, self.user, self.group);
        let inode = (self.number, self.inode.map(|inode| inode.device));
        coracle_base::wire::encode(&(kind, self.length, times, owner, inode))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Inode {
    pub device: u64,
    pub number: u64,
}

impl Source for Dir {
    fn facts(&self, path: &Path) -> io::Result<Facts> {
        let found = self.symlink_metadata(path)?;
        let modified = found.modified()?.into_std();
        let portable = Facts {
            kind: kind_of(&found),
            length: found.len(),
            modified,
            changed: modified,
            number: 0,
            mode: if found.is_dir() { 0o777 } else { 0o666 },
            user: 0,
            group: 0,
            inode: None,
            has_holes: false,
        };
        #[cfg(unix)]
        let portable = with_unix_facts(portable, &found);
        Ok(portable)
    }

    fn names(&self, directory: &Path) -> io::Result<Names<'_>> {
        let entries = self.read_dir(directory)?;
        Ok(Box::new(
            entries.map(|entry| entry.map(|entry| entry.file_name())),
        ))
    }

    fn link_target(&self, path: &Path) -> io::Result<PathBuf> {
        self.read_link_contents(path)
    }

    fn data(&self, path: &Path) -> io::Result<Box<dyn Data + '_>> {
        let file = open_without_blocking(self, path)?;
        if file.metadata()?.is_file() {
            Ok(Box::new(file.into_std()))
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn own_user(&self) -> u32 {
        super::own_user()
    }

    fn attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        attributes::read(self, path)
    }
}

/// A local directory during one walk. It keeps the parent of the last entry open, so that the facts
/// of the next one take one system call instead of three.
pub(super) struct Walked<'a> {
    top: &'a Dir,
    parent: RefCell<Option<(PathBuf, Dir)>>,
}

impl<'a> Walked<'a> {
    pub(super) fn new(top: &'a Dir) -> Self {
        let parent = RefCell::default();
        Self { top, parent }
    }

    fn in_parent<T>(&self, path: &Path, read: fn(&Dir, &Path) -> io::Result<T>) -> io::Result<T> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return read(self.top, path);
        };
        let mut open = self.parent.borrow_mut();
        let (_, directory) = match &mut *open {
            Some(open) if open.0 == parent => open,
            other => other.insert((parent.to_owned(), self.top.open_dir(parent)?)),
        };
        read(directory, Path::new(name))
    }
}

impl Source for Walked<'_> {
    fn facts(&self, path: &Path) -> io::Result<Facts> {
        self.in_parent(path, Source::facts)
    }

    fn attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        self.in_parent(path, Source::attributes)
    }

    fn names(&self, directory: &Path) -> io::Result<Names<'_>> {
        self.top.names(directory)
    }

    fn link_target(&self, path: &Path) -> io::Result<PathBuf> {
        self.top.link_target(path)
    }

    fn data(&self, path: &Path) -> io::Result<Box<dyn Data + '_>> {
        self.top.data(path)
    }

    fn own_user(&self) -> u32 {
        self.top.own_user()
    }
}

/// A pod may have replaced the file with a pipe, which would block until there is a writer.
pub(super) fn open_without_blocking(top: &Dir, path: &Path) -> io::Result<cap_std::fs::File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    cap_std::fs::OpenOptionsExt::custom_flags(
        &mut options,
        rustix::fs::OFlags::NONBLOCK.bits().cast_signed(),
    );
    top.open_with(path, options.read(true))
}

impl Data for File {
    #[cfg(any(target_os = "linux", target_os = "macos"))]
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        use rustix::fs::{SeekFrom, seek};
        use rustix::io::Errno;

        let found = seek(self, SeekFrom::Data(offset))
            .and_then(|start| Ok(start..seek(self, SeekFrom::Hole(start))?));
        match found {
            Ok(range) => Ok(Some(range)),
            Err(Errno::NXIO) => Ok(None),
            // This file system does not report holes, so treat the rest as data.
            Err(Errno::INVAL | Errno::NOTSUP | Errno::NOTTY) => Ok(Some(offset..u64::MAX)),
            Err(error) => Err(error.into()),
        }
    }

    /// On other systems the whole file counts as data.
    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        Ok(Some(offset..u64::MAX))
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        let mut file = self;
        file.seek(SeekFrom::Start(range.start))?;
        file.take(range.end - range.start).read_to_end(into)?;
        Ok(())
    }
}

fn kind_of(found: &Metadata) -> Option<EntryType> {
    if found.is_symlink() {
        Some(EntryType::Symlink)
    } else if found.is_dir() {
        Some(EntryType::Directory)
    } else {
        found.is_file().then_some(EntryType::Regular)
    }
}

#[cfg(unix)]
fn with_unix_facts(portable: Facts, found: &Metadata) -> Facts {
    use cap_std::fs::MetadataExt as _;
    let seconds = u64::try_from(found.ctime()).unwrap_or_default();
    let changed = std::time::Duration::new(seconds, found.ctime_nsec() as u32);
    Facts {
        changed: SystemTime::UNIX_EPOCH + changed,
        number: found.ino(),
        mode: found.mode() & 0o7777,
        user: found.uid(),
        group: found.gid(),
        inode: (found.nlink() > 1).then(|| Inode {
            device: found.dev(),
            number: found.ino(),
        }),
        has_holes: found.blocks().saturating_mul(512) < found.len(),
        ..portable
    }
}
