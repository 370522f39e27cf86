//! Frees the disk space of deleted files. A deletion adds almost nothing to the log, so a volume that
//! never rests could otherwise wait for days for the checkpoint that frees their blocks.

use std::time::Duration;

use coracle_base::Instant;

use super::VolumeCopy;

/// The time from a deletion to its checkpoint, which the deletions that follow it share.
const RECLAIM_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Reclaim {
    /// The volume's highest usage since the last round began.
    peak: u64,
    round: Option<Round>,
}

#[derive(Clone, Copy, Debug)]
enum Round {
    Due(Instant),
    /// Waits for a checkpoint that includes the entry at `index`.
    Running {
        index: u64,
        /// What is written during a round lies behind the space that it frees, and keeps the file
        /// from shrinking. So one more round follows the last that had something to free.
        is_last: bool,
    },
}

impl Reclaim {
    pub(super) fn is_active(&self) -> bool {
        self.round.is_some()
    }

    pub(super) fn needs_checkpoint(&self) -> bool {
        matches!(self.round, Some(Round::Running { .. }))
    }

    pub(super) fn wakeup(&self) -> Option<Instant> {
        match self.round? {
            Round::Due(time) => Some(time),
            Round::Running { .. } => None,
        }
    }
}

impl VolumeCopy {
    /// Call this before each entry is applied.
    pub(super) fn note_usage(&mut self) {
        self.reclaim.peak = self.reclaim.peak.max(self.used_bytes());
    }

    /// The entries before a checkpoint keep their pages on disk. But a copy that receives a
    /// snapshot needs them.
    pub(super) fn must_reclaim_tail(&self) -> bool {
        self.reclaim.needs_checkpoint() && !self.transfers.is_sending()
    }

    pub(super) fn drive_reclaim(&mut self) {
        let next = Round::Due(self.now.mono + RECLAIM_DELAY);
        if self.is_due(self.reclaim.wakeup()) {
            self.reclaim.round = Some(Round::Running {
                index: self.applied.index,
                is_last: !self.has_shrunk(),
            });
            self.reclaim.peak = 0;
        }
        if let Some(Round::Running { index, is_last }) = self.reclaim.round
            && index <= self.checkpoints.stable().mark.index
        {
            if self.must_reclaim_tail() {
                self.discard_tail();
            }
            self.checkpoints.request_collection();
            self.reclaim.round = (!is_last).then_some(next);
        }
        if self.has_shrunk() {
            self.reclaim.round.get_or_insert(next);
        }
    }

    fn has_shrunk(&self) -> bool {
        let freed = self.reclaim.peak.saturating_sub(self.used_bytes());
        freed >= self.limits.reclaim_bytes || (freed > 0 && self.allowance.is_disk_short)
    }

    fn used_bytes(&self) -> u64 {
        self.state.tree.usage(u64::MAX).used
    }
}
