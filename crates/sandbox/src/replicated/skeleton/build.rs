//! Creates a skeleton's files from a volume's names and attributes.
//!
//! Guests can nest directories arbitrarily deep, so the walk is not recursive, and keeps only the
//! current directory open.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use cap_fs_ext::{DirExt as _, SystemTimeSpec};
use cap_std::ambient_authority;
use cap_std::fs::{Dir, OpenOptions};
use coracle_base::Timestamp;
use coracle_os::names;
use coracle_volume::{Attributes, DirectoryEntry, FileKind, FileSystem, InodeId};

use crate::replicated::MountError;
use crate::replicated::contents::{host_error, set_host_mode};
use crate::volume::{Identity, identity};

/// A directory on the path from the root to the current one.
struct Level {
    attributes: Attributes,
    /// The entries that the walk has yet to create.
    waiting: Vec<DirectoryEntry>,
}

struct Builder<'a> {
    files: &'a dyn FileSystem,
    /// Holds one more name for each file with several, so that the others can be linked to it.
    links: Dir,
    linked: BTreeSet<InodeId>,
    inodes: BTreeMap<Identity, InodeId>,
    current: Dir,
    /// The path of the entry that is being created.
    path: PathBuf,
}

/// Creates the directory `root` in the empty directory `top`. Returns the volume's inode for each
/// file in it.
pub(super) fn build(
    files: &dyn FileSystem,
    top: &Path,
    root: &str,
) -> Result<BTreeMap<Identity, InodeId>, MountError> {
    let top = Dir::open_ambient_dir(top, ambient_authority())?;
    top.create_dir("links")?;
    let mut builder = Builder {
        files,
        links: top.open_dir("links")?,
        linked: BTreeSet::new(),
        inodes: BTreeMap::new(),
        current: top,
        path: PathBuf::new(),
    };
    if let Err(cause) = builder.walk(root) {
        let inside = builder.path.strip_prefix(root).unwrap_or(&builder.path);
        let path = Path::new("/").join(inside);
        return Err(MountError::Entry { path, cause });
    }
    builder.links.remove_open_dir_all()?;
    Ok(builder.inodes)
}

impl Builder<'_> {
    fn walk(&mut self, root: &str) -> io::Result<()> {
        let mut levels: Vec<Level> = Vec::new();
        levels.extend(self.create(root.as_ref(), InodeId::ROOT)?);
        while let Some(level) = levels.last_mut() {
            if let Some(entry) = level.waiting.pop() {
                levels.extend(self.create(host_name(&entry.name)?, entry.inode)?);
            } else {
                // Creating its entries has changed the directory's times, so they are set last.
                self.current = self.current.open_parent_dir(ambient_authority())?;
                self.finish(&level.attributes)?;
                levels.pop();
            }
        }
        Ok(())
    }

    /// Creates a name in the current directory. If it is a directory, the walk enters it.
    fn create(&mut self, name: &OsStr, inode: InodeId) -> io::Result<Option<Level>> {
        self.path.push(name);
        names::check(name)?;
        let attributes = self.files.attributes(inode).map_err(host_error)?;
        let first_link = inode.0.to_string();
        match attributes.kind {
            FileKind::Directory => {
                let waiting = self.files.list(inode).map_err(host_error)?;
                self.current.create_dir(name)?;
                self.current = self.current.open_dir(name)?;
                return Ok(Some(Level {
                    attributes,
                    waiting,
                }));
            }
            _ if self.linked.contains(&inode) => {
                self.links.hard_link(&first_link, &self.current, name)?;
            }
            // Opening a real pipe would block a thread of the node forever. An empty file lets
            // guests rename and remove the name, and the volume refuses to read or write it.
            FileKind::File | FileKind::Pipe | FileKind::Socket => {
                let mut options = OpenOptions::new();
                options.write(true).create_new(true);
                let file = self.current.open_with(name, &options)?.into_std();
                file.set_len(attributes.length)?;
                set_host_mode(&file, attributes.permissions.mode)?;
            }
            FileKind::Symlink => {
                let target = self.files.read_link(inode).map_err(host_error)?;
                // A container may have made an absolute link, which guests cannot follow.
                #[cfg(unix)]
                self.current.symlink_contents(host_name(&target)?, name)?;
                #[cfg(not(unix))]
                self.current.symlink(host_name(&target)?, name)?;
            }
        }
        if attributes.links > 1 && self.linked.insert(inode) {
            self.current.hard_link(name, &self.links, &first_link)?;
        }
        self.finish(&attributes)?;
        Ok(None)
    }

    /// Dates and records the entry at the end of the path, which is in the current directory.
    fn finish(&mut self, attributes: &Attributes) -> io::Result<()> {
        let name = self.path.file_name().unwrap_or_default();
        let accessed = host_time(attributes.accessed);
        let modified = host_time(attributes.modified);
        self.current
            .set_symlink_times(name, Some(accessed), Some(modified))?;
        let found = self.current.symlink_metadata(name)?;
        self.inodes.insert(identity(&found), attributes.inode);
        self.path.pop();
        Ok(())
    }
}

/// Converts a time. WASI has none before 1970.
fn host_time(time: Timestamp) -> SystemTimeSpec {
    let since = Duration::from_nanos(u64::try_from(time.as_nanos()).unwrap_or(0));
    SystemTimeSpec::Absolute(cap_std::time::SystemTime::from_std(UNIX_EPOCH + since))
}

#[cfg(unix)]
#[expect(clippy::unnecessary_wraps, reason = "it fails on Windows")]
fn host_name(bytes: &[u8]) -> io::Result<&OsStr> {
    Ok(std::os::unix::ffi::OsStrExt::from_bytes(bytes))
}

#[cfg(not(unix))]
fn host_name(bytes: &[u8]) -> io::Result<&OsStr> {
    str::from_utf8(bytes)
        .map(OsStr::new)
        .map_err(io::Error::other)
}
