//! Ranks the pods of a set for deletion when it has too many.
//!
//! The order follows
//! <https://kubernetes.io/docs/concepts/workloads/controllers/replicaset/#scaling-a-replicaset>,
//! with one extra rule: a pod that is ready but not yet available is deleted before an available
//! one. A rolling update removes the former and relies on the latter, whereas Kubernetes leaves
//! this to chance.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::Object;
use coracle_base::{OrderBy as _, Timestamp};

use crate::Context;
use crate::pod::PodEntry;

/// Returns the `surplus` pods to delete first. A pod is available once it has been ready for
/// `min_ready`.
pub(crate) fn pods_to_delete(
    context: Context<'_>,
    set: &Object,
    min_ready: Duration,
    active: &[PodEntry],
    surplus: usize,
) -> Vec<PodEntry> {
    let neighbors = neighbors(context, set);
    let mut ranked: Vec<&PodEntry> = active.iter().collect();
    ranked.order_by_key(|entry| {
        let pod = &entry.pod;
        let metadata = entry.object.metadata();
        let together = neighbors
            .get(pod.spec.node_name.as_str())
            .copied()
            .unwrap_or(0);
        // Smaller keys are deleted first, and `false` sorts before `true`.
        (
            !pod.spec.node_name.is_empty(),
            phase_rank(&pod.status.phase),
            pod.is_ready(),
            entry.is_available(min_ready, context.now.wall),
            pod.deletion_cost(),
            Reverse(together),
            age_bucket(pod.ready_since(), context.now.wall),
            Reverse(pod.restarts()),
            age_bucket(metadata.creation_timestamp, context.now.wall),
            metadata.uid.clone(),
        )
    });
    ranked.into_iter().take(surplus).cloned().collect()
}

fn phase_rank(phase: &str) -> u8 {
    match phase {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    }
}

/// Returns the base-2 logarithm of an age, so that pods of similar age tie and their random uids
/// decide. An unknown time counts as the youngest.
fn age_bucket(since: Option<Timestamp>, now: Timestamp) -> u32 {
    since.map_or(0, |since| {
        1 + now
            .saturating_since(since)
            .as_nanos()
            .checked_ilog2()
            .unwrap_or(0)
    })
}

/// How many pods of the set and of its siblings (other sets of the same owner) run on each node.
fn neighbors<'a>(context: Context<'a>, set: &Object) -> BTreeMap<&'a str, usize> {
    let cohorts = match set.metadata().controller() {
        Some(owner) => context
            .view
            .owned_by(&owner.uid)
            .filter(|object| object.key().resource == set.key().resource)
            .flat_map(|sibling| context.pods.controlled_by(sibling))
            .collect::<Vec<_>>(),
        None => context.pods.controlled_by(set),
    };
    let mut nodes = BTreeMap::new();
    for entry in cohorts
        .into_iter()
        .flat_map(|(_, cohort)| cohort.pods())
        .filter(|entry| entry.is_active())
    {
        *nodes.entry(entry.pod.spec.node_name.as_str()).or_insert(0) += 1;
    }
    nodes
}
