//! The cluster-wide inputs for filtering and scoring one pod: topology spread, affinity and
//! anti-affinity.
//!
//! All inputs are sums over the placed pods. They are computed for the first pod of a template, and
//! each later placement updates them incrementally.

use std::collections::BTreeMap;

use crate::cluster_view::{ClusterView, Node};
use crate::filter::{matches_node_affinity, tolerates_node};
use crate::pod_info::PodInfo;
use crate::terms::{PodTerm, Spread};

/// Sums per topology domain, keyed by label key and value. All nodes with the same label form one
/// domain. Sums of zero are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Domains(BTreeMap<String, BTreeMap<String, i64>>);

impl Domains {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The sum over the domains that a node belongs to.
    pub(crate) fn at(&self, node: &Node) -> i64 {
        self.0
            .iter()
            .filter_map(|(key, sums)| sums.get(node.spec.labels.get(key)?))
            .sum()
    }

    fn count(&mut self, term: &PodTerm, node: &Node, amount: i64) {
        let Some(value) = node.spec.labels.get(&term.topology_key) else {
            return;
        };
        let sums = self.0.entry(term.topology_key.clone()).or_default();
        adjust(sums, value, amount);
        if sums.is_empty() {
            self.0.remove(&term.topology_key);
        }
    }
}

fn adjust<K: Ord + Clone>(sums: &mut BTreeMap<K, i64>, key: &K, amount: i64) {
    let sum = sums.entry(key.clone()).or_insert(0);
    *sum += amount;
    if *sum == 0 {
        sums.remove(key);
    }
}

/// The number of pods that a spread constraint selects in each domain of its topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SpreadCounts {
    pub(crate) counts: BTreeMap<String, i64>,
    /// The number of domains with each count, which makes the minimum cheap to find.
    domains: BTreeMap<i64, i64>,
}

impl SpreadCounts {
    fn of(cluster: &ClusterView, pod: &PodInfo, constraint: &Spread) -> Self {
        let mut counts = BTreeMap::<String, i64>::new();
        let mut domains = BTreeMap::new();
        for node in cluster.nodes() {
            let Some(value) = domain(pod, constraint, node) else {
                continue;
            };
            let selected = node
                .pods
                .values()
                .filter(|other| selects(pod, constraint, other));
            *counts.entry(value.clone()).or_insert(0) += selected.count() as i64;
        }
        for count in counts.values() {
            adjust(&mut domains, count, 1);
        }
        Self { counts, domains }
    }

    /// Returns the lowest count of any domain, or zero if there are fewer domains than
    /// `minDomains`.
    pub(crate) fn least(&self, constraint: &Spread) -> i64 {
        if self.counts.len() < constraint.min_domains {
            return 0;
        }
        self.domains
            .first_key_value()
            .map_or(0, |(count, _)| *count)
    }
}

/// The state of the cluster that matters for one pod's topology spread and affinities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TopologyCounts {
    /// The counts for each of the pod's spread constraints, in order.
    pub(crate) spread: Vec<SpreadCounts>,
    /// Domains where another pod's required anti-affinity excludes this pod.
    pub(crate) existing_anti_affinity: Domains,
    /// Domains that this pod's required anti-affinity excludes.
    pub(crate) anti_affinity_domains: Domains,
    /// For each of the pod's required affinity terms, the domains with a matching pod.
    pub(crate) affinity_domains: Vec<Domains>,
    /// Whether the pod matches all of its own required affinity terms.
    matches_own_affinity: bool,
    /// The summed preference weight of each domain.
    pub(crate) preferred: Domains,
    /// The interfaces that the pod's node must offer, keyed by node label.
    pub(crate) imports: BTreeMap<String, String>,
}

