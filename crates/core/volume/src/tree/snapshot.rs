//! The encoding of a checkpoint's tree. A snapshot may come from another node, so decoding checks
//! every invariant that applying a change relies on.

use std::collections::BTreeMap;

use coracle_base::wire::{self, WireError};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::contents::{Contents, Position, allocation};
use super::difference::{Difference, differences};
use super::{Body, FILE_BYTES_MAX, INODES_MAX, Inode, Tree, check_mode, check_name, check_target};
use crate::{BLOCK_BYTES, Block, InodeId, OwnedName};

/// The format version of a snapshot.
const FORMAT: u8 = 1;

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedTree {
    version: u64,
    next_inode: InodeId,
    inodes: BTreeMap<InodeId, Inode>,
    names: BTreeMap<OwnedName, InodeId>,
    blocks: BTreeMap<Position, Block>,
}

/// What turns the tree of one checkpoint into that of a later one.
#[derive(Serialize, Deserialize)]
pub(crate) struct Increment {
    version: u64,
    next_inode: InodeId,
    inodes: Vec<Difference<InodeId, Inode>>,
    names: Vec<Difference<OwnedName, InodeId>>,
    blocks: Vec<Difference<Position, Block>>,
}

impl Increment {
    /// Compares two trees that have no changed blocks.
    pub(crate) fn between(earlier: &Tree, later: &Tree) -> Self {
        Self {
            version: later.version,
            next_inode: later.next_inode,
            inodes: differences(&earlier.inodes, &later.inodes).collect(),
            names: differences(&earlier.names, &later.names).collect(),
            blocks: differences(&earlier.contents.stored, &later.contents.stored).collect(),
        }
    }

    /// Returns the size of the increment in the unit of [`Tree::records`]. The counters count as
    /// one record, so that a long run of empty increments also leads to a whole save.
    pub(crate) fn records(&self) -> usize {
        1 + self.inodes.len() + self.names.len() + self.blocks.len()
    }
}

/// Encodes a tree that has no changed blocks.
pub(super) fn encode(tree: &Tree) -> Vec<u8> {
    let snapshot = SavedTree {
        version: tree.version,
        next_inode: tree.next_inode,
        inodes: tree.inodes.clone().into_iter().collect(),
        names: tree.names.clone().into_iter().collect(),
        blocks: tree.contents.stored.clone().into_iter().collect(),
    };
    wire::encode(&(FORMAT, snapshot))
}

impl Tree {
    /// Decodes the result of [`Checkpoint::encode`](super::Checkpoint::encode).
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed, have another format version, or describe a tree that no
    /// sequence of changes can produce.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::decode::<SavedTree>(wire::strip_version(FORMAT, bytes)?)?.into_tree()
    }

    /// Returns the number of inodes, names and blocks, as a measure of a snapshot's size.
    pub(crate) fn records(&self) -> usize {
        self.inodes.len() + self.names.len() + self.contents.stored.len()
    }
}

impl SavedTree {
    /// Decodes a tree from the front of `bytes`, and advances past it.
    pub(crate) fn take(bytes: &mut &[u8]) -> Result<Self, WireError> {
        *bytes = wire::strip_version(FORMAT, bytes)?;
        wire::take(bytes)
    }

    pub(crate) fn apply(&mut self, increment: Increment) {
        self.version = increment.version;
        self.next_inode = increment.next_inode;
        Difference::apply_all(increment.inodes, &mut self.inodes);
        Difference::apply_all(increment.names, &mut self.names);
        Difference::apply_all(increment.blocks, &mut self.blocks);
    }

    /// Checks the invariants, and restores what the encoding leaves out.
    pub(crate) fn into_tree(mut self) -> Result<Tree, WireError> {
        if self.inodes.len().max(self.names.len()) as u64 > INODES_MAX {
            return Err("it has too many files".into());
        }
        self.check_inodes()?;
        self.count_links()?;
        self.count_blocks()?;
        let orphans: OrdSet<InodeId> = self
            .inodes
            .iter()
            .filter(|(_, inode)| inode.links == 0)
            .map(|(id, _)| *id)
            .collect();
        Ok(Tree {
            used: self.inodes.values().map(|inode| inode.allocated).sum(),
            inodes: self.inodes.into_iter().collect(),
            names: self.names.into_iter().collect(),
            contents: Contents {
                stored: self.blocks.into_iter().collect(),
                changed: OrdMap::new(),
            },
            orphans,
            next_inode: self.next_inode,
            version: self.version,
        })
    }

    fn check_inodes(&mut self) -> Result<(), WireError> {
        for (id, inode) in &mut self.inodes {
            let has_valid_body = match &inode.body {
                Body::File { length } => *length <= FILE_BYTES_MAX,
                Body::Directory { .. } | Body::Pipe | Body::Socket => true,
                Body::Symlink { target } => {
                    inode.allocated = allocation(target.len());
                    check_target(target).is_ok()
                }
            };
            let has_valid_mode = check_mode(inode.permissions.mode).is_ok();
            if !has_valid_body || !has_valid_mode || *id >= self.next_inode {
                return Err(format!("its inode {} is invalid", id.0).into());
            }
        }
        Ok(())
    }

    /// Counts links on a walk from the root, which must reach every name and each directory once.
    fn count_links(&mut self) -> Result<(), WireError> {
        match self.inodes.get_mut(&InodeId::ROOT) {
            Some(root) if root.parent() == Ok(InodeId::ROOT) => root.links = 2,
            _ => return Err("it has no root directory".into()),
        }
        let mut reached = 0;
        let mut directories = vec![InodeId::ROOT];
        while let Some(directory) = directories.pop() {
            let first = OwnedName {
                directory,
                name: bytes::Bytes::new(),
            };
            let entries = self.names.range(first..);
            let mut subdirectories = 0;
            for (name, id) in entries.take_while(|(name, _)| name.directory == directory) {
                check_name(&name.name).map_err(|_| "it has an invalid name")?;
                let inode = self.inodes.get_mut(id).ok_or("a name has no inode")?;
                reached += 1;
                inode.links += 1;
                if let Ok(parent) = inode.parent() {
                    if parent != directory || inode.links > 1 {
                        return Err("a directory has more than one parent".into());
                    }
                    inode.links += 1;
                    subdirectories += 1;
                    directories.push(*id);
                }
            }
            if let Some(inode) = self.inodes.get_mut(&directory) {
                inode.links += subdirectories;
            }
        }
        if reached < self.names.len() {
            return Err("a name cannot be reached from the root".into());
        }
        Ok(())
    }

    fn count_blocks(&mut self) -> Result<(), WireError> {
        for (position, block) in &self.blocks {
            let inode = self.inodes.get_mut(&position.inode);
            let inode = inode.ok_or("a block has no inode")?;
            let file_length = inode.file_length().map_err(|_| "a block has no file")?;
            let start = position.index.saturating_mul(BLOCK_BYTES as u64);
            let room = file_length.saturating_sub(start).min(BLOCK_BYTES as u64);
            if !(1..=room).contains(&u64::from(block.length)) {
                return Err("a block does not fit in its file".into());
            }
            inode.allocated += allocation(block.length as usize);
        }
        Ok(())
    }
}
