//! Scoring of the nodes that can run a pod. Each plugin gives 0 to 100 points, multiplied by its
//! weight.

use coracle_api::well_known::{HOSTNAME_LABEL, ZONE_LABEL};
use coracle_store::NameKey;

use crate::affinity::TopologyCounts;
use crate::cluster_view::Node;
use crate::pod_info::PodInfo;
use crate::terms::Labels;

const MAX: i64 = 100;
/// The weights of Kubernetes' default plugins.
const TAINT_TOLERATION: i64 = 3;
const NODE_AFFINITY: i64 = 2;
const LEAST_ALLOCATED: i64 = 1;
const BALANCED_ALLOCATION: i64 = 1;
const SPREAD: i64 = 2;
const POD_AFFINITY: i64 = 2;
/// The default spread of one controller's pods: across nodes with a maximum skew of 3, and across
/// zones with a maximum skew of 5.
const DEFAULT_TOPOLOGIES: [(&str, i64); 2] = [(HOSTNAME_LABEL, 3), (ZONE_LABEL, 5)];

/// Returns the score of each node, in the order of `nodes`.
pub(crate) fn scores(pod: &PodInfo, pod_topology: &TopologyCounts, nodes: &[&Node]) -> Vec<i64> {
    let mut totals: Vec<i64> = nodes
        .iter()
        .map(|node| {
            LEAST_ALLOCATED * least_allocated(pod, node) + BALANCED_ALLOCATION * balanced(pod, node)
        })
        .collect();
    let mut add = |weight: i64, scores: Vec<i64>| {
        for (total, score) in totals.iter_mut().zip(scores) {
            *total += weight * score;
        }
    };
    // Skip each plugin that would give all nodes the same score.
    if nodes.iter().any(|node| {
        node.spec
            .taints
            .iter()
            .any(|taint| taint.effect == "PreferNoSchedule")
    }) {
        add(
            TAINT_TOLERATION,
            fewest(nodes.iter().map(|node| untolerated(pod, node)).collect()),
        );
    }
    if !pod.preferred_nodes.is_empty() {
        add(
            NODE_AFFINITY,
            most(nodes.iter().map(|node| preference(pod, node)).collect()),
        );
    }
    if pod.spread.iter().any(|constraint| !constraint.required) {
        add(
            SPREAD,
            fewest(
                nodes
                    .iter()
                    .map(|node| spread_penalty(pod, pod_topology, node))
                    .collect(),
            ),
        );
    } else if pod.spread.is_empty() && pod.owner.is_some() {
        add(SPREAD, fewest(siblings(pod, nodes)));
    }
    if !pod_topology.preferred.is_empty() {
        add(
            POD_AFFINITY,
            between(
                nodes
                    .iter()
                    .map(|node| pod_topology.preferred.at(node))
                    .collect(),
            ),
        );
    }
    totals
}

/// Returns whether explicit preferences, the pod's own or those of other pods, favor some nodes.
pub(crate) fn has_preferences(pod: &PodInfo, pod_topology: &TopologyCounts) -> bool {
    !pod.preferred_nodes.is_empty()
        || !pod_topology.preferred.is_empty()
        || pod.spread.iter().any(|constraint| !constraint.required)
}

fn least_allocated(pod: &PodInfo, node: &Node) -> i64 {
    let free = |all: i64, taken: i64, own: i64| {
        let left = all.saturating_sub(taken).saturating_sub(own).max(0);
        (all > 0).then(|| left.saturating_mul(MAX) / all)
    };
    let all = &node.spec.allocatable;
    let parts = [
        free(all.milli_cpu, node.weighed.milli_cpu, pod.weights.milli_cpu),
        free(all.memory, node.weighed.memory, pod.weights.memory),
    ];
    parts.iter().flatten().sum::<i64>() / parts.iter().flatten().count().max(1) as i64
}

fn balanced(pod: &PodInfo, node: &Node) -> i64 {
    let share = |all: i64, taken: i64| {
        if all <= 0 {
            1.0
        } else {
            (taken as f64 / all as f64).min(1.0)
        }
    };
    let cpu = share(
        node.spec.allocatable.milli_cpu,
        node.requested
            .milli_cpu
            .saturating_add(pod.requests.milli_cpu),
    );
    let memory = share(
        node.spec.allocatable.memory,
        node.requested.memory.saturating_add(pod.requests.memory),
    );
    ((1.0 - (cpu - memory).abs() / 2.0) * MAX as f64) as i64
}

