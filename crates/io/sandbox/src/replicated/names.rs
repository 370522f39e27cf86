//! Looks up and lists a volume's names. A name enters the skeleton when it is first looked up.
//!
//! Every change begins by looking up its names. So a name that the skeleton lacks is still as it was
//! when the volume was mounted.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;

use cap_std::fs::{Dir, Metadata};
use coracle_os::names;
use coracle_volume::{FileError, FileKind, Name};

use super::contents::Contents;
use super::staging::host_name;
use crate::volume::identity;

/// An entry of a directory in a replicated volume.
#[derive(Debug)]
pub struct ListedName {
    pub name: OsString,
    pub kind: FileKind,
}

impl Contents {
    /// Returns the metadata of a name in a directory of the skeleton, without following a link. If
    /// only the volume has the name, it is added to the skeleton.
    pub(crate) fn look_up(&self, dir: &Dir, name: &OsStr) -> io::Result<Metadata> {
        let in_volume = Name {
            directory: self.inode(&dir.dir_metadata()?)?,
            name: name.as_encoded_bytes(),
        };
        // A change can hold the lock while it waits for other nodes, so try without it first.
        let found = dir.symlink_metadata(name);
        if self.agrees(in_volume, found.as_ref().ok()) {
            return found;
        }
        let mut staging = self.staging.lock();
        match dir.symlink_metadata(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let attributes = self.call(|files| files.lookup(in_volume))?;
                staging.place(self, &attributes, dir, name)?;
                dir.symlink_metadata(name)
            }
            // A file system that ignores case has found another file.
            Ok(other) if !self.agrees(in_volume, Some(&other)) => {
                self.call(|_| Err(FileError::Invalid))
            }
            found => found,
        }
    }

    /// Returns whether a name means the same in the volume as in the skeleton.
    fn agrees(&self, name: Name<'_>, in_skeleton: Option<&Metadata>) -> bool {
        match self.files.lookup(name) {
            Ok(known) => in_skeleton.and_then(|found| self.inode(found).ok()) == Some(known.inode),
            Err(FileError::NotFound) => in_skeleton.is_none(),
            // The session has ended, which any use of the file reports.
            Err(_) => in_skeleton.is_some(),
        }
    }

    /// Lists a directory of the skeleton as the volume has it, in the order of its names.
    pub(super) fn list(&self, directory: &Metadata) -> io::Result<Vec<ListedName>> {
        // A removed directory has no inode, but may still be open.
        let Ok(inode) = self.inode(directory) else {
            return Ok(Vec::new());
        };
        let entries = self.call(|files| files.list(inode))?;
        let listed = entries.iter().map(|entry| {
            Ok(ListedName {
                name: host_name(&entry.name)?.to_owned(),
                kind: entry.kind,
            })
        });
        listed.collect()
    }

    /// Adds all names of one directory to the skeleton.
    pub(super) fn complete(&self, directory: &File) -> io::Result<()> {
        let found = Metadata::from_file(directory)?;
        let identity = identity(&found);
        let entries = self.entries.lock();
        if entries.get(&identity).is_none_or(|entry| entry.is_complete) {
            return Ok(());
        }
        drop(entries);
        let dir = Dir::from_std_file(directory.try_clone()?);
        for ListedName { name, .. } in self.list(&found)? {
            names::check(&name)?;
            // Another guest may have removed the name in the meantime.
            if let Err(error) = self.look_up(&dir, &name)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
        }
        if let Some(entry) = self.entries.lock().get_mut(&identity) {
            entry.is_complete = true;
        }
        Ok(())
    }
}
