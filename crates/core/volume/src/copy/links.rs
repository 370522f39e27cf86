//! Notices failures in a group whose heartbeats have stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::Instant;
use coracle_raft::{self as raft, MemberKind};

use super::VolumeCopy;
use super::message::Body;
use crate::placement::CopyId;

/// How long a link must be down before the copy reports it. This gives a daemon time to restart.
pub const UNREACHABLE_TIME: Duration = Duration::from_secs(3);
/// How long a copy must be without a leader before it reports that. This is long enough for many
/// elections.
const LEADERLESS_TIME: Duration = Duration::from_secs(10);
/// How often a copy without a leader wakes the others.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a learner waits for a heartbeat before it wakes the others. A link that has failed is
/// reported sooner.
const LEARNER_SILENCE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Links {
    /// The unreachable nodes, and since when.
    down: BTreeMap<String, Instant>,
    wake_at: Instant,
    leaderless_since: Option<Instant>,
    /// Since when this copy, as a learner, has been waiting for a heartbeat.
    silent_since: Option<Instant>,
}

impl Links {
    pub(super) fn end_silence(&mut self) {
        self.silent_since = None;
    }
}

impl VolumeCopy {
    pub(super) fn link_changed(&mut self, node: String, reachable: bool) {
        if let Some(copy) = self.placement.copy_on(&node) {
            if !reachable {
                self.raft(raft::Input::Unreachable(copy.id.into()));
            }
            // Wake every copy. One whose own links are fine sees no change, but an election may
            // need its vote.
            self.raft(raft::Input::LinksChanged);
            self.broadcast(&Body::Wake);
        }
        if reachable {
            self.links.down.remove(&node);
        } else {
            self.links.down.entry(node).or_insert(self.now.mono);
        }
    }

    pub(super) fn wake_if_quiescent(&mut self) {
        if self.member.is_quiescent() {
            self.raft(raft::Input::LinksChanged);
        }
    }

    /// Wakes the other copies at intervals while this one has no leader. Quiescent copies trust
    /// their leader, and would otherwise ignore this copy's candidacy forever.
    pub(super) fn drive_links(&mut self) {
        let since = self.links.leaderless_since.unwrap_or(self.now.mono);
        self.links.leaderless_since = self.member.leader().is_none().then_some(since);
        if self.is_due(self.wake_at()) {
            self.links.wake_at = self.now.mono + WAKE_INTERVAL;
            self.broadcast(&Body::Wake);
        }
        self.wake_silent_leader();
    }

    /// Wakes the group if this copy is a learner that has waited too long for a heartbeat.
    ///
    /// A late message can leave a follower awake after the leader's last heartbeat. A voter then
    /// campaigns, which wakes the group, but a learner would tick forever. Those ticks also run
    /// this check, so it needs no timer of its own.
    fn wake_silent_leader(&mut self) {
        let leader = self.member.leader();
        let expects_heartbeat = self.kind() == MemberKind::Learner
            && !self.member.is_quiescent()
            && leader.is_some_and(|leader| !self.is_link_down(leader.into()));
        if !expects_heartbeat {
            return self.links.end_silence();
        }
        let since = *self.links.silent_since.get_or_insert(self.now.mono);
        if since + LEARNER_SILENCE_TIME <= self.now.mono {
            self.links.end_silence();
            self.broadcast(&Body::Wake);
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        self.member.leader().is_none().then_some(self.links.wake_at)
    }

    pub(super) fn links_wakeup(&self) -> Option<Instant> {
        let since = self.links.down.values();
        let reports = since.filter_map(|since| self.future(Some(*since + UNREACHABLE_TIME)));
        reports.chain(self.wake_at()).min()
    }

    /// Whether the copy has been without a leader for long enough to report it. Such a copy wakes
    /// at intervals anyway, so this needs no timer of its own.
    pub(super) fn is_leaderless(&self) -> bool {
        let since = self.links.leaderless_since;
        self.is_due(since.map(|since| since + LEADERLESS_TIME))
    }

    pub(super) fn is_link_down(&self, copy: CopyId) -> bool {
        let copy = self.placement.copy(copy);
        copy.is_none_or(|copy| self.links.down.contains_key(&copy.node))
    }

    pub(super) fn unreachable_copies(&self) -> Vec<CopyId> {
        let copies = self.placement.copies.iter().filter(|copy| {
            let since = self.links.down.get(&copy.node);
            self.is_due(since.map(|since| *since + UNREACHABLE_TIME))
        });
        copies.map(|copy| copy.id).collect()
    }
}
