//! Spreads the replicas of each Deployment again after a member's node has returned or joined.
//!
//! A pod moves only if it [may](crate::mobility), and the scheduler would put its replacement on a
//! node with at least two replicas fewer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::resources::{NODES, REPLICA_SETS};
use coracle_api::typed::Node;
use coracle_api::workload::pod::is_declared;
use coracle_api::{Object, ObjectKey, Revision};
use coracle_base::Instant;
use coracle_scheduler::Forecast;
use coracle_store::View;

use super::{begin_move, controller_of, count_pods, replicas_of};
use crate::mobility::{Occasion, reason_to_stay};
use crate::node::is_member_node;
use crate::object::uncached_value_of;
use crate::pod::Move;
use crate::{Action, Context, Controller, Outcome, Watch};

/// How long a node must have been back before pods are moved to it. A laptop, for example, may have
/// been opened only briefly.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The pause between two passes, and the most moves that may be in progress after one.
const PASS_INTERVAL: Duration = Duration::from_secs(5);
const MOVES_MAX: usize = 8;
/// Larger clusters are not rebalanced, because a pass reads all nodes and pods. They also need it
/// less, since the pods of a lost node spread over many others.
const NODES_MAX: usize = 32;

/// Moves replicas to the nodes that have returned. It reconciles a single key, which stands for the
/// whole cluster.
#[derive(Debug, Default)]
pub(crate) struct RebalanceController {
    /// The members' nodes that could accept new pods at the last reconcile.
    schedulable: BTreeSet<Arc<str>>,
    /// Whether this controller has reconciled before. On a new leader `schedulable` starts empty,
    /// which must not be mistaken for all nodes having just returned.
    has_begun: bool,
    /// When the next pass is due, or `None` if nothing is left to do until another node returns.
    next_pass: Option<Instant>,
    /// The last move of each ReplicaSet. If it did not improve the spread, the set gets no further
    /// move until another node returns, so that pods cannot move in circles.
    attempts: BTreeMap<ObjectKey, Attempt>,
}

/// The state of a ReplicaSet before a move, from which the next pass tells whether the move helped.
#[derive(Debug)]
struct Attempt {
    crowding: usize,
    /// The revision of the pod that was to move. If the pod still has it, the write that marks the
    /// pod has failed, and the move can be tried again.
    pod_revision: Revision,
}

/// The active pods of a set, by node.
struct Spread<'a>(BTreeMap<&'a str, Vec<&'a Object>>);

impl Controller for RebalanceController {
    fn name(&self) -> &'static str {
        "rebalance-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::of_metadata(NODES, |_, node| {
            Vec::from_iter(is_member_node(node).then(|| ObjectKey::new(NODES, "", "")))
        })]
    }

    fn reconcile(&mut self, context: Context<'_>, _: &ObjectKey) -> Outcome {
        if context.view.count(&NODES, None) > NODES_MAX {
            return Outcome::default();
        }
        let now = context.now.mono;
        let schedulable = schedulable_nodes(context.view);
        let has_gained_node = if self.has_begun {
            !schedulable.is_subset(&self.schedulable)
        } else {
            // The previous leader may have been waiting for a node to settle.
            schedulable.iter().any(|node| is_settling(context, node))
        };
        self.has_begun = true;
        if schedulable.len() > 1 && has_gained_node {
            self.next_pass = Some(now + SETTLE_TIME);
            self.attempts.clear();
        }
        self.schedulable = schedulable;
        let is_due = self.next_pass.is_some_and(|due| due <= now);
        let actions = if is_due {
            self.pass(context)
        } else {
            Vec::new()
        };
        Outcome {
            actions,
            requeue_after: self.next_pass.map(|due| due.saturating_since(now)),
            ..Outcome::default()
        }
    }

    fn forget(&mut self, _: &ObjectKey) {
        *self = Self::default();
    }
}

