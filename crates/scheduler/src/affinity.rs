//! The cluster-wide inputs for filtering and scoring one pod: topology spread, affinity and
//! anti-affinity.
//!
//! All inputs are sums over the placed pods. The first pod of a template counts them, and each
//! later placement adjusts them.

use std::collections::BTreeMap;

use crate::cluster_view::{ClusterView, Node};
use crate::filter::{matches_node_affinity, tolerates_node};
use crate::pod_info::PodInfo;
use crate::terms::{PodTerm, Spread};

/// Sums by topology key and value: all nodes with this label are one domain. A sum of zero has no
/// entry.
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

/// How many pods that a constraint selects each domain of its topology has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SpreadCounts {
    pub(crate) counts: BTreeMap<String, i64>,
    /// How many domains have each count.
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

    /// The least that any domain has; zero while there are fewer domains than there must be.
    pub(crate) fn least(&self, constraint: &Spread) -> i64 {
        if self.counts.len() < constraint.min_domains {
            return 0;
        }
        self.domains
            .first_key_value()
            .map_or(0, |(count, _)| *count)
    }
}

/// The spread and affinities of the cluster, as they affect one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Surroundings {
    /// For each of the pod's constraints, in order.
    pub(crate) spread: Vec<SpreadCounts>,
    /// Domains that pods with required anti-affinity to this one keep it out of.
    pub(crate) repelled_by_others: Domains,
    /// Domains with pods that this one keeps away from.
    pub(crate) repelled: Domains,
    /// For each of the pod's required terms, the domains with a pod that matches.
    pub(crate) attracted: Vec<Domains>,
    /// The pod matches all its own required terms.
    attracts_itself: bool,
    /// How much each domain is preferred.
    pub(crate) preferred: Domains,
    /// The interfaces that the pod's node must offer, by their labels.
    pub(crate) imports: BTreeMap<String, String>,
}

impl Surroundings {
    pub(crate) fn of(cluster: &ClusterView, pod: &PodInfo) -> Self {
        let mut surroundings = Self {
            spread: pod
                .spread
                .iter()
                .map(|constraint| SpreadCounts::of(cluster, pod, constraint))
                .collect(),
            attracted: vec![Domains::default(); pod.affinity.len()],
            attracts_itself: pod.affinity.iter().all(|term| means(cluster, term, pod)),
            imports: cluster.imports_of(pod),
            ..Self::default()
        };
        if pod.has_pod_terms() {
            for (node, other) in cluster.placed() {
                surroundings.weigh(cluster, pod, node, other, 1);
            }
        } else {
            for (node, other) in cluster.placed_with_terms() {
                surroundings.weigh(cluster, pod, node, other, 1);
            }
        }
        surroundings
    }

    /// No other pod matches, and the pod itself does: the first of a group that keeps together.
    pub(crate) fn is_first_of_group(&self) -> bool {
        self.attracts_itself && self.attracted.iter().all(Domains::is_empty)
    }

    /// Counts another pod that came to a node (`sign` is 1) or left it (-1).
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

    /// Matches the terms of both pods against each other. The other's required affinity counts as a
    /// preference of weight 1.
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
            self.repelled.count(term, node, sign);
        }
        for (term, domains) in pod.affinity.iter().zip(&mut self.attracted) {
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
            self.repelled_by_others.count(term, node, sign);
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

fn means(cluster: &ClusterView, term: &PodTerm, pod: &PodInfo) -> bool {
    term.matches(
        &pod.key.namespace,
        |name| cluster.namespace_labels(name),
        &pod.labels,
    )
}

/// The domain of a node in a constraint's topology; `None` where the constraint ignores the node.
fn domain<'a>(pod: &PodInfo, constraint: &Spread, node: &'a Node) -> Option<&'a String> {
    let counted = (!constraint.honors_affinity || matches_node_affinity(pod, node))
        && (!constraint.honors_taints || tolerates_node(pod, node));
    node.spec
        .labels
        .get(&constraint.topology_key)
        .filter(|_| counted)
}

fn selects(pod: &PodInfo, constraint: &Spread, other: &PodInfo) -> bool {
    !other.is_going
        && other.key.namespace == pod.key.namespace
        && constraint.selector.matches(&other.labels)
}
