//! Frees the disk space of deleted files. A deletion adds almost nothing to the log, so a volume that
//! never rests could otherwise wait for days for the checkpoint that frees their blocks.

use std::time::Duration;

use coracle_base::Instant;

use super::VolumeCopy;

/// The time from a deletion to the checkpoint that frees its space. Further deletions within this
/// time share that checkpoint.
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
    /// The round waits for a checkpoint that includes the entry at `index`.
    Running {
        index: u64,
        /// Whether no further round follows.
        ///
        /// Data that is written during a round lands after the space that the round frees, and
        /// keeps the file from shrinking. So the last round that frees something is followed by one
        /// more.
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
    /// Updates the peak usage. Call this before each entry is applied, so that a deletion shows as
    /// a drop from the peak.
    pub(super) fn note_usage(&mut self) {
        self.reclaim.peak = self.reclaim.peak.max(self.used_bytes());
    }

    /// Whether the log entries before a checkpoint must be discarded too, because they keep the
    /// pages of deleted files on disk. They stay while a snapshot is being sent, because its
    /// receiver needs them.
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

    /// Whether enough has been deleted to be worth a checkpoint. If the disk is short of space, any
    /// amount is.
    fn has_shrunk(&self) -> bool {
        let freed = self.reclaim.peak.saturating_sub(self.used_bytes());
        freed >= self.limits.reclaim_bytes || (freed > 0 && self.allowance.is_disk_short)
    }

    fn used_bytes(&self) -> u64 {
        self.state.tree.usage(u64::MAX).used
    }
}
