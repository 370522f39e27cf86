//! Changes to a volume, as its log holds them. A change includes everything that the writer chose,
//! so it has the same effect on every copy.
//!
//! The order of the fields and variants here is part of the log's format.

use bytes::{Buf as _, Bytes};
use coracle_base::Timestamp;
use coracle_base::wire::{self, WireError};
use serde::{Deserialize, Serialize};

use crate::{InodeId, Name, NewInode, Permissions, SetAttributes};

/// The most bytes in one [`Operation::Write`]. A longer write becomes several changes, so that a
/// log entry always fits in a message.
pub const WRITE_BYTES_MAX: usize = 256 << 10;

/// An owned [`Name`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OwnedName {
    pub directory: InodeId,
    pub name: Bytes,
}

impl From<Name<'_>> for OwnedName {
    fn from(name: Name<'_>) -> Self {
        Self {
            directory: name.directory,
            name: Bytes::copy_from_slice(name.name),
        }
    }
}

/// What a user of the volume asks for. The methods of [`FileSystem`](crate::FileSystem) describe
/// the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Write {
        inode: InodeId,
        offset: u64,
        /// At most [`WRITE_BYTES_MAX`].
        bytes: Bytes,
    },
    SetAttributes {
        inode: InodeId,
        changes: SetAttributes,
    },
    Create {
        name: OwnedName,
        inode: NewInode,
        permissions: Permissions,
    },
    Link {
        inode: InodeId,
        name: OwnedName,
    },
    /// Removes a name. An inode that loses its last name becomes an orphan, as it does with
    /// `RemoveDirectory` and `Rename`.
    Unlink {
        name: OwnedName,
    },
    RemoveDirectory {
        name: OwnedName,
    },
    Rename {
        from: OwnedName,
        to: OwnedName,
    },
    /// Deletes an orphan.
    Release {
        inode: InodeId,
    },
}

/// An operation that the writer has accepted. [`Tree::prepare`](crate::Tree::prepare) returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The writer's wall clock, for the timestamps of inodes.
    pub time: Timestamp,
    /// The number of the inode that [`Operation::Create`] creates.
    pub new_inode: Option<InodeId>,
    pub operation: Operation,
}

/// The encoding of a [`Change`] that is a write, with the data still in the input.
#[derive(Deserialize)]
struct BorrowedChange<'a> {
    time: Timestamp,
    new_inode: Option<InodeId>,
    #[serde(borrow)]
    operation: BorrowedOperation<'a>,
}

#[derive(Deserialize)]
enum BorrowedOperation<'a> {
    Write {
        inode: InodeId,
        offset: u64,
        bytes: &'a [u8],
    },
}

impl Change {
    /// Returns an upper bound on the encoded size in bytes.
    pub fn size(&self) -> usize {
        /// An upper bound on the encoded size of everything but a change's names and data.
        const NUMBERS: usize = 96;
        let variable = match &self.operation {
            Operation::Write { bytes, .. } => bytes.len(),
            Operation::Create {
                name,
                inode: NewInode::Symlink { target },
                ..
            } => name.name.len() + target.len(),
            Operation::Create { name, .. }
            | Operation::Link { name, .. }
            | Operation::Unlink { name }
            | Operation::RemoveDirectory { name } => name.name.len(),
            Operation::Rename { from, to } => from.name.len() + to.name.len(),
            Operation::SetAttributes { .. } | Operation::Release { .. } => 0,
        };
        NUMBERS + variable
    }

    /// Decodes a change that [`wire::append`] encoded from the front of `input`, and advances past
    /// it. The data of a write is a slice of `input`, so a tree shares it with the log's entry.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are truncated or malformed.
    pub fn take(input: &mut Bytes) -> Result<Self, WireError> {
        let mut rest = &input[..];
        let change = match wire::take::<BorrowedChange<'_>>(&mut rest) {
            Ok(write) => write.share(input),
            Err(_) => wire::take(&mut rest)?,
        };
        let length = input.len() - rest.len();
        input.advance(length);
        Ok(change)
    }
}

impl BorrowedChange<'_> {
    fn share(self, input: &Bytes) -> Change {
        let BorrowedOperation::Write {
            inode,
            offset,
            bytes,
        } = self.operation;
        Change {
            time: self.time,
            new_inode: self.new_inode,
            operation: Operation::Write {
                inode,
                offset,
                bytes: input.slice_ref(bytes),
            },
        }
    }
}
