//! Notices failures in a group whose heartbeats have stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::Instant;
use coracle_raft as raft;

use super::VolumeCopy;
use super::message::Body;
use crate::placement::CopyId;

/// How long a link must be down before the report says so. It lets a daemon restart.
pub const UNREACHABLE_TIME: Duration = Duration::from_secs(3);
/// How long a copy must be without a leader before the report says so. It outlasts many elections.
const LEADERLESS_TIME: Duration = Duration::from_secs(10);
/// How often a copy without a leader wakes the others.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Links {
    /// The unreachable nodes, and since when.
    down: BTreeMap<String, Instant>,
    wake_at: Instant,
    leaderless_since: Option<Instant>,
}

impl VolumeCopy {
    pub(super) fn link_changed(&mut self, node: String, reachable: bool) {
        if let Some(copy) = self.placement.copy_on(&node) {
            if !reachable {
                self.raft(raft::Input::Unreachable(copy.id.into()));
            }
            // The third copy may see no change, but its vote may be needed.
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

    /// Quiescent copies trust their leader, and would ignore this copy's candidacy for ever.
    pub(super) fn drive_links(&mut self) {
        let since = self.links.leaderless_since.unwrap_or(self.now.mono);
        self.links.leaderless_since = self.member.leader().is_none().then_some(since);
        if self.is_due(self.wake_at()) {
            self.links.wake_at = self.now.mono + WAKE_INTERVAL;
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

    /// A copy without a leader wakes at intervals, so this needs no timer of its own.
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
