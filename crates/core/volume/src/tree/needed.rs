//! Finds the blocks that trees no longer refer to, in a time that depends on what has changed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;

use super::Tree;
use super::contents::Position;
use super::difference::differences;
use crate::Block;

/// The set of stored blocks that a list of trees refers to. It is empty until the first
/// [`update`](Self::update).
#[derive(Clone, Debug, Default)]
pub struct NeededBlocks {
    /// The blocks of the first tree by position. `counts` says at how many positions each occurs.
    first: OrdMap<Position, Block>,
    counts: BTreeMap<Block, u64>,
    /// The blocks that the other trees have where they differ from the first.
    others: BTreeSet<Block>,
}

impl NeededBlocks {
    pub fn contains(&self, block: Block) -> bool {
        self.counts.contains_key(&block) || self.others.contains(&block)
    }

    /// Replaces the trees, and returns the blocks that only the previous ones needed. This is fast
    /// if all of them have a recent ancestor in common.
    pub fn update(&mut self, trees: &[Tree]) -> BTreeSet<Block> {
        let mut stored = trees.iter().map(|tree| &tree.contents.stored);
        let first = stored.next().cloned().unwrap_or_default();
        let mut dropped = std::mem::take(&mut self.others);
        for difference in differences(&self.first, &first) {
            if let Some(block) = difference.value {
                *self.counts.entry(block).or_default() += 1;
            }
            if let Some(block) = self.first.get(&difference.key)
                && let Entry::Occupied(mut count) = self.counts.entry(*block)
            {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                    dropped.insert(*block);
                }
            }
        }
        let others = stored.flat_map(|other| differences(&first, other));
        self.others = others.filter_map(|difference| difference.value).collect();
        self.first = first;
        dropped.retain(|block| !self.contains(*block));
        dropped
    }
}
