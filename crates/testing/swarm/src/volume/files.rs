//! A model of a volume's contents that shares no code with the volume.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_base::Rng;
use coracle_volume::{
    Block, BlockStore as _, InodeId, Name, NewInode, Operation, OwnedName, Permissions, Piece,
    SetAttributes, Tree,
};

/// The contents of the root directory's files, whose names are single letters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Files(BTreeMap<u8, Bytes>);

/// An operation, and the files after it.
#[derive(Debug)]
pub(crate) struct Edit {
    pub(crate) operation: Operation,
    pub(crate) after: Files,
}

impl Files {
    /// Reads all files of a tree. Returns `None` if a block is missing.
    pub(crate) fn of(tree: &Tree, blocks: &BTreeMap<Block, Bytes>) -> Option<Self> {
        let mut files = BTreeMap::new();
        for entry in tree.list(InodeId::ROOT).ok()? {
            let mut bytes = vec![0; tree.attributes(entry.inode).ok()?.length as usize];
            let pieces = tree.read(entry.inode, 0, bytes.len()).ok()?;
            let read = |block, offset, buffer: &mut [u8]| blocks.read(block, offset, buffer);
            Piece::assemble(&pieces, &mut bytes, read).ok()?;
            files.insert(entry.name[0], bytes.into());
        }
        Some(Self(files))
    }

    /// Draws an operation on one of `count` names. `tree` only supplies the inode numbers.
    pub(crate) fn edit(&self, tree: &Tree, count: u64, rng: &mut Rng) -> Edit {
        let letter = b'A' + rng.below(count) as u8;
        let other = b'A' + rng.below(count) as u8;
        let mut after = self.clone();
        let found = tree.lookup(Name {
            directory: InodeId::ROOT,
            name: &[letter],
        });
        let Some((attributes, old)) = found.ok().zip(self.0.get(&letter)) else {
            after.0.insert(letter, Bytes::new());
            let operation = Operation::Create {
                name: name(letter),
                inode: NewInode::File,
                permissions: Permissions {
                    mode: 0o644,
                    uid: 0,
                    gid: 0,
                },
            };
            return Edit { operation, after };
        };
        let inode = attributes.inode;
        let mut contents = old.to_vec();
        let operation = match rng.below(40) {
            0 => {
                after.0.remove(&letter);
                Operation::Unlink { name: name(letter) }
            }
            1 if other != letter => {
                after.0.remove(&letter);
                after.0.insert(other, old.clone());
                Operation::Rename {
                    from: name(letter),
                    to: name(other),
                }
            }
            2 | 3 => {
                let length = rng.below(200);
                contents.resize(length as usize, 0);
                after.0.insert(letter, contents.into());
                let changes = SetAttributes {
                    length: Some(length),
                    ..SetAttributes::default()
                };
                Operation::SetAttributes { inode, changes }
            }
            _ => {
                let offset = rng.below(150) as usize;
                let bytes = rng
                    .next_u64()
                    .to_le_bytes()
                    .repeat(1 + rng.below(12) as usize);
                let end = offset + bytes.len();
                contents.resize(contents.len().max(end), 0);
                contents[offset..end].copy_from_slice(&bytes);
                after.0.insert(letter, contents.into());
                Operation::Write {
                    inode,
                    offset: offset as u64,
                    bytes: bytes.into(),
                }
            }
        };
        Edit { operation, after }
    }
}

fn name(letter: u8) -> OwnedName {
    OwnedName {
        directory: InodeId::ROOT,
        name: vec![letter].into(),
    }
}
