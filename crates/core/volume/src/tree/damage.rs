//! Says what damage to a copy means for its files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use coracle_base::{Collect as _, Timestamp};

use super::Tree;
use crate::{BLOCK_BYTES, Block, InodeId, OwnedName, Piece};

/// A file that has data in damaged blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    /// One of its paths, relative to the root. Bytes that are not UTF-8 are replaced.
    pub path: String,
    /// The offsets of that data, in order.
    pub ranges: Vec<Range<u64>>,
}

impl Tree {
    /// Returns the time of the latest change, by its writer's clock, or `None` for a new volume.
    pub fn last_change(&self) -> Option<Timestamp> {
        let times = self.inodes.values().map(|inode| inode.changed);
        times.max().filter(|_| self.version > 0)
    }

    /// Returns the files that have a name and read from one of these blocks.
    pub fn damaged_files(&self, damaged: &BTreeSet<Block>) -> Vec<DamagedFile> {
        let names: BTreeMap<InodeId, &OwnedName> = self
            .names
            .iter()
            .map(|(name, id)| (*id, name))
            .collect_map();
        let mut files = Vec::new();
        for (inode, ranges) in self.ranges_in(damaged) {
            let upward =
                std::iter::successors(names.get(&inode), |name| names.get(&name.directory));
            let mut parts: Vec<_> = upward
                .map(|name| String::from_utf8_lossy(&name.name))
                .collect();
            parts.reverse();
            if !parts.is_empty() {
                let path = parts.join("/");
                files.push(DamagedFile { path, ranges });
            }
        }
        files
    }

    /// Returns the parts of files that are stored in these blocks and have not been overwritten.
    fn ranges_in(&self, blocks: &BTreeSet<Block>) -> BTreeMap<InodeId, Vec<Range<u64>>> {
        let mut found: BTreeMap<InodeId, Vec<Range<u64>>> = BTreeMap::new();
        let stored = self.contents.stored.iter();
        for (position, _) in stored.filter(|(_, block)| blocks.contains(block)) {
            let mut pieces = Vec::new();
            self.contents
                .read_block(*position, 0..BLOCK_BYTES, &mut pieces);
            for piece in pieces {
                let Piece::Stored { offset, length, .. } = piece else {
                    continue;
                };
                let start = position.index * BLOCK_BYTES as u64 + offset as u64;
                let end = start + length as u64;
                let ranges = found.entry(position.inode).or_default();
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
        }
        found
    }
}
