//! The contents of all files: stored blocks, and the patches that were written over them since.
//!
//! A block of a file ends at the last byte that was written to it. Whatever lies between that byte
//! and the next block is a hole.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::{BLOCK_BYTES, Block, InodeId, PAGE_BYTES};

/// A part of a file, and where to find it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    Memory(Bytes),
    /// A range of a stored block.
    Stored {
        block: Block,
        offset: usize,
        length: usize,
    },
    /// This many zeros.
    Zeros(usize),
}

/// The place of a block in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) inode: InodeId,
    pub(super) index: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    pub(super) stored: OrdMap<Position, Block>,
    pub(super) changed: OrdMap<Position, Changed>,
}

/// How a block differs from the stored one, if there is one.
#[derive(Clone, Debug)]
pub(super) struct Changed {
    pub(super) length: usize,
    /// The patches describe every change to the block after this version of the tree.
    since: u64,
    /// Disjoint patches by their offset in the block.
    patches: OrdMap<usize, Patch>,
}

#[derive(Clone, Debug)]
struct Patch {
    /// Bytes that were written, or zeros where the block was truncated. Without the zeros, a file
    /// that is extended again would show what a stored block has there.
    piece: Piece,
    /// The version of the tree that first had the patch.
    version: u64,
}

/// The part of a range of a file that lies in one block.
struct Span {
    position: Position,
    /// Offsets in the block.
    range: Range<usize>,
}

impl Piece {
    /// Returns the length in bytes.
    pub fn length(&self) -> usize {
        match self {
            Self::Memory(bytes) => bytes.len(),
            Self::Stored { length, .. } | Self::Zeros(length) => *length,
        }
    }

    /// Copies consecutive pieces to the start of `buffer`, and returns their total length. `read`
    /// fills a buffer from an offset in a stored block.
    pub fn assemble<E>(
        pieces: &[Self],
        buffer: &mut [u8],
        mut read: impl FnMut(Block, usize, &mut [u8]) -> Result<(), E>,
    ) -> Result<usize, E> {
        let mut filled = 0;
        for piece in pieces {
            let part = &mut buffer[filled..filled + piece.length()];
            match piece {
                Self::Memory(bytes) => part.copy_from_slice(bytes),
                Self::Stored { block, offset, .. } => read(*block, *offset, part)?,
                Self::Zeros(_) => part.fill(0),
            }
            filled += part.len();
        }
        Ok(filled)
    }

    fn slice(&self, range: Range<usize>) -> Self {
        match self {
            Self::Memory(bytes) => Self::Memory(bytes.slice(range)),
            Self::Stored { block, offset, .. } => Self::Stored {
                block: *block,
                offset: offset + range.start,
                length: range.len(),
            },
            Self::Zeros(_) => Self::Zeros(range.len()),
        }
    }
}

impl Contents {
    pub(super) fn read(&self, inode: InodeId, range: Range<u64>) -> Vec<Piece> {
        let mut pieces = Vec::new();
        for span in spans(inode, range) {
            self.read_block(span.position, span.range, &mut pieces);
        }
        pieces
    }

    /// Appends the pieces of a range of one block.
    pub(super) fn read_block(
        &self,
        position: Position,
        range: Range<usize>,
        pieces: &mut Vec<Piece>,
    ) {
        let stored = self.stored.get(&position).copied();
        let mut next = range.start;
        if let Some(changed) = self.changed.get(&position) {
            for (&offset, patch) in changed.overlapping(range.clone()) {
                let start = offset.max(range.start);
                let end = (offset + patch.piece.length()).min(range.end);
                read_stored(stored, next..start, pieces);
                pieces.push(patch.piece.slice(start - offset..end - offset));
                next = end;
            }
        }
        read_stored(stored, next..range.end, pieces);
    }

    /// Returns the first range at or after `offset` that holds data. It ends within one block.
    pub(super) fn next_data(&self, inode: InodeId, offset: u64) -> Option<Range<u64>> {
        let mut index = offset / BLOCK_BYTES as u64;
        loop {
            let rest = positions_from(inode, index);
            let stored = self.stored.range(rest.clone()).next().map(|(at, _)| *at);
            let changed = self.changed.range(rest).next().map(|(at, _)| *at);
            let position = stored.into_iter().chain(changed).min()?;
            let start = position.index * BLOCK_BYTES as u64;
            let end = start + self.length(position) as u64;
            if offset < end {
                return Some(start.max(offset)..end);
            }
            index = position.index + 1;
        }
    }

    /// Returns by how many bytes a write would raise the usage.
    pub(super) fn growth(&self, inode: InodeId, offset: u64, length: usize) -> u64 {
        spans(inode, offset..offset + length as u64)
            .map(|span| {
                allocation(span.range.end).saturating_sub(allocation(self.length(span.position)))
            })
            .sum()
    }

    /// Writes as part of the change that leads to `version`.
    pub(super) fn write(&mut self, inode: InodeId, offset: u64, bytes: &Bytes, version: u64) {
        let mut rest = bytes.clone();
        for Span { position, range } in spans(inode, offset..offset + bytes.len() as u64) {
            let piece = Piece::Memory(rest.split_to(range.len()));
            let changed = self.change(position, version);
            changed.length = changed.length.max(range.end);
            changed.insert(range.start, Patch { piece, version });
            if range.len() == changed.length {
                // Nothing of the stored block is visible, so no copy needs to keep or fetch it.
                self.stored.remove(&position);
            }
        }
    }

