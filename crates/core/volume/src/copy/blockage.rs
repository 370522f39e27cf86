//! Notices that the writer cannot commit, whatever the cause.
//!
//! This can happen while every copy looks healthy and has a leader, for example if a link loses
//! only large messages.

use std::ops::Range;

use coracle_base::Instant;

use super::VolumeCopy;

/// What the writer has waited for since its last progress.
#[derive(Debug, Default)]
pub(super) struct Blockage {
    /// Since when changes have been waiting to commit. This detects a blockage even if the program
    /// never syncs, and so has no request that could time out.
    pending_since: Option<Instant>,
    /// The period from the start of the first request that timed out to the end of the last.
    timeouts: Option<Range<Instant>>,
}

impl Blockage {
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn timed_out(&mut self, request: Range<Instant>) {
        let end = request.end;
        self.timeouts.get_or_insert(request).end = end;
    }

    /// Forgets the timeouts, because a majority has confirmed a read. `pending_since` stays,
    /// because a successful read does not show that changes can commit too.
    pub(super) fn confirmed(&mut self) {
        self.timeouts = None;
    }
}

impl VolumeCopy {
    pub(super) fn watch_blockage(&mut self) {
        if !self.is_writer(self.placement.epoch) {
            return self.blockage.clear();
        }
        let since = self.blockage.pending_since.unwrap_or(self.now.mono);
        self.blockage.pending_since = (self.writer.pending_bytes() > 0).then_some(since);
        if self.is_due(self.timeouts_expire()) {
            self.blockage.timeouts = None;
        }
    }

    pub(super) fn is_blocked(&self) -> bool {
        let timeouts = self.blockage.timeouts.as_ref();
        self.is_due(self.changes_overdue())
            || timeouts.is_some_and(|span| span.start + self.limits.blocking_time <= span.end)
    }

    pub(super) fn blockage_wakeup(&self) -> Option<Instant> {
        let overdue = self.future(self.changes_overdue());
        overdue.into_iter().chain(self.timeouts_expire()).min()
    }

    fn changes_overdue(&self) -> Option<Instant> {
        Some(self.blockage.pending_since? + self.limits.blocking_time)
    }

    /// Returns when past timeouts stop counting as a blockage. They must expire, because if no
    /// further request is made, no success would ever clear them.
    fn timeouts_expire(&self) -> Option<Instant> {
        Some(self.blockage.timeouts.as_ref()?.end + self.limits.blocking_time * 2)
    }
}
