//! Detects a hung disk, whose writes neither fail nor complete. Heartbeats do not need the disk, so
//! a leader with such a disk would otherwise stay in charge without persisting anything.

use std::time::Duration;

use coracle_base::{Instant, Now, majority};
use raft::eraftpb::MessageType;

use super::{Member, MemberId, Output};

/// How long one write may take before the disk counts as hung. A healthy disk takes milliseconds,
/// and a slow one less than a second.
const DISK_WAIT: Duration = Duration::from_secs(3);

impl Member {
    /// Returns when the disk will count as hung unless a write completes first, or `None` if no
    /// write is pending.
    pub fn hangs_from(&self) -> Option<Instant> {
        self.awaited.map(|(_, since)| since + DISK_WAIT)
    }

    /// Whether a write has been pending for so long that it may never complete.
    pub fn disk_hangs(&self, now: Now) -> bool {
        self.hangs_from().is_some_and(|from| from <= now.mono)
    }

    /// Records when the oldest pending write became the oldest.
    pub(super) fn watch_disk(&mut self, now: Now) {
        let first = self.persisting.front().map(|(id, _)| *id);
        if self.awaited.map(|(id, _)| id) != first {
            self.awaited = first.map(|id| (id, now.mono));
        }
    }

    /// Lets heartbeat responses go out without waiting for entries to be persisted. Otherwise, one
    /// slow sync would depose the leader.
    ///
    /// This is safe once the term is durable, because a heartbeat response promises nothing else.
    /// If the disk hangs, the responses wait like any other message, so the member falls silent.
    pub(super) fn send_heartbeat_responses_early(&mut self, now: Now) {
        let term_is_unpersisted = self
            .persisting
            .front()
            .is_some_and(|(first, _)| Some(*first) <= self.term_batch);
        if term_is_unpersisted || self.installing.is_some() || self.disk_hangs(now) {
            return;
        }
        for output in &mut self.out {
            if let Output::Send { message, after, .. } = output
                && message.0.get_msg_type() == MessageType::MsgHeartbeatResponse
            {
                *after = None;
            }
        }
    }

    /// Transfers leadership if the leader's disk hangs and the other voters form a majority without
    /// it.
    pub(super) fn transfer_lead_if_disk_hangs(&mut self, now: Now) {
        if now.mono.saturating_since(self.next_tick) > self.config.election.1 {
            // The process was suspended, so the disk's confirmation may still be queued. Restart
            // the wait.
            self.awaited = self.awaited.map(|(id, _)| (id, now.mono));
        } else if self.is_leader() && self.disk_hangs(now) && self.others_form_quorum() {
            self.hand_over_lead();
        }
    }

    fn others_form_quorum(&self) -> bool {
        let peers = self.status().peers;
        let is_active =
            |voter: &&MemberId| peers.iter().any(|peer| peer.id == **voter && peer.active);
        let has_quorum =
            |voters: &[MemberId]| voters.iter().filter(is_active).count() >= majority(voters.len());
        let membership = self.membership();
        has_quorum(&membership.voters)
            && (membership.outgoing.is_empty() || has_quorum(&membership.outgoing))
    }
}
