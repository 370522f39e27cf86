//! The state of a volume: its inodes, their names and their contents.
//!
//! A [`Tree`] is persistent, so a clone is cheap and never changes. Every result depends only on
//! the changes that were applied, and not on when a copy took its checkpoints.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use coracle_base::{Collect as _, Timestamp};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::{
    Attributes, Block, Change, DirectoryEntry, FileError, FileKind, InodeId, Name, NewInode,
    Operation, OwnedName, Permissions, Usage,
};

mod apply;
mod checkpoint;
mod contents;
mod damage;
mod difference;
mod needed;
mod snapshot;
#[cfg(test)]
mod tests;

pub use checkpoint::Checkpoint;
use contents::Contents;
pub use contents::Piece;
pub use damage::DamagedFile;
pub use difference::Difference;
pub use needed::NeededBlocks;
pub(crate) use snapshot::{Increment, SavedTree};

/// The most inodes in a volume, and the most names. Every copy keeps them in memory.
pub const INODES_MAX: u64 = 250_000;
/// The longest file in bytes, holes included. It is the limit of ext4.
pub const FILE_BYTES_MAX: u64 = 1 << 44;
/// The longest name in bytes, as on Linux.
const NAME_BYTES_MAX: usize = 255;
/// The longest target of a symbolic link in bytes, as on Linux.
const TARGET_BYTES_MAX: usize = 4095;
/// The permission bits of a mode.
const MODE_BITS: u32 = 0o7777;

