//! Finds damaged blocks, and replaces them from the other copies.
//!
//! Copies take their checkpoints at different times, so it is possible that no other copy has a
//! block with the same digest. The damaged copy then fetches a later checkpoint from another copy
//! instead.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use coracle_base::{Instant, Now, Rng};

use super::message::Body;
use super::task::Work;
use super::transfer::REQUEST_BLOCKS_MAX;
use super::{Limits, VolumeCopy};
use crate::{Block, Tree};

/// A scrub pauses while this many damaged blocks wait for repair.
const DAMAGED_BLOCKS_MAX: usize = 4096;
/// The range of the time between two requests. It doubles while nothing is repaired.
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_mins(1);
/// Once the time between requests has grown beyond this, the copy assumes that no other copy has
/// the blocks, and also asks for a whole checkpoint.
const DELAY_OF_FAILURE: Duration = Duration::from_secs(1);
/// A scrub reads this many blocks and then pauses, so that it leaves the disk to the volume.
const SCRUB_BLOCKS: usize = 32;
const SCRUB_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Repair {
    damaged: BTreeSet<Block>,
    /// How many damaged blocks have been replaced.
    pub(super) repaired: u64,
    /// The last block that was requested. The next request continues after it and wraps around, so
    /// that blocks which no copy has cannot crowd out the others.
    cursor: Option<Block>,
    request_at: Instant,
    delay: Duration,
    /// The blocks that the current scrub has yet to read.
    unverified: Vec<Block>,
    /// When the scrub continues, or `None` while it reads.
    scrub_at: Option<Instant>,
}

impl Repair {
    pub(super) fn new(now: Now, limits: &Limits, rng: &mut Rng) -> Self {
        // The first scrub comes early, because a laptop rarely runs for a whole interval. Its time
        // is random, so that a node's volumes do not all scrub at once.
        let first = limits.scrub_interval / 240 * (10 + rng.below(30) as u32);
        Self {
            damaged: BTreeSet::new(),
            repaired: 0,
            cursor: None,
            request_at: Instant::ZERO,
            delay: DELAY_MIN,
            unverified: Vec::new(),
            scrub_at: Some(now.mono + first),
        }
    }

    pub(super) fn damaged(&self) -> &BTreeSet<Block> {
        &self.damaged
    }

    /// Whether a damaged block has been requested several times in vain.
    pub(super) fn is_failing(&self) -> bool {
        !self.damaged.is_empty() && self.delay > DELAY_OF_FAILURE
    }
}

impl VolumeCopy {
    /// Repairs a block that a reader waits for, whichever tree it belongs to.
    pub(super) fn repair_now(&mut self, block: Block) {
        self.found_damage([block]);
        self.repair.request_at = self.repair.request_at.min(self.now.mono + DELAY_MIN);
    }

    pub(super) fn found_damage(&mut self, blocks: impl IntoIterator<Item = Block>) {
        if self.repair.damaged.is_empty() {
            self.repair.request_at = Instant::ZERO;
            self.repair.delay = DELAY_MIN;
        }
        self.repair.damaged.extend(blocks);
    }

    pub(super) fn repaired(&mut self, block: Block) {
        if self.repair.damaged.remove(&block) {
            self.repair.repaired += 1;
            self.repair.delay = DELAY_MIN;
            self.repair.request_at = self.repair.request_at.min(self.now.mono + DELAY_MIN);
            self.checkpoints.retry_now();
        }
    }

    /// Forgets the damaged blocks that a new checkpoint has made needless.
    pub(super) fn forget_replaced_damage(&mut self, previous: &Tree) {
        if self.repair.damaged.is_empty() {
            return;
        }
        let needed = self.checkpoints.stable().state.tree.blocks();
        for block in previous.blocks().difference(&needed) {
            self.repaired(*block);
        }
    }

    fn request_at(&self) -> Option<Instant> {
        (!self.repair.damaged.is_empty()).then_some(self.repair.request_at)
    }

    fn scrub_at(&self) -> Option<Instant> {
        let has_room = self.repair.damaged.len() < DAMAGED_BLOCKS_MAX;
        self.repair.scrub_at.filter(|_| has_room)
    }

    pub(super) fn repair_wakeup(&self) -> Option<Instant> {
        self.request_at().into_iter().chain(self.scrub_at()).min()
    }

    pub(super) fn drive_repair(&mut self) {
        if self.is_due(self.request_at()) {
            self.request_repairs();
        }
        if self.is_due(self.scrub_at()) {
            self.scrub();
        }
    }

    fn request_repairs(&mut self) {
        let needed = self.checkpoints.stable().state.tree.blocks();
        let mut damaged = std::mem::take(&mut self.repair.damaged);
        damaged.retain(|block| needed.contains(block) || self.is_repair_awaited(*block));
        let start = self.repair.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let around = damaged.range((start, Bound::Unbounded)).chain(&damaged);
        let count = damaged.len().min(REQUEST_BLOCKS_MAX);
        let blocks: Vec<Block> = around.take(count).copied().collect();
        let is_checkpoint_damaged = !damaged.is_disjoint(&needed);
        self.repair.damaged = damaged;
        self.repair.cursor = blocks.last().copied();
        if blocks.is_empty() {
            return;
        }
        self.broadcast(&Body::WantBlocks(blocks));
        if self.repair.is_failing() && is_checkpoint_damaged && !self.transfers.is_receiving() {
            let after = self.checkpoints.stable().mark.index;
            self.broadcast(&Body::WantSnapshot { after });
        }
        self.repair.request_at = self.now.mono + self.repair.delay;
        self.repair.delay = DELAY_MAX.min(self.repair.delay * 2);
    }

    fn scrub(&mut self) {
        let unverified = &mut self.repair.unverified;
        if unverified.is_empty() {
            unverified.extend(self.checkpoints.stable().state.tree.blocks());
            // A crash may have left blocks that nothing refers to.
            self.checkpoints.request_collection();
        }
        let blocks = unverified.split_off(unverified.len().saturating_sub(SCRUB_BLOCKS));
        self.repair.scrub_at = None;
        self.start(Work::Verify(blocks));
    }

    /// Records the blocks that failed a step of the scrub. A block that was freed since the scrub
    /// began fails too, but `request_repairs` drops it because no tree needs it.
    pub(super) fn verified(&mut self, damaged: Vec<Block>) {
        self.found_damage(damaged);
        let pause = if self.repair.unverified.is_empty() {
            self.repair.unverified = Vec::new();
            self.limits.scrub_interval
        } else {
            SCRUB_PAUSE
        };
        self.repair.scrub_at = Some(self.now.mono + pause);
    }
}
