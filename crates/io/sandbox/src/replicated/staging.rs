//! Creates a skeleton's files from a volume's attributes.
//!
//! A file is prepared outside the skeleton and then moved into it, so no guest sees it half made.
//! It gets all of its hard links at once, so that their count is right. The spare ones wait here
//! until their names are needed.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use cap_fs_ext::{DirExt as _, SystemTimeSpec};
use cap_std::ambient_authority;
use cap_std::fs::Dir;
use coracle_base::Timestamp;
use coracle_volume::{Attributes, FileKind, InodeId};

use super::contents::{Contents, Entry, set_host_mode};
use crate::volume::identity;

/// The directory in which files are prepared.
#[derive(Debug)]
pub(super) struct Staging {
    path: PathBuf,
    /// The number of links that wait here, for each inode that has any.
    spare_links: BTreeMap<InodeId, u32>,
}

impl Staging {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            spare_links: BTreeMap::new(),
        }
    }

    /// Gives an inode one of its names in the skeleton. The name must be vacant.
    pub(super) fn place(
        &mut self,
        contents: &Contents,
        attributes: &Attributes,
        dir: &Dir,
        name: &OsStr,
    ) -> io::Result<()> {
        let staging = Dir::open_ambient_dir(&self.path, ambient_authority())?;
        let inode = attributes.inode;
        let spare = match self.spare_links.get(&inode) {
            Some(spare) => *spare,
            None => prepare(&staging, contents, attributes)?,
        };
        self.spare_links.insert(inode, spare);
        let modified = SystemTimeSpec::Absolute(dir.dir_metadata()?.modified()?);
        staging.rename(link_name(inode, spare), dir, name)?;
        if spare == 1 {
            self.spare_links.remove(&inode);
        } else {
            self.spare_links.insert(inode, spare - 1);
        }
        // For guests, the directory has not changed. The name is usable even if this fails.
        let _ = dir.set_symlink_times(".", None, Some(modified));
        Ok(())
    }
}

/// Returns the name of a spare link. Their numbers start at 1.
fn link_name(inode: InodeId, number: u32) -> String {
    format!("{}.{number}", inode.0)
}

/// Creates and records an inode's file, and returns the number of its links.
fn prepare(staging: &Dir, contents: &Contents, attributes: &Attributes) -> io::Result<u32> {
    let inode = attributes.inode;
    let links = match attributes.kind {
        FileKind::Directory => 1,
        _ => attributes.links,
    };
    let first = link_name(inode, 1);
    let created = create(staging, &first, contents, attributes).and_then(|()| {
        for number in 2..=links {
            staging.hard_link(&first, staging, link_name(inode, number))?;
        }
        staging.symlink_metadata(&first)
    });
    if created.is_err() {
        // The next attempt needs these names. Not all of them exist.
        let _ = staging.remove_dir(&first);
        let _ = (1..=links).try_for_each(|number| staging.remove_file(link_name(inode, number)));
    }
    let identity = identity(&created?);
    contents.entries.lock().insert(identity, Entry::new(inode));
    Ok(links)
}

fn create(
    staging: &Dir,
    name: &str,
    contents: &Contents,
    attributes: &Attributes,
) -> io::Result<()> {
    match attributes.kind {
        FileKind::Directory => staging.create_dir(name)?,
        // Opening a real pipe would block a thread of the node forever. An empty file lets guests
        // rename and remove the name, and the volume refuses to read or write it.
        FileKind::File | FileKind::Pipe | FileKind::Socket => {
            let file = staging.create(name)?.into_std();
            file.set_len(attributes.length)?;
            set_host_mode(&file, attributes.permissions.mode)?;
        }
        FileKind::Symlink => {
            let target = contents.call(|files| files.read_link(attributes.inode))?;
            // A container may have made an absolute link, which guests cannot follow.
            #[cfg(unix)]
            staging.symlink_contents(host_name(&target)?, name)?;
            // The node follows links itself, so the type of the target does not matter.
            #[cfg(windows)]
            Dir::symlink_file(staging, host_name(&target)?, name)?;
        }
    }
    let accessed = host_time(attributes.accessed);
    let modified = host_time(attributes.modified);
    staging.set_symlink_times(name, Some(accessed), Some(modified))
}

/// Converts a time. WASI has none before 1970.
fn host_time(time: Timestamp) -> SystemTimeSpec {
    let since = Duration::from_nanos(u64::try_from(time.as_nanos()).unwrap_or(0));
    SystemTimeSpec::Absolute(cap_std::time::SystemTime::from_std(UNIX_EPOCH + since))
}

#[cfg(unix)]
#[expect(clippy::unnecessary_wraps, reason = "it fails on Windows")]
pub(super) fn host_name(bytes: &[u8]) -> io::Result<&OsStr> {
    Ok(std::os::unix::ffi::OsStrExt::from_bytes(bytes))
}

#[cfg(not(unix))]
pub(super) fn host_name(bytes: &[u8]) -> io::Result<&OsStr> {
    str::from_utf8(bytes)
        .map(OsStr::new)
        .map_err(io::Error::other)
}