/// A file system at one point in its history.
#[derive(Clone, Debug)]
pub struct Tree {
    inodes: OrdMap<InodeId, Inode>,
    /// The entries of all directories. Those of one directory are adjacent.
    names: OrdMap<OwnedName, InodeId>,
    contents: Contents,
    /// The inodes that have no name.
    orphans: OrdSet<InodeId>,
    next_inode: InodeId,
    /// The sum of the inodes' `allocated`.
    used: u64,
    /// The number of changes that have been applied.
    version: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Inode {
    body: Body,
    permissions: Permissions,
    accessed: Timestamp,
    modified: Timestamp,
    changed: Timestamp,
    /// The encoding omits `links` and `allocated`, because decoding recomputes them from the names
    /// and the blocks.
    #[serde(skip)]
    links: u32,
    #[serde(skip)]
    allocated: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Body {
    File { length: u64 },
    Directory { parent: InodeId },
    Symlink { target: Bytes },
    Pipe,
    Socket,
}

impl Default for Tree {
    fn default() -> Self {
        Self::new()
    }
}

impl Tree {
    /// Returns an empty volume. Any user may write to its root, as to that of a `local` claim.
    pub fn new() -> Self {
        let root = Inode {
            body: Body::Directory {
                parent: InodeId::ROOT,
            },
            permissions: Permissions {
                mode: 0o777,
                uid: 0,
                gid: 0,
            },
            accessed: Timestamp::EPOCH,
            modified: Timestamp::EPOCH,
            changed: Timestamp::EPOCH,
            links: 2,
            allocated: 0,
        };
        Self {
            inodes: OrdMap::unit(InodeId::ROOT, root),
            names: OrdMap::new(),
            contents: Contents::default(),
            orphans: OrdSet::new(),
            next_inode: InodeId(InodeId::ROOT.0 + 1),
            used: 0,
            version: 0,
        }
    }

    /// Turns an operation into the next change of this tree. Only the writer calls this, and it
    /// must [`apply`](Self::apply) the change before it prepares another.
    ///
    /// # Errors
    ///
    /// Fails with [`FileError::Full`] if the operation would raise the usage above `capacity`
    /// bytes. Applying the change finds all other errors.
    pub fn prepare(
        &self,
        operation: Operation,
        time: Timestamp,
        capacity: u64,
    ) -> Result<Change, FileError> {
        let growth = match &operation {
            Operation::Write {
                inode,
                offset,
                bytes,
            } => {
                self.check_write(*inode, *offset, bytes)?;
                self.contents.growth(*inode, *offset, bytes.len())
            }
            Operation::Create {
                inode: NewInode::Symlink { target },
                ..
            } => contents::allocation(target.len()),
            _ => 0,
        };
        // An overwrite succeeds even in a volume that is over its capacity.
        if growth > capacity.saturating_sub(self.used) {
            return Err(FileError::Full);
        }
        let creates = matches!(operation, Operation::Create { .. });
        Ok(Change {
            time,
            new_inode: creates.then_some(self.next_inode),
            operation,
        })
    }

    pub fn lookup(&self, name: Name<'_>) -> Result<Attributes, FileError> {
        let inode = self.find(&name.into())?.ok_or(FileError::NotFound)?;
        self.attributes(inode)
    }

    pub fn attributes(&self, id: InodeId) -> Result<Attributes, FileError> {
        let inode = self.inode(id)?;
        Ok(Attributes {
            inode: id,
            kind: inode.kind(),
            length: match &inode.body {
                Body::File { length } => *length,
                Body::Directory { .. } | Body::Pipe | Body::Socket => 0,
                Body::Symlink { target } => target.len() as u64,
            },
            allocated: inode.allocated,
            links: inode.links,
            permissions: inode.permissions,
            accessed: inode.accessed,
            modified: inode.modified,
            changed: inode.changed,
        })
    }

    /// Lists a directory in the order of its names.
    pub fn list(&self, directory: InodeId) -> Result<Vec<DirectoryEntry>, FileError> {
        self.inode(directory)?.parent()?;
        self.entries(directory)
            .map(|(name, &inode)| {
                Ok(DirectoryEntry {
                    name: name.name.clone(),
                    inode,
                    kind: self.inode(inode)?.kind(),
                })
            })
            .collect()
    }

    /// Returns the directory that contains a directory. One that was removed has none.
    pub fn parent(&self, directory: InodeId) -> Result<InodeId, FileError> {
        let inode = self.inode(directory)?;
        let parent = inode.parent()?;
        if inode.links == 0 {
            return Err(FileError::NotFound);
        }
        Ok(parent)
    }

    pub fn read_link(&self, inode: InodeId) -> Result<Bytes, FileError> {
        match &self.inode(inode)?.body {
            Body::Symlink { target } => Ok(target.clone()),
            _ => Err(FileError::Invalid),
        }
    }

    /// Returns the consecutive pieces that make up `length` bytes of a file, or fewer at its end.
    pub fn read(
        &self,
        inode: InodeId,
        offset: u64,
        length: usize,
    ) -> Result<Vec<Piece>, FileError> {
        let file_length = self.inode(inode)?.file_length()?;
        let end = offset.saturating_add(length as u64).min(file_length);
        Ok(self.contents.read(inode, offset..end))
    }

    /// See [`FileSystem::next_data`](crate::FileSystem::next_data).
    pub fn next_data(&self, inode: InodeId, offset: u64) -> Result<Option<Range<u64>>, FileError> {
        self.inode(inode)?.file_length()?;
        Ok(self.contents.next_data(inode, offset))
    }

    pub fn usage(&self, capacity: u64) -> Usage {
        Usage {
            capacity,
            used: self.used,
            inodes: self.inodes.len() as u64,
            inodes_max: INODES_MAX,
        }
    }

    /// Returns the inodes that have no name, and exist until they are released.
    pub fn orphans(&self) -> impl Iterator<Item = InodeId> {
        self.orphans.iter().copied()
    }

    /// Returns the stored blocks that this tree refers to.
    pub fn blocks(&self) -> BTreeSet<Block> {
        self.contents.stored.values().copied().collect_set()
    }

    /// Returns the number of changes that have been applied since the volume was created.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the number of blocks that the next checkpoint has to write.
    pub fn changed_blocks(&self) -> usize {
        self.contents.changed.len()
    }

    fn inode(&self, id: InodeId) -> Result<&Inode, FileError> {
        self.inodes.get(&id).ok_or(FileError::NotFound)
    }

    /// Looks up a name. Fails if the directory does not exist or the name is invalid, and returns
    /// `None` if the name is merely unused.
    fn find(&self, name: &OwnedName) -> Result<Option<InodeId>, FileError> {
        self.parent(name.directory)?;
        check_name(&name.name)?;
        Ok(self.names.get(name).copied())
    }

    fn entries(&self, directory: InodeId) -> impl Iterator<Item = (&OwnedName, &InodeId)> {
        let first = OwnedName {
            directory,
            name: Bytes::new(),
        };
        self.names
            .range(first..)
            .take_while(move |(name, _)| name.directory == directory)
    }
}

impl Inode {
    fn kind(&self) -> FileKind {
        match self.body {
            Body::File { .. } => FileKind::File,
            Body::Directory { .. } => FileKind::Directory,
            Body::Symlink { .. } => FileKind::Symlink,
            Body::Pipe => FileKind::Pipe,
            Body::Socket => FileKind::Socket,
        }
    }

    fn is_directory(&self) -> bool {
        self.kind() == FileKind::Directory
    }

    fn parent(&self) -> Result<InodeId, FileError> {
        match self.body {
            Body::Directory { parent } => Ok(parent),
            _ => Err(FileError::NotDirectory),
        }
    }

    fn file_length(&self) -> Result<u64, FileError> {
        match self.body {
            Body::File { length } => Ok(length),
            Body::Directory { .. } => Err(FileError::IsDirectory),
            Body::Symlink { .. } | Body::Pipe | Body::Socket => Err(FileError::Invalid),
        }
    }
}

fn check_name(name: &[u8]) -> Result<(), FileError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(FileError::NameTooLong);
    }
    if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
        return Err(FileError::Invalid);
    }
    Ok(())
}

fn check_target(target: &[u8]) -> Result<(), FileError> {
    match target.len() {
        // This is the error that Linux returns.
        0 => Err(FileError::NotFound),
        length if length > TARGET_BYTES_MAX => Err(FileError::NameTooLong),
        _ if target.contains(&0) => Err(FileError::Invalid),
        _ => Ok(()),
    }
}

fn check_mode(mode: u32) -> Result<(), FileError> {
    if mode > MODE_BITS {
        return Err(FileError::Invalid);
    }
    Ok(())
}
