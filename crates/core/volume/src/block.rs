//! Blocks: the immutable pieces of files that a checkpoint stores, named by their contents.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Piece;

/// The length in bytes of a full block. A checkpoint hashes a whole block for a change of one
/// byte, and a snapshot lists every block, so this balances the two costs.
pub const BLOCK_BYTES: usize = 64 << 10;
/// The length in bytes of a page, which is the unit in which a copy's disk stores blocks.
pub const PAGE_BYTES: usize = 4 << 10;

/// A BLAKE3 digest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        Self(blake3::hash(bytes).into())
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&blake3::Hash::from(self.0).to_hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The name of a stored block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Block {
    pub digest: Digest,
    /// From 1 to [`BLOCK_BYTES`].
    pub length: u32,
}

impl Block {
    /// Returns the name of the block with these contents. Compare it with the expected name before
    /// storing bytes that came from another copy.
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            digest: Digest::of(bytes),
            length: u32::try_from(bytes.len()).unwrap_or(u32::MAX),
        }
    }
}

/// Where a checkpoint finds the old blocks and puts the new ones.
pub trait BlockStore {
    type Error;

    /// Fills `buffer` from `offset` in a block. The range lies within the block.
    fn read(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), Self::Error>;

    /// Stores `bytes` under the name `block`. The store may already have that block. `sources` are
    /// the pieces from which the bytes were assembled, in order.
    fn write(&mut self, block: Block, bytes: Bytes, sources: &[Piece]) -> Result<(), Self::Error>;
}

/// A block that a store does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the block {} is missing", .0.digest)]
pub struct MissingBlock(pub Block);

/// Blocks in memory, for simulations and tests.
impl BlockStore for BTreeMap<Block, Bytes> {
    type Error = MissingBlock;

    fn read(&self, block: Block, offset: usize, buffer: &mut [u8]) -> Result<(), MissingBlock> {
        let bytes = self.get(&block).ok_or(MissingBlock(block))?;
        let part = bytes.get(offset..offset + buffer.len());
        buffer.copy_from_slice(part.ok_or(MissingBlock(block))?);
        Ok(())
    }

    fn write(&mut self, block: Block, bytes: Bytes, _: &[Piece]) -> Result<(), MissingBlock> {
        self.insert(block, bytes);
        Ok(())
    }
}