impl RebalanceController {
    /// Begins at most one move in each set.
    fn pass(&mut self, context: Context<'_>) -> Vec<Action> {
        let view = context.view;
        let sets = || view.list(&REPLICA_SETS, None);
        let mut moves: usize = sets()
            .map(|set| count_pods(context, set, |it| it.moving))
            .sum();
        let mut forecast = None;
        let mut actions = Vec::new();
        for set in sets() {
            if moves >= MOVES_MAX {
                break;
            }
            let spread = Spread::of(context, set);
            let Some((node, pods)) = spread.0.iter().max_by_key(|(_, pods)| pods.len()) else {
                continue;
            };
            let pod = pods[0];
            // With a difference of only one replica, a move would just swap the two nodes' counts.
            let is_better = |other: &Arc<str>| spread.count_on(other) + 1 < pods.len();
            let attempt = Attempt {
                crowding: spread.crowding(),
                pod_revision: pod.revision(),
            };
            let has_failed = self.attempts.get(set.key()).is_some_and(|last| {
                attempt.crowding >= last.crowding && attempt.pod_revision != last.pod_revision
            });
            if has_failed
                || !self.schedulable.iter().any(is_better)
                || !is_at_rest(context, set)
                || reason_to_stay(view, pod, Occasion::Rebalancing).is_some()
            {
                continue;
            }
            let forecast = forecast.get_or_insert_with(|| Forecast::new(view));
            let target = forecast.node_for_replica(pod);
            if target.is_some_and(|it| self.schedulable.contains(&it) && is_better(&it)) {
                self.attempts.insert(set.key().clone(), attempt);
                let cause = format!("node {node} has {} of the replicas", pods.len());
                actions.extend(begin_move(pod, Move::Replacement, &cause));
                moves += 1;
            }
        }
        self.next_pass = (moves > 0).then(|| context.now.mono + PASS_INTERVAL);
        actions
    }
}

impl<'a> Spread<'a> {
    fn of(context: Context<'a>, set: &Object) -> Self {
        let mut nodes: BTreeMap<&str, Vec<&Object>> = BTreeMap::new();
        for (_, cohort) in context.pods.controlled_by(set) {
            for entry in cohort.pods().filter(|entry| entry.is_active()) {
                nodes
                    .entry(&entry.pod.spec.node_name)
                    .or_default()
                    .push(&entry.object);
            }
        }
        Self(nodes)
    }

    fn count_on(&self, node: &str) -> usize {
        self.0.get(node).map_or(0, Vec::len)
    }

    /// Returns the sum of the squares of the nodes' pod counts, which falls as the spread becomes
    /// more even. For example, three pods on one node give 9, and a split of two and one gives 5.
    fn crowding(&self) -> usize {
        self.0.values().map(|pods| pods.len().pow(2)).sum()
    }
}

/// Returns the members' nodes that can accept new pods. Fake nodes and those of controller tests
/// are left out, because they should behave as in Kubernetes, which does not rebalance.
fn schedulable_nodes(view: &View) -> BTreeSet<Arc<str>> {
    let takes_pods = |node: Node<'_>| {
        is_declared(node.json(), FEATURE_FAST_FAILOVER)
            && node.is_ready()
            && !node.is_stopping()
            && !node.spec().unschedulable()
    };
    view.list(&NODES, None)
        .filter(|node| is_member_node(node) && takes_pods(Node(&uncached_value_of(node))))
        .map(|node| Arc::clone(&node.key().name))
        .collect()
}

/// Whether a node has become ready so recently that no pass can have given it pods yet.
fn is_settling(context: Context<'_>, node: &str) -> bool {
    let node = context.view.object(&ObjectKey::new(NODES, "", node));
    let since = node.and_then(|node| {
        Node(&uncached_value_of(node))
            .ready()
            .last_transition_time()
    });
    since.is_some_and(|since| context.now.wall <= since + SETTLE_TIME + PASS_INTERVAL)
}

/// Whether all replicas are ready, and neither a move nor a rollout is in progress.
fn is_at_rest(context: Context<'_>, set: &Object) -> bool {
    let active = |set: &Object| count_pods(context, set, |it| it.active);
    let owner = controller_of(context.view, set).and_then(|it| it.metadata().uid.as_ref());
    let all = match owner {
        Some(uid) => context.view.owned_by(uid).map(|set| active(set)).sum(),
        None => active(set),
    };
    all == replicas_of(set)
        && all == count_pods(context, set, |it| it.ready)
        && count_pods(context, set, |it| it.moving) == 0
}
