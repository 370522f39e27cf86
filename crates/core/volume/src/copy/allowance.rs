//! Keeps a copy within the memory and the disk space that its node has left for it.
//!
//! A copy starts to free memory long before it has used its allowance. Its allowance is whatever
//! the node's other copies leave unused, so the copies that hold the most memory are the first to
//! reach their thresholds.

use std::time::Duration;

use coracle_base::Instant;

use super::VolumeCopy;
use super::checkpoints::FAILURE_TIME;

/// How long a change waits for disk space before the copy reports that it is stalled. That report
/// moves pods, so a shortage that the next checkpoint will end must not cause it.
const SPACE_WAIT: Duration = Duration::from_secs(10);

/// What a copy may use of its node. With the default, only its [`Limits`](super::Limits) apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The limit on [`VolumeCopy::memory_bytes`]. One change or message may exceed it.
    pub memory_bytes: usize,
    /// Whether the disk has room only for the changes that were already accepted.
    ///
    /// The writer then accepts only deletions. If it accepted a write that got stuck in the log,
    /// the deletions that would free space could not overtake it.
    pub is_disk_short: bool,
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            memory_bytes: usize::MAX,
            is_disk_short: false,
        }
    }
}

impl VolumeCopy {
    /// Sets the allowance for the next changes and steps. A copy that is waiting for room, or that
    /// holds much memory, needs an [`Input::Tick`](super::Input::Tick) to act on it.
    pub fn allow(&mut self, allowance: Allowance) {
        if allowance.is_disk_short && !self.allowance.is_disk_short {
            self.checkpoints.request_collection();
        }
        self.allowance = allowance;
    }

    /// The bytes of the log and of the uncommitted changes that this copy holds in memory.
    pub fn memory_bytes(&self) -> usize {
        let log = self.member.log_bytes().max(self.checkpoints.backlog());
        let changes = log + self.writer.pending_bytes();
        // The buffers that are in use hold these same changes, so take the larger number instead of
        // the sum.
        changes.max(self.buffers.bytes()) + self.duplicated_bytes()
    }

    /// Whether this copy may use the node's reserve of disk space. It may if it is the writer or is
    /// freeing space. Any other copy would only fill the reserve with entries and snapshots from
    /// other nodes.
    pub fn may_use_reserve(&self) -> bool {
        self.writer.session_id().is_some() || self.reclaim.is_active()
    }

    fn duplicated_bytes(&self) -> usize {
        let duplicated = self.writer.duplicated_bytes();
        duplicated.min(self.checkpoints.backlog())
    }

    /// The memory that a checkpoint would free.
    fn applied_bytes(&self) -> usize {
        self.checkpoints.backlog() + self.duplicated_bytes()
    }

    /// Whether to take a checkpoint early.
    ///
    /// This is the first of three thresholds: a checkpoint starts at a third of the allowance, the
    /// writer waits at two thirds, and entries from the leader are dropped at the full allowance.
    pub(super) fn must_free_memory(&self) -> bool {
        self.applied_bytes() > self.allowance.memory_bytes / 3
    }

    pub(super) fn allows_changes(&self) -> bool {
        let held = self.applied_bytes() + self.writer.pending_bytes();
        held <= self.allowance.memory_bytes / 3 * 2 && !self.allowance.is_disk_short
    }

    pub(super) fn allows_entries(&self) -> bool {
        self.applied_bytes() + self.persisting_bytes() <= self.allowance.memory_bytes
    }

    /// Returns how many bytes of the entries before a new checkpoint to keep, so that a copy that
    /// lags can catch up without a snapshot.
    pub(super) fn tail_bytes_max(&self) -> usize {
        if self.placement.copies.len() == 1 || self.must_reclaim_tail() {
            0
        } else if self.member.is_leader() {
            self.allowance.memory_bytes / 4
        } else {
            // A follower keeps fewer entries, because it needs them only if it becomes the leader.
            self.allowance.memory_bytes / 16
        }
    }

    pub(super) fn drive_allowance(&mut self) {
        let Allowance {
            memory_bytes,
            is_disk_short,
        } = self.allowance;
        let later = self.checkpoints.backlog() + self.writer.pending_bytes();
        let tail_bytes = self.member.log_bytes().saturating_sub(later);
        if tail_bytes > memory_bytes / 2 {
            self.discard_tail();
        }
        self.buffers.shrink_to(memory_bytes / 8 * 7);
        if self.is_due(self.buffers.expires()) {
            self.buffers.clear();
        }
        if self.is_due(self.space_overdue()) {
            self.starved_until = Some(self.now.mono + FAILURE_TIME);
        } else if !is_disk_short || self.is_due(self.starved_until) {
            self.starved_until = None;
        }
    }

    pub(super) fn allowance_wakeup(&self) -> Option<Instant> {
        let overdue = self.future(self.space_overdue());
        let times = [overdue, self.starved_until, self.buffers.expires()];
        times.into_iter().flatten().min()
    }

    fn space_overdue(&self) -> Option<Instant> {
        if !self.allowance.is_disk_short {
            return None;
        }
        Some(self.awaits_room_since()? + SPACE_WAIT)
    }
}