impl TopologyCounts {
    pub(crate) fn of(cluster: &ClusterView, pod: &PodInfo) -> Self {
        let mut topology_counts = Self {
            spread: pod
                .spread
                .iter()
                .map(|constraint| SpreadCounts::of(cluster, pod, constraint))
                .collect(),
            affinity_domains: vec![Domains::default(); pod.affinity.len()],
            matches_own_affinity: pod.affinity.iter().all(|term| means(cluster, term, pod)),
            imports: cluster.imports_of(pod),
            ..Self::default()
        };
        // A pod without terms is only affected by other pods that have terms, so skip the rest.
        if pod.has_pod_terms() {
            for (node, other) in cluster.placed() {
                topology_counts.weigh(cluster, pod, node, other, 1);
            }
        } else {
            for (node, other) in cluster.placed_with_terms() {
                topology_counts.weigh(cluster, pod, node, other, 1);
            }
        }
        topology_counts
    }

    /// Returns whether the pod matches its own affinity terms and no other pod does. The first pod
    /// of such a group may go anywhere, or the group could never start.
    pub(crate) fn is_first_of_group(&self) -> bool {
        self.matches_own_affinity && self.affinity_domains.iter().all(Domains::is_empty)
    }

    /// Updates the sums for another pod that was added to a node (`sign` is 1) or removed from it
    /// (-1).
    pub(crate) fn follow(
        &mut self,
        cluster: &ClusterView,
        pod: &PodInfo,
        node: &Node,
        other: &PodInfo,
        sign: i64,
    ) {
        self.weigh(cluster, pod, node, other, sign);
        for (constraint, spread) in pod.spread.iter().zip(&mut self.spread) {
            if selects(pod, constraint, other)
                && let Some(value) = domain(pod, constraint, node)
                && let Some(count) = spread.counts.get_mut(value)
            {
                adjust(&mut spread.domains, count, -1);
                *count += sign;
                adjust(&mut spread.domains, count, 1);
            }
        }
    }

    /// Matches the terms of both pods against each other. The other pod's required affinity counts
    /// as a preference with weight 1.
    fn weigh(
        &mut self,
        cluster: &ClusterView,
        pod: &PodInfo,
        node: &Node,
        other: &PodInfo,
        sign: i64,
    ) {
        for term in pod
            .anti_affinity
            .iter()
            .filter(|term| means(cluster, term, other))
        {
            self.anti_affinity_domains.count(term, node, sign);
        }
        for (term, domains) in pod.affinity.iter().zip(&mut self.affinity_domains) {
            if means(cluster, term, other) {
                domains.count(term, node, sign);
            }
        }
        for (weight, term) in pod
            .preferred_pods
            .iter()
            .filter(|(_, term)| means(cluster, term, other))
        {
            self.preferred.count(term, node, sign * weight);
        }
        for term in other
            .anti_affinity
            .iter()
            .filter(|term| means(cluster, term, pod))
        {
            self.existing_anti_affinity.count(term, node, sign);
        }
        let required = other.affinity.iter().map(|term| (1, term));
        let preferred = other
            .preferred_pods
            .iter()
            .map(|(weight, term)| (*weight, term));
        for (weight, term) in required
            .chain(preferred)
            .filter(|(_, term)| means(cluster, term, pod))
        {
            self.preferred.count(term, node, sign * weight);
        }
    }
}

/// Whether an affinity or anti-affinity term selects this pod.
fn means(cluster: &ClusterView, term: &PodTerm, pod: &PodInfo) -> bool {
    term.matches(
        &pod.key.namespace,
        |name| cluster.namespace_labels(name),
        &pod.labels,
    )
}

/// Returns a node's domain in a constraint's topology, or `None` if the constraint ignores the
/// node.
fn domain<'a>(pod: &PodInfo, constraint: &Spread, node: &'a Node) -> Option<&'a String> {
    let counted = (!constraint.honors_affinity || matches_node_affinity(pod, node))
        && (!constraint.honors_taints || tolerates_node(pod, node));
    node.spec
        .labels
        .get(&constraint.topology_key)
        .filter(|_| counted)
}

fn selects(pod: &PodInfo, constraint: &Spread, other: &PodInfo) -> bool {
    !other.is_terminating
        && other.key.namespace == pod.key.namespace
        && constraint.selector.matches(&other.labels)
}