    /// Discards a file's contents after `length`, and returns by how much that lowers the usage.
    pub(super) fn truncate(&mut self, inode: InodeId, length: u64, version: u64) -> u64 {
        let discarded = positions_from(inode, length.div_ceil(BLOCK_BYTES as u64));
        let stored = self.stored.range(discarded.clone()).map(|(at, _)| *at);
        let changed = self.changed.range(discarded).map(|(at, _)| *at);
        let positions: Vec<Position> = stored.chain(changed).collect();
        let mut freed = 0;
        for position in positions {
            freed += allocation(self.length(position));
            self.stored.remove(&position);
            self.changed.remove(&position);
        }

        let last = Position {
            inode,
            index: length / BLOCK_BYTES as u64,
        };
        let kept = (length % BLOCK_BYTES as u64) as usize;
        let before = self.length(last);
        if kept < before {
            let piece = Piece::Zeros(before - kept);
            let changed = self.change(last, version);
            changed.length = kept;
            changed.insert(kept, Patch { piece, version });
            freed += allocation(before) - allocation(kept);
        }
        freed
    }

    /// Replaces the patches up to `version` with `block`, which holds the contents that this
    /// position had at that version.
    pub(super) fn rebase(&mut self, position: Position, block: Block, version: u64) {
        let Some(changed) = self.changed.get_mut(&position) else {
            return;
        };
        // The checkpoint's block is of no use if this block was discarded and written again after
        // `version`, or is already based on a later checkpoint.
        if changed.since >= version {
            return;
        }
        changed.since = version;
        changed.patches = changed
            .patches
            .iter()
            .filter(|(_, patch)| patch.version > version)
            .map(|(offset, patch)| (*offset, patch.clone()))
            .collect();
        if changed.patches.is_empty() {
            self.changed.remove(&position);
        }
        self.stored.insert(position, block);
    }

    fn length(&self, position: Position) -> usize {
        match self.changed.get(&position) {
            Some(changed) => changed.length,
            None => self
                .stored
                .get(&position)
                .map_or(0, |block| block.length as usize),
        }
    }

    fn change(&mut self, position: Position, version: u64) -> &mut Changed {
        let length = self.length(position);
        self.changed.entry(position).or_insert_with(|| Changed {
            length,
            since: version - 1,
            patches: OrdMap::new(),
        })
    }
}

impl Changed {
    /// Returns the patches that overlap a range, in order.
    fn overlapping(&self, range: Range<usize>) -> impl Iterator<Item = (&usize, &Patch)> {
        let first = match self.patches.get_prev(&range.start) {
            Some((&offset, patch)) if offset + patch.piece.length() > range.start => offset,
            _ => range.start,
        };
        self.patches.range(first..range.end)
    }

    /// Adds a patch, and keeps only the uncovered parts of older ones.
    fn insert(&mut self, start: usize, patch: Patch) {
        let end = start + patch.piece.length();
        let covered: Vec<usize> = self.overlapping(start..end).map(|(at, _)| *at).collect();
        for offset in covered {
            let Some(old) = self.patches.remove(&offset) else {
                continue;
            };
            let length = old.piece.length();
            if offset < start {
                self.patches.insert(offset, old.slice(0..start - offset));
            }
            if offset + length > end {
                self.patches.insert(end, old.slice(end - offset..length));
            }
        }
        self.patches.insert(start, patch);
    }
}

impl Patch {
    fn slice(&self, range: Range<usize>) -> Self {
        Self {
            piece: self.piece.slice(range),
            version: self.version,
        }
    }
}

/// Returns the usage of a block or a symbolic link of this length.
pub(super) fn allocation(length: usize) -> u64 {
    length.next_multiple_of(PAGE_BYTES) as u64
}

/// Appends the pieces of a range that no patch covers.
fn read_stored(stored: Option<Block>, range: Range<usize>, pieces: &mut Vec<Piece>) {
    let mut next = range.start;
    if let Some(block) = stored {
        let end = range.end.min(block.length as usize);
        if next < end {
            pieces.push(Piece::Stored {
                block,
                offset: next,
                length: end - next,
            });
            next = end;
        }
    }
    if next < range.end {
        pieces.push(Piece::Zeros(range.end - next));
    }
}

/// Splits a range of a file at the boundaries of its blocks.
fn spans(inode: InodeId, mut rest: Range<u64>) -> impl Iterator<Item = Span> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let index = rest.start / BLOCK_BYTES as u64;
        let start = (rest.start % BLOCK_BYTES as u64) as usize;
        let length = (rest.end - rest.start).min((BLOCK_BYTES - start) as u64);
        rest.start += length;
        Some(Span {
            position: Position { inode, index },
            range: start..start + length as usize,
        })
    })
}

fn positions_from(inode: InodeId, index: u64) -> RangeInclusive<Position> {
    let last = Position {
        inode,
        index: u64::MAX,
    };
    Position { inode, index }..=last
}
