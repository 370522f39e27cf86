//! Replicated volumes: a file system whose changes are the entries of a Raft log.

mod block;
mod change;
pub mod copy;
mod file_system;
mod memory;
mod mount;
mod object;
pub mod placement;
mod tree;

pub use block::{BLOCK_BYTES, Block, BlockStore, Digest, MissingBlock, PAGE_BYTES};
pub use change::{Change, Operation, OwnedName, WRITE_BYTES_MAX};
pub use file_system::{
    Attributes, DirectoryEntry, FileError, FileKind, FileSystem, InodeId, Name, NewInode,
    OpenError, Permissions, SetAttributes, Usage, Volumes,
};
pub use memory::{Memory, MemoryVolume};
pub use mount::{Backend, Mount};
pub use object::{
    ReplicatedVolume, await_import, placement_annotations, release_node_name, report_annotations,
    reset_if_unwritten,
};
pub use tree::{
    Checkpoint, DamagedFile, Difference, FILE_BYTES_MAX, INODES_MAX, NeededBlocks, Piece, Tree,
};
