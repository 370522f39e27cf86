//! The allocator for a copy's file of pages. A slot holds one page, which may have several users.
//! The lowest slots are used first, so that the end of the file can be cut off.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The number of slots in a file, which makes 16 TiB.
pub(super) const SLOTS_MAX: u32 = 4_294_967_295;

#[derive(Debug, Default)]
pub(super) struct Space {
    /// The slots below `end` that have no user.
    free: BTreeSet<u32>,
    /// The number of further users, for the few slots that have more than one.
    shared: BTreeMap<u32, u64>,
    end: u32,
}

impl Space {
    /// Returns the space in which each slot has as many users as it has occurrences in `slots`.
    pub(super) fn with_users(mut slots: Vec<u32>) -> Self {
        slots.sort_unstable();
        let mut space = Self::default();
        for slot in slots {
            if slot < space.end {
                space.share(slot);
            } else {
                space.free.extend(space.end..slot);
                space.end = slot + 1;
            }
        }
        space
    }

    /// Returns the slot after the last one that is in use.
    pub(super) fn end(&self) -> u32 {
        self.end
    }

    pub(super) fn free_slots(&self) -> u32 {
        self.free.len() as u32
    }

    /// Returns the slot that will be allocated next.
    pub(super) fn first_free(&self) -> u32 {
        self.free.first().copied().unwrap_or(self.end)
    }

    /// Returns ascending slots with one user each, or `None` if there are not enough.
    pub(super) fn allocate(&mut self, count: usize) -> Option<Vec<u32>> {
        let available = self.free.iter().copied().chain(self.end..SLOTS_MAX);
        let slots: Vec<u32> = available.take(count).collect();
        if slots.len() < count {
            return None;
        }
        for slot in &slots {
            self.free.remove(slot);
            self.end = self.end.max(slot + 1);
        }
        Some(slots)
    }

    /// Adds a user to a slot that has one.
    pub(super) fn share(&mut self, slot: u32) {
        *self.shared.entry(slot).or_default() += 1;
    }

    /// Removes one user of a slot.
    pub(super) fn release(&mut self, slot: u32) {
        match self.shared.entry(slot) {
            Entry::Occupied(mut others) if *others.get() > 1 => *others.get_mut() -= 1,
            Entry::Occupied(other) => {
                other.remove();
            }
            Entry::Vacant(_) => {
                self.free.insert(slot);
                while self.free.last().is_some_and(|last| last + 1 == self.end) {
                    self.free.pop_last();
                    self.end -= 1;
                }
            }
        }
    }
}
