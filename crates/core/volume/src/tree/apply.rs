//! Applies changes to a tree. Each operation makes all its checks before it modifies anything, and
//! reports the error that Linux would.

use bytes::Bytes;
use coracle_base::Timestamp;

use super::contents::allocation;
use super::{Body, FILE_BYTES_MAX, INODES_MAX, Inode, Tree, check_mode, check_target};
use crate::{
    Change, FileError, InodeId, NewInode, Operation, OwnedName, Permissions, SetAttributes,
    WRITE_BYTES_MAX,
};

/// The bit of a directory's mode that passes its group on to new inodes. `fsGroup` depends on it.
const SET_GROUP_ID: u32 = 0o2000;

impl Tree {
    /// Applies a change, which may be hostile.
    ///
    /// # Errors
    ///
    /// Fails if the change is not valid for this tree, which then stays as it was.
    pub fn apply(&mut self, change: &Change) -> Result<(), FileError> {
        let version = self.version.checked_add(1).ok_or(FileError::Full)?;
        let time = change.time;
        match &change.operation {
            Operation::Write {
                inode,
                offset,
                bytes,
            } => self.write(*inode, *offset, bytes, time),
            Operation::SetAttributes { inode, changes } => {
                self.set_attributes(*inode, changes, time)
            }
            Operation::Create {
                name,
                inode,
                permissions,
            } => {
                let id = change.new_inode.ok_or(FileError::Invalid)?;
                self.create(name, id, inode, *permissions, time)
            }
            Operation::Link { inode, name } => self.link(*inode, name, time),
            Operation::Unlink { name } => self.unlink(name, time),
            Operation::RemoveDirectory { name } => self.remove_directory(name, time),
            Operation::Rename { from, to } => self.rename(from, to, time),
            Operation::Release { inode } => self.release(*inode),
        }?;
        self.version = version;
        Ok(())
    }

    /// Deletes all orphans. Every copy calls this when a session starts, because the files that the
    /// previous writer had open are closed.
    pub fn release_orphans(&mut self) {
        for orphan in std::mem::take(&mut self.orphans) {
            self.delete(orphan);
        }
    }

