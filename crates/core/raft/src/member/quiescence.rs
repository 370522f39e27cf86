//! Quiescence: an idle group stops its heartbeats and its timers, as CockroachDB's and TiKV's
//! groups do.
//!
//! Heartbeats only detect failures, so they are unnecessary if the driver reports every failure
//! itself ([`super::Config::quiesce`]). The leader marks its last heartbeat. After that, no ticks
//! pass, as if every further heartbeat had arrived in time. Safety does not depend on this, because
//! neither reads nor writes rely on time.

use std::time::Duration;

use coracle_base::{Instant, Now};
use raft::eraftpb::MessageType;

use super::election::QUORUM_WAIT;
use super::{Member, MemberId, Output, RoleState};
use crate::Message;

/// Tracks whether a member is quiescent, and when its links last changed.
#[derive(Debug)]
pub(super) struct Quiescence {
    /// The term, role and leader at the time the member became quiescent, or `None` while it is
    /// awake.
    standing: Option<RoleState>,
    links_changed: Instant,
}

impl Quiescence {
    /// An awake member whose links have just changed.
    pub(super) fn awake(now: Now) -> Self {
        Self {
            standing: None,
            links_changed: now.mono,
        }
    }
}

impl Member {
    /// Whether the member needs no timer until its next input.
    pub fn is_quiescent(&self) -> bool {
        self.quiescence.standing.is_some()
    }

    /// Returns how long the group needs to settle after a link change. This is the duration of two
    /// quorum checks, after which a leader has noticed every lost link.
    fn settling(&self) -> Duration {
        QUORUM_WAIT.max(self.config.election.0) * 2
    }

    /// Wakes the member. Its peers get the same input, so the leader does not need to notify them.
    pub(super) fn links_changed(&mut self, now: Now) {
        self.quiescence = Quiescence::awake(now);
    }

    /// Records a message that Raft has processed. The leader's latest message determines whether a
    /// follower is quiescent.
    pub(super) fn note_contact(&mut self, now: Now, from: MemberId, is_last_heartbeat: bool) {
        let raft = &self.node.raft;
        if raft.leader_id != from.0 || self.is_leader() {
            return;
        }
        // Shortly after a link change, a marked heartbeat may still date from before the change.
        let is_settled = now.mono >= self.quiescence.links_changed + self.settling();
        let quiesces = self.config.quiesce && is_last_heartbeat && is_settled;
        self.quiescence.standing = quiesces.then_some((raft.term, raft.state, raft.leader_id));
    }

    /// Finishes a step. The member wakes if it has work, and an idle leader marks its outgoing
    /// heartbeats as the last ones.
    pub(super) fn quiesce_or_wake(&mut self, now: Now) {
        match self.quiescence.standing {
            Some(before @ (term, raft::StateRole::Leader, _))
                if before != self.standing || !self.is_idle() || self.sent().next().is_some() =>
            {
                self.quiescence.standing = None;
                self.wake_followers(term);
            }
            Some(before) if before != self.standing => self.quiescence.standing = None,
            None if self.config.quiesce && self.is_leader() => self.quiesce(now),
            _ => {}
        }
    }

    fn quiesce(&mut self, now: Now) {
        // The leader waits twice as long as its followers. They have therefore settled by the time
        // that its last heartbeat arrives, and accept it as the last one.
        let is_settled = now.mono >= self.quiescence.links_changed + self.settling() * 2;
        let is_heartbeat =
            |(_, message): (_, &Message)| message.0.get_msg_type() == MessageType::MsgHeartbeat;
        // The mark travels on a regular heartbeat, so the leader can only become quiescent in a
        // step that sends heartbeats and nothing else.
        if !is_settled
            || self.sent().next().is_none()
            || !self.sent().all(is_heartbeat)
            || !self.is_idle()
        {
            return;
        }
        for output in &mut self.out {
            if let Output::Send { message, .. } = output {
                message.mark_as_last_heartbeat();
            }
        }
        self.quiescence.standing = Some(self.standing);
    }

    /// Whether the leader has nothing to replicate or confirm. Unresponsive peers do not count,
    /// because they stay that way until the links change.
    ///
    /// A peer must have reported the last commit, not only the last entry. If a slow peer's
    /// acknowledgment arrives after the last heartbeat, nothing else would tell it of that commit.
    fn is_idle(&self) -> bool {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        raft.raft_log.applied == last
            && self.persisting.is_empty()
            && self.thrift.next_wakeup().is_none()
            && raft.lead_transferee.is_none()
            && raft.pending_read_count() == 0
            && raft
                .prs()
                .iter()
                .all(|(_, peer)| peer.committed_index == last || !peer.recent_active)
    }

    /// Sends a heartbeat to each peer that gets no other message. Otherwise, a quiescent peer would
    /// never notice that the leader has stepped down.
    fn wake_followers(&mut self, term: u64) {
        let from = self.config.id;
        for to in self.membership().members() {
            if to != from && self.sent().all(|(receiver, _)| receiver != to) {
                self.out.push(Output::Send {
                    to,
                    message: Message::heartbeat(from, to, term),
                    after: None,
                });
            }
        }
    }

    fn sent(&self) -> impl Iterator<Item = (MemberId, &Message)> {
        self.out.iter().filter_map(|output| match output {
            Output::Send { to, message, .. } => Some((*to, message)),
            _ => None,
        })
    }
}
