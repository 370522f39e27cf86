//! Preemption: finds the lower-priority pods to evict so that a pod fits, and picks the node where
//! the eviction costs least.
//!
//! Source of the order:
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-priority-preemption/>.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::LabelSelector;
use coracle_api::resources::POD_DISRUPTION_BUDGETS;
use coracle_api::typed::PodDisruptionBudget;
use coracle_base::{OrderBy as _, Timestamp};
use coracle_store::View;
use serde_json::Value;

use crate::cluster_view::ClusterView;
use crate::decision::Victim;
use crate::filter::refusal;
use crate::pod_info::PodInfo;
use crate::reasons::PREEMPTION;
use crate::reasons::{self, Refusal, summary};

/// The maximum number of nodes to try. Kubernetes tries a tenth of all nodes, but at least this
/// many. Here it is a hard limit, to keep each step short.
const CANDIDATES_MAX: usize = 100;

/// The result of a search for victims.
#[derive(Debug)]
pub(crate) enum Preemption {
    /// The pod fits on this node once the victims are evicted.
    Candidate {
        node: Arc<str>,
        victims: Vec<Victim>,
    },
    /// Preemption does not help. The message is appended to the reasons why the pod does not fit.
    Impossible(String),
}

/// Looks for victims for a pod that fits on no node. `refusals` holds the reason for each node.
pub(crate) fn preempt(
    view: &View,
    cluster: &mut ClusterView,
    pod: &Arc<PodInfo>,
    refusals: &[(Arc<str>, Refusal)],
) -> Preemption {
    if !pod.may_preempt {
        return Preemption::Impossible(format!(
            "{PREEMPTION} not eligible due to preemptionPolicy=Never."
        ));
    }
    // Earlier victims may still be terminating. Wait for them instead of evicting more pods.
    let waits = cluster.node(&pod.nominated_node).is_some_and(|node| {
        node.pods
            .values()
            .any(|other| other.is_terminating && other.priority < pod.priority)
    });
    if waits {
        let message =
            format!("{PREEMPTION} not eligible due to a terminating pod on the nominated node.");
        return Preemption::Impossible(message);
    }
    let mut best: Option<(Cost, Arc<str>, Vec<Arc<PodInfo>>)> = None;
    let mut outcomes = Vec::with_capacity(refusals.len());
    let mut tried = 0;
    for (node, refusal) in refusals {
        if !refusal.is_resolvable || tried >= CANDIDATES_MAX {
            outcomes.push(reasons::NOT_HELPFUL);
            continue;
        }
        tried += 1;
        let Some(victims) = victims_on(view, cluster, pod, node) else {
            outcomes.push(reasons::NO_VICTIMS);
            continue;
        };
        let cost = Cost::of(view, &victims);
        if best.as_ref().is_none_or(|(least, ..)| cost < *least) {
            best = Some((cost, Arc::clone(node), victims));
        }
    }
    match best {
        Some((_, node, victims)) => {
            let victims = victims
                .iter()
                .map(|pod| Victim {
                    pod: pod.key.clone(),
                    uid: pod.uid.clone(),
                })
                .collect();
            Preemption::Candidate { node, victims }
        }
        None => Preemption::Impossible(format!(
            "{PREEMPTION} {}",
            summary(refusals.len(), outcomes.into_iter())
        )),
    }
}

/// The cost of evicting a set of victims. Lower is better, and the fields are compared in order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    violated_budgets: usize,
    highest_priority: i64,
    sum_of_priorities: i64,
    count: usize,
    /// The earliest start time among the highest-priority victims. Later is better.
    earliest_start: Reverse<Option<Timestamp>>,
}

impl Cost {
    fn of(view: &View, victims: &[Arc<PodInfo>]) -> Self {
        let highest_priority = victims
            .iter()
            .map(|pod| pod.priority)
            .max()
            .unwrap_or(i64::MIN);
        let important = victims
            .iter()
            .filter(|pod| pod.priority == highest_priority);
        Self {
            violated_budgets: by_budget(view, victims.to_vec()).0.len(),
            highest_priority,
            // Offset so that no term is negative. Otherwise more victims with a negative priority
            // would look cheaper.
            sum_of_priorities: victims
                .iter()
                .map(|pod| pod.priority - i64::from(i32::MIN))
                .sum(),
            count: victims.len(),
            earliest_start: Reverse(important.filter_map(|pod| pod.started).min()),
        }
    }
}

/// Returns the pods to evict from a node so that `pod` fits, or `None` if there are no candidates
/// or evicting them does not help. `cluster` is restored before returning.
fn victims_on(
    view: &View,
    cluster: &mut ClusterView,
    pod: &Arc<PodInfo>,
    node: &Arc<str>,
) -> Option<Vec<Arc<PodInfo>>> {
    let lower = |other: &&Arc<PodInfo>| other.priority < pod.priority;
    let mut candidates: Vec<Arc<PodInfo>> = cluster
        .node(node)?
        .pods
        .values()
        .filter(lower)
        .cloned()
        .collect();
    if candidates.is_empty() {
        return None;
    }
    // Remove all candidates, then add them back one by one. A candidate is a victim if the pod no
    // longer fits with it. The loop runs even if the pod cannot fit, because it also restores the
    // cluster.
    for other in &candidates {
        cluster.remove(&other.key);
    }
    let fits = |cluster: &mut ClusterView| {
        let pod_topology = cluster.topology_counts(pod);
        cluster
            .node(node)
            .is_some_and(|node| refusal(cluster, pod, &pod_topology, node).is_none())
    };
    let possible = fits(cluster);
    // Spare the highest priority first, and among equals the oldest pod.
    candidates.order_by_key(|other| (Reverse(other.priority), other.started, other.key.clone()));
    let mut victims = Vec::new();
    let (protected, others) = by_budget(view, candidates);
    for other in protected.into_iter().chain(others) {
        cluster.place(&other, node);
        if possible && !fits(cluster) {
            cluster.remove(&other.key);
            victims.push(other);
        }
    }
    for victim in &victims {
        cluster.place(victim, node);
    }
    possible.then_some(victims)
}

/// Splits pods into those whose eviction would violate a disruption budget, and the others.
/// Preemption spares the former if it can.
fn by_budget(view: &View, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut left = BTreeMap::new();
    pods.into_iter().partition(|pod| {
        let mut exceeds = false;
        for object in view.list(&POD_DISRUPTION_BUDGETS, Some(&pod.key.namespace)) {
            let Some(budget) = view.decode::<Value>(object) else {
                continue;
            };
            if LabelSelector::from_value(PodDisruptionBudget(&budget).spec().selector())
                .is_ok_and(|selector| selector.matches(&pod.labels))
            {
                let allowed = left
                    .entry(object.key())
                    .or_insert(PodDisruptionBudget(&budget).status().disruptions_allowed());
                *allowed -= 1;
                exceeds |= *allowed < 0;
            }
        }
        exceeds
    })
}
