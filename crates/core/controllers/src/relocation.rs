//! Moves running pods: away from a node that stops or falls silent, and back to one that has returned.
//!
//! If a workload allows an extra pod, the old one is only marked with [`MOVING_ANNOTATION`]. Its
//! ReplicaSet then creates a replacement, and deletes the old pod once that is available.

pub(crate) mod handover;
pub(crate) mod rebalance;
pub(crate) mod stand_in;

use coracle_api::Object;
use coracle_api::resources::{DEPLOYMENTS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use coracle_api::typed::Workload;
use coracle_api::well_known::MOVING_ANNOTATION;
use coracle_store::View;
use serde_json::json;

use crate::apps::deployment::surge_and_unavailable;
use crate::object::{notice, patch, uncached_value_of};
use crate::pod::Move;
use crate::pod_index::Cohort;
use crate::{Action, Context};

/// Returns how many pods a controller may have beyond its replicas.
pub(crate) fn allowed_surge(view: &View, set: &Object) -> usize {
    if ![REPLICA_SETS, REPLICATION_CONTROLLERS].contains(&set.key().resource) {
        return 0;
    }
    match controller_of(view, set) {
        None => replicas_of(set),
        Some(owner) if owner.key().resource == DEPLOYMENTS => {
            let replicas = replicas_of(owner) as i64;
            let (surge, _) = surge_and_unavailable(&uncached_value_of(owner), replicas);
            usize::try_from(surge).unwrap_or(0)
        }
        // The strategy of a custom controller is unknown.
        Some(_) => 0,
    }
}

/// Marks a pod as moving, which makes its ReplicaSet create an extra pod, and records an Event with
/// the `cause`.
fn begin_move(pod: &Object, kind: Move, cause: &str) -> [Action; 2] {
    let uid = pod.metadata().uid.as_ref();
    let mark = uid.map(|uid| format!("{uid}{}", kind.suffix()));
    let annotations = json!({MOVING_ANNOTATION: mark});
    let extra = match kind {
        Move::Replacement => "a replacement",
        Move::StandIn => "a stand-in",
    };
    let message = format!("Starting {extra} on another node, because {cause}");
    patch(pod, None, json!({"metadata": {"annotations": annotations}}))
        .then(notice(pod, "Moving", message))
}

pub(crate) fn controller_of<'a>(view: &'a View, object: &Object) -> Option<&'a Object> {
    let owner = view.by_uid(&object.metadata().controller()?.uid)?;
    Some(owner)
}

pub(crate) fn replicas_of(workload: &Object) -> usize {
    let replicas = Workload(&uncached_value_of(workload)).spec().replicas();
    usize::try_from(replicas.unwrap_or(1)).unwrap_or(0)
}

/// Returns the sum of `count` over all cohorts of the pods that `owner` controls.
fn count_pods(context: Context<'_>, owner: &Object, count: fn(&Cohort) -> usize) -> usize {
    let cohorts = context.pods.controlled_by(owner).into_iter();
    cohorts.map(|(_, cohort)| count(cohort)).sum()
}

/// Returns the pods that a workload controls, directly or through ReplicaSets or Jobs.
pub(crate) fn pods_of<'a>(view: &'a View, owner: &'a Object) -> Vec<&'a Object> {
    let dependents = |owner: &'a Object| {
        let uid = owner.metadata().uid.iter();
        uid.flat_map(|uid| view.owned_by(uid)).map(AsRef::as_ref)
    };
    let mut all: Vec<&Object> = dependents(owner).collect();
    let indirect: Vec<&Object> = all.iter().copied().flat_map(dependents).collect();
    all.extend(indirect);
    all.retain(|it| {
        it.key().resource == PODS && view.built_in_workload_of(it).key() == owner.key()
    });
    all
}