    /// Returns the length that the file will have.
    pub(super) fn check_write(
        &self,
        id: InodeId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<u64, FileError> {
        let length = self.inode(id)?.file_length()?;
        if bytes.len() > WRITE_BYTES_MAX {
            return Err(FileError::Invalid);
        }
        let end = offset.saturating_add(bytes.len() as u64);
        if end > FILE_BYTES_MAX {
            return Err(FileError::TooLarge);
        }
        Ok(length.max(end))
    }

    fn write(
        &mut self,
        id: InodeId,
        offset: u64,
        bytes: &Bytes,
        time: Timestamp,
    ) -> Result<(), FileError> {
        let length = self.check_write(id, offset, bytes)?;
        if bytes.is_empty() {
            return Ok(());
        }
        let growth = self.contents.growth(id, offset, bytes.len());
        self.contents.write(id, offset, bytes, self.version + 1);
        self.used += growth;
        let inode = self.touch(id, time);
        inode.body = Body::File { length };
        inode.allocated += growth;
        inode.modified = time;
        Ok(())
    }

    fn set_attributes(
        &mut self,
        id: InodeId,
        changes: &SetAttributes,
        time: Timestamp,
    ) -> Result<(), FileError> {
        let inode = self.inode(id)?;
        changes.mode.map_or(Ok(()), check_mode)?;
        if let Some(length) = changes.length {
            inode.file_length()?;
            if length > FILE_BYTES_MAX {
                return Err(FileError::TooLarge);
            }
            let freed = self.contents.truncate(id, length, self.version + 1);
            self.used -= freed;
            let inode = self.touch(id, time);
            inode.body = Body::File { length };
            inode.allocated -= freed;
            inode.modified = time;
        }
        let inode = self.touch(id, time);
        inode.permissions = Permissions {
            mode: changes.mode.unwrap_or(inode.permissions.mode),
            uid: changes.uid.unwrap_or(inode.permissions.uid),
            gid: changes.gid.unwrap_or(inode.permissions.gid),
        };
        inode.accessed = changes.accessed.unwrap_or(inode.accessed);
        inode.modified = changes.modified.unwrap_or(inode.modified);
        Ok(())
    }

    fn create(
        &mut self,
        name: &OwnedName,
        id: InodeId,
        new: &NewInode,
        mut permissions: Permissions,
        time: Timestamp,
    ) -> Result<(), FileError> {
        self.check_new_name(name)?;
        check_mode(permissions.mode)?;
        if id != self.next_inode {
            return Err(FileError::Invalid);
        }
        let next = id.0.checked_add(1).ok_or(FileError::Full)?;
        if self.inodes.len() as u64 >= INODES_MAX {
            return Err(FileError::Full);
        }
        let mut allocated = 0;
        let body = match new {
            NewInode::File => Body::File { length: 0 },
            NewInode::Directory => Body::Directory {
                parent: name.directory,
            },
            NewInode::Pipe => Body::Pipe,
            NewInode::Socket => Body::Socket,
            NewInode::Symlink { target } => {
                check_target(target)?;
                allocated = allocation(target.len());
                Body::Symlink {
                    target: target.clone(),
                }
            }
        };
        let is_directory = *new == NewInode::Directory;
        let inherited = self.inode(name.directory)?.permissions;
        if inherited.mode & SET_GROUP_ID != 0 {
            permissions.gid = inherited.gid;
            if is_directory {
                permissions.mode |= SET_GROUP_ID;
            }
        }
        let inode = Inode {
            body,
            permissions,
            accessed: time,
            modified: time,
            changed: time,
            // A directory's `.` counts as a link.
            links: u32::from(is_directory),
            allocated,
        };
        self.inodes.insert(id, inode);
        self.next_inode = InodeId(next);
        self.used += allocated;
        self.add_name(name, id, time);
        Ok(())
    }

    fn link(&mut self, id: InodeId, name: &OwnedName, time: Timestamp) -> Result<(), FileError> {
        let inode = self.inode(id)?;
        self.check_new_name(name)?;
        if inode.is_directory() {
            return Err(FileError::NotPermitted);
        }
        if inode.links == 0 {
            return Err(FileError::NotFound);
        }
        self.add_name(name, id, time);
        Ok(())
    }

    fn unlink(&mut self, name: &OwnedName, time: Timestamp) -> Result<(), FileError> {
        let id = self.find(name)?.ok_or(FileError::NotFound)?;
        if self.inode(id)?.is_directory() {
            return Err(FileError::IsDirectory);
        }
        self.remove(name, id, time);
        Ok(())
    }

    fn remove_directory(&mut self, name: &OwnedName, time: Timestamp) -> Result<(), FileError> {
        let id = self.find(name)?.ok_or(FileError::NotFound)?;
        self.check_is_empty_directory(id)?;
        self.remove(name, id, time);
        Ok(())
    }

    fn rename(
        &mut self,
        from: &OwnedName,
        to: &OwnedName,
        time: Timestamp,
    ) -> Result<(), FileError> {
        let moved = self.find(from)?;
        let replaced = self.find(to)?;
        let moved = moved.ok_or(FileError::NotFound)?;
        if self.is_within(to.directory, moved) {
            return Err(FileError::Invalid);
        }
        if let Some(replaced) = replaced {
            if replaced == moved {
                // POSIX keeps both names of one inode.
                return Ok(());
            }
            if self.is_within(from.directory, replaced) {
                return Err(FileError::NotEmpty);
            }
            if self.inode(moved)?.is_directory() {
                self.check_is_empty_directory(replaced)?;
            } else if self.inode(replaced)?.is_directory() {
                return Err(FileError::IsDirectory);
            }
            self.remove(to, replaced, time);
        }
        self.remove_name(from, moved, time);
        self.add_name(to, moved, time);
        Ok(())
    }

    fn release(&mut self, id: InodeId) -> Result<(), FileError> {
        self.orphans.remove(&id).ok_or(FileError::NotFound)?;
        self.delete(id);
        Ok(())
    }

    fn check_new_name(&self, name: &OwnedName) -> Result<(), FileError> {
        if self.find(name)?.is_some() {
            return Err(FileError::Exists);
        }
        if self.names.len() as u64 >= INODES_MAX {
            return Err(FileError::Full);
        }
        Ok(())
    }

    fn check_is_empty_directory(&self, id: InodeId) -> Result<(), FileError> {
        self.inode(id)?.parent()?;
        match self.entries(id).next() {
            Some(_) => Err(FileError::NotEmpty),
            None => Ok(()),
        }
    }

    /// Returns whether `directory` is `ancestor` or lies below it.
    fn is_within(&self, mut directory: InodeId, ancestor: InodeId) -> bool {
        while directory != ancestor {
            match self.parent(directory) {
                Ok(parent) if parent != directory => directory = parent,
                _ => return false,
            }
        }
        true
    }

    fn add_name(&mut self, name: &OwnedName, id: InodeId, time: Timestamp) {
        self.names.insert(name.clone(), id);
        let inode = self.touch(id, time);
        inode.links += 1;
        if let Body::Directory { parent } = &mut inode.body {
            *parent = name.directory;
        }
        // A directory's `..` is a link to its parent.
        let parent_links = u32::from(inode.is_directory());
        let directory = self.touch(name.directory, time);
        directory.links += parent_links;
        directory.modified = time;
    }

    fn remove_name(&mut self, name: &OwnedName, id: InodeId, time: Timestamp) {
        self.names.remove(name);
        let inode = self.touch(id, time);
        inode.links -= 1;
        let parent_links = u32::from(inode.is_directory());
        let directory = self.touch(name.directory, time);
        directory.links -= parent_links;
        directory.modified = time;
    }

    /// Removes a name for good. An inode that has no other becomes an orphan.
    fn remove(&mut self, name: &OwnedName, id: InodeId, time: Timestamp) {
        self.remove_name(name, id, time);
        let inode = self.touch(id, time);
        if inode.is_directory() || inode.links == 0 {
            inode.links = 0;
            self.orphans.insert(id);
        }
    }

    fn delete(&mut self, id: InodeId) {
        self.contents.truncate(id, 0, self.version);
        if let Some(inode) = self.inodes.remove(&id) {
            self.used -= inode.allocated;
        }
    }

    /// Records the time of a change to an inode, and returns the inode.
    fn touch(&mut self, id: InodeId, time: Timestamp) -> &mut Inode {
        let inode = self.inodes.get_mut(&id);
        let inode = inode.expect("the operation has checked that the inode exists");
        inode.changed = time;
        inode
    }
}