/// How many taints with the effect `PreferNoSchedule` the pod does not tolerate.
pub(crate) fn untolerated(pod: &PodInfo, node: &Node) -> i64 {
    let soft = node
        .spec
        .taints
        .iter()
        .filter(|taint| taint.effect == "PreferNoSchedule");
    soft.filter(|taint| !taint.is_tolerated(&pod.tolerations))
        .count() as i64
}

fn preference(pod: &PodInfo, node: &Node) -> i64 {
    let matching = pod
        .preferred_nodes
        .iter()
        .filter(|(_, term)| term.matches(&node.name, &node.spec.labels));
    matching.map(|(weight, _)| weight).sum()
}

/// Returns the weighted number of pods that the soft spread constraints select in this node's
/// domains. Topologies with more domains weigh more.
fn spread_penalty(pod: &PodInfo, pod_topology: &TopologyCounts, node: &Node) -> i64 {
    let soft = pod
        .spread
        .iter()
        .zip(&pod_topology.spread)
        .filter(|(constraint, _)| !constraint.required);
    let parts = soft.map(|(constraint, counts)| {
        let value = node.spec.labels.get(&constraint.topology_key);
        // A node without the topology label gets the worst score.
        let here = value.map_or(i64::from(i32::MAX), |value| {
            counts.counts.get(value).copied().unwrap_or(0)
        });
        weigh(here, weight_of(counts.counts.len()), constraint.max_skew)
    });
    parts.sum()
}

/// The weight of one pod in a topology with this many domains.
fn weight_of(domains: usize) -> f64 {
    ((domains + 2) as f64).ln()
}

fn weigh(count: i64, weight: f64, max_skew: i64) -> i64 {
    (count as f64 * weight).round() as i64 + max_skew - 1
}

/// The domain of a node with these labels in each default topology.
pub(crate) fn default_domains(labels: &Labels) -> [Option<NameKey>; 2] {
    DEFAULT_TOPOLOGIES.map(|(topology, _)| labels.get(topology).map(|value| NameKey::copied(value)))
}

/// Computes the default spread: for each node, the weighted number of the same controller's pods in
/// its domains.
fn siblings(pod: &PodInfo, nodes: &[&Node]) -> Vec<i64> {
    let here = |node: &Node| {
        pod.owner
            .as_ref()
            .and_then(|owner| node.by_owner.get(owner))
            .copied()
            .unwrap_or(0)
    };
    let mut sums = vec![0; nodes.len()];
    for (topology, (_, max_skew)) in DEFAULT_TOPOLOGIES.into_iter().enumerate() {
        let mut members: Vec<(&NameKey, usize)> = nodes
            .iter()
            .enumerate()
            .filter_map(|(at, node)| Some((node.spec.domains[topology].as_ref()?, at)))
            .collect();
        members.sort_unstable();
        let domains: Vec<_> = members.chunk_by(|a, b| a.0 == b.0).collect();
        let weight = weight_of(domains.len());
        for domain in domains {
            let score = weigh(
                domain.iter().map(|(_, at)| here(nodes[*at])).sum(),
                weight,
                max_skew,
            );
            for (_, at) in domain {
                sums[*at] += score;
            }
        }
    }
    sums
}

/// Normalizes so that the highest value scores 100 and zero scores 0.
fn most(values: Vec<i64>) -> Vec<i64> {
    let max = values.iter().copied().max().unwrap_or(0);
    values
        .into_iter()
        .map(|value| if max <= 0 { 0 } else { value * MAX / max })
        .collect()
}

/// Normalizes so that the lowest value scores 100: `100 * (max + min - value) / max`.
fn fewest(values: Vec<i64>) -> Vec<i64> {
    let max = values.iter().copied().max().unwrap_or(0);
    let min = values.iter().copied().min().unwrap_or(0);
    values
        .into_iter()
        .map(|value| {
            if max <= 0 {
                MAX
            } else {
                MAX * (max + min - value) / max
            }
        })
        .collect()
}

/// Normalizes so that the highest value scores 100 and the lowest scores 0.
fn between(values: Vec<i64>) -> Vec<i64> {
    let max = values.iter().copied().max().unwrap_or(0);
    let min = values.iter().copied().min().unwrap_or(0);
    values
        .into_iter()
        .map(|value| {
            if max == min {
                0
            } else {
                (value - min) * MAX / (max - min)
            }
        })
        .collect()
}
