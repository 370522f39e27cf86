//! Keeps guests from planting symbolic links in the node's own directories.
//!
//! The machine's other programs follow the links in a `hostPath`, and so does the node when it
//! resolves another `hostPath`. Checking a link's target would not be enough: a rename changes what
//! `..` means, and a target without `..` can pass through one of the owner's links. So a guest can
//! neither create a link there nor give one another path.
//!
//! The check needs no lock. Under this rule, no guest can add a link to a tree that has none.

use std::io;
use std::path::PathBuf;

use cap_std::fs::Dir;
use coracle_os::errno::EPERM;

use super::mounts::{Location, errno};

/// The maximum number of names that one rename looks up in search of a link.
const LOOKUPS_MAX: usize = 100_000;

impl Location {
    /// Fails with `EPERM` in a directory of the node.
    pub fn check_new_link(&self) -> io::Result<()> {
        if self.is_on_node {
            return Err(errno(EPERM));
        }
        Ok(())
    }

    /// Checks that giving this file the name `to` puts no link into a directory of the node.
    pub(super) fn check_moved_links(&self, to: &Self) -> io::Result<()> {
        if !to.is_on_node {
            return Ok(());
        }
        let found = self.metadata()?;
        if found.is_symlink() || (found.is_dir() && contains_link(&self.open_dir()?)?) {
            return Err(errno(EPERM));
        }
        Ok(())
    }
}

/// Fails with `EXDEV` if the tree is too large, which makes programs like `mv` copy it instead.
fn contains_link(top: &Dir) -> io::Result<bool> {
    let mut lookups = 0;
    let mut directories = vec![PathBuf::from(".")];
    while let Some(directory) = directories.pop() {
        for entry in top.read_dir(&directory)? {
            let entry = entry?;
            // Not every file system reports types in a listing.
            let found = entry.metadata()?;
            if found.is_symlink() {
                return Ok(true);
            }
            lookups += 1;
            if found.is_dir() {
                lookups += directory.iter().count();
                directories.push(directory.join(entry.file_name()));
            }
            if lookups > LOOKUPS_MAX {
                return Err(io::ErrorKind::CrossesDevices.into());
            }
        }
    }
    Ok(false)
}
