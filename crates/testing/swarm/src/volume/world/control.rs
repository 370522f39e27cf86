//! The control plane: the cluster's members, the controller, the scheduler and the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::cluster::settings::NODE_SUSPICION;
use coracle_base::{Instant, Timestamp};
use coracle_volume::placement::{
    CopyState, Demand, Identity, NodeState, Observed, Placement, Report,
};

use super::{NODES, Phase, World, node_named};

/// How long a silent node still counts as ready.
const GRACE: Duration = Duration::from_secs(6);
/// How long the operator watches a volume without a majority before reviving it.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Control {
    /// Every placement so far.
    pub(super) placements: Vec<Placement>,
    pub(super) members: BTreeMap<usize, Member>,
    /// The node of the pod.
    pub(super) pod: Option<usize>,
    /// The copies whose files a fault has destroyed or put back.
    pub(super) destroyed: BTreeSet<Identity>,
    /// Whether a fault has exceeded what the volume promises to survive by itself.
    pub(super) may_revive: bool,
    available_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) is_leaving: bool,
    pub(super) joined: Timestamp,
    seen_at: Instant,
    /// Every report that the node has published.
    reports: Vec<Option<Report>>,
}

impl Control {
    pub(super) fn new(members: usize) -> Self {
        Self {
            placements: vec![Placement::default()],
            members: (0..members).map(|node| (node, Member::default())).collect(),
            pod: None,
            destroyed: BTreeSet::new(),
            may_revive: false,
            available_at: Instant::ZERO,
        }
    }

    pub(super) fn placement(&self) -> &Placement {
        self.placements.last().expect("there is a first placement")
    }

    pub(super) fn is_member(&self, node: usize) -> bool {
        self.members.contains_key(&node)
    }

    pub(super) fn publish(&mut self, node: usize, report: Option<&Report>) {
        if let Some(member) = self.members.get_mut(&node)
            && member.reports.last().and_then(Option::as_ref) != report
        {
            member.reports.push(report.cloned());
        }
    }

    /// Whether the placement still counts on files that are gone.
    pub(super) fn has_destroyed_copy(&self) -> bool {
        let mut copies = self.placement().copies.iter();
        copies.any(|copy| {
            self.destroyed.iter().any(|files| {
                files.copy == copy.id && copy.store.is_none_or(|store| store == files.store)
            })
        })
    }
}

impl World {
    /// What the controller sees. During the faults, that is sometimes a report of any age.
    fn observe(&mut self) -> Observed {
        let mut observed = Observed::default();
        for (node, member) in &self.control.members {
            let state = NodeState {
                ready: self.now < member.seen_at + GRACE,
                suspect: self.now >= member.seen_at + NODE_SUSPICION,
                eligible: true,
                leaving: member.is_leaving,
                copies: 0,
                joined: Some(member.joined),
            };
            observed.nodes.insert(NODES[*node].to_owned(), state);
            let mut count = member.reports.len() as u64;
            if self.phase == Phase::Faults && self.rng.below(30) == 0 {
                count = self.rng.below(count + 1);
            }
            if let Some(Some(report)) = member.reports[..count as usize].last() {
                observed
                    .reports
                    .insert(NODES[*node].to_owned(), report.clone());
            }
        }
        observed
    }

    pub(super) fn reconcile(&mut self) {
        for (node, name) in NODES.iter().enumerate() {
            let is_seen = self.is_awake(node) && self.nodes[node].stale_until <= self.now;
            let has_copy = self.control.placement().copy_on(name).is_some();
            match self.control.members.get_mut(&node) {
                Some(member) if member.is_leaving && !has_copy => self.remove_member(node),
                Some(member) if is_seen => member.seen_at = self.now,
                _ => {}
            }
        }
        let mut observed = self.observe();
        observed.demand = self.schedule_pod(&observed);
        let next = self.control.placement().reconcile(&observed);
        if next.availability(&observed).is_available() || self.phase == Phase::Faults {
            self.control.available_at = self.now;
        }
        self.store(next);
        if self.control.may_revive && self.control.available_at + PATIENCE < self.now {
            self.control.available_at = self.now;
            self.revive();
        }
    }

    pub(super) fn remove_member(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].disks.clear();
        self.nodes[node].report = None;
        self.control.members.remove(&node);
    }

    fn store(&mut self, next: Placement) {
        if next != *self.control.placement() {
            let copies = next.copies.iter().map(|copy| {
                let planned = if copy.store.is_none() { " planned" } else { "" };
                let leaving = if copy.leaving.is_some() {
                    " leaving"
                } else {
                    ""
                };
                format!("{} on {}{planned}{leaving}", copy.id, copy.node)
            });
            let copies = copies.collect::<Vec<_>>().join(", ");
            let Placement {
                incarnation, epoch, ..
            } = next;
            let writer = next.writer_node();
            self.note(format!(
                "incarnation {incarnation}: {copies}; {writer:?} writes in {epoch}"
            ));
            self.control.placements.push(next);
        }
    }

    fn schedule_pod(&mut self, observed: &Observed) -> Demand {
        let placement = self.control.placement();
        // A volume that loses its only copy is lost, unless it is still known to be empty.
        if placement.epoch == 0 && self.control.has_destroyed_copy() {
            return Demand::Nowhere;
        }
        if self.plan.is_database {
            return Demand::Anywhere;
        }
        let must_move = self.control.pod.is_none_or(|node| {
            let state = observed.nodes.get(NODES[node]);
            let is_writer = placement.writer_node() == Some(NODES[node]);
            state.is_none_or(|state| !state.ready || state.leaving)
                || (is_writer && placement.is_writer_lost(observed))
        });
        if must_move {
            let candidates = placement.candidates(observed);
            let nodes: Vec<usize> = candidates
                .iter()
                .map(|copy| node_named(&copy.node))
                .collect();
            self.control.pod = self.pick(&nodes);
        }
        let pod = self.control.pod;
        pod.map_or(Demand::Nowhere, |node| Demand::Node(NODES[node].to_owned()))
    }

    /// Revives the volume from any copy, if the rules allow it.
    pub(super) fn revive(&mut self) {
        let observed = self.observe();
        let placement = self.control.placement();
        let revive = |node: &&str| placement.revive(node, &observed).ok();
        let choices: Vec<Placement> = NODES.iter().filter_map(revive).collect();
        let Some(next) = self.pick(&choices) else {
            return;
        };
        let founder = next.staying().next().expect("the founder stays");
        let node = &self.nodes[node_named(&founder.node)];
        let is_founder = |report: &Report| {
            report.identity.copy == founder.id && report.state == CopyState::Current
        };
        let running = node.running.as_ref();
        let running = running.filter(|_| node.report.as_ref().is_some_and(is_founder));
        let version = running.map_or(0, |running| running.copy.committed_tree().version());
        self.history.revived(next.incarnation, version);
        self.control.may_revive = true;
        self.totals.count("revivals");
        self.store(next);
        if self.phase == Phase::Resting {
            self.phase = Phase::Healing;
        }
    }
}
