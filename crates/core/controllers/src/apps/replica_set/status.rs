//! The status of a ReplicaSet.

use std::time::Duration;

use coracle_api::resources::REPLICA_SETS;
use coracle_api::typed::Workload;
use coracle_api::{LabelSelector, Object};
use serde_json::{Value, json};

use crate::object::{
    condition, conditions_of, count, patch_status, remove_condition, set_condition,
};
use crate::workload::min_ready;
use crate::{Action, Context, Failure};

/// The pod counts of a set.
#[derive(Debug, Default)]
pub(super) struct Counts {
    /// `spec.replicas`.
    pub(super) replicas: usize,
    /// The replicas, and a replacement for each of them that is moving.
    pub(super) desired: usize,
    pub(super) all: usize,
    pub(super) active: usize,
    pub(super) available: usize,
    labeled: usize,
    ready: usize,
    pub(super) terminating: usize,
    pub(super) moving: usize,
    /// The moving pods that have a stand-in.
    pub(super) with_stand_in: Share,
    /// The time until the next pod becomes available through `minReadySeconds` alone.
    pub(super) next: Option<Duration>,
}

/// How much some pods contribute to the counts of their set.
#[derive(Debug, Default)]
pub(super) struct Share {
    pub(super) active: usize,
    pub(super) available: usize,
}

impl Counts {
    /// Sums the set's cohorts without reading individual pods, unless one is moving.
    pub(super) fn of(context: Context<'_>, object: &Object, value: &Value) -> Self {
        let template =
            LabelSelector::from_map(Workload(value).spec().template().metadata().labels().json());
        let mut counts = Self::default();
        for (labels, cohort) in context.pods.controlled_by(object) {
            let (available, next) = cohort.available(min_ready(value), context.now.wall);
            counts.all += cohort.pods().len();
            counts.active += cohort.active;
            counts.available += available;
            counts.labeled += if template.matches(labels) {
                cohort.active
            } else {
                0
            };
            counts.moving += cohort.moving;
            counts.ready += cohort.ready;
            counts.terminating += cohort.terminating;
            counts.next = counts.next.into_iter().chain(next).min();
            if cohort.moving == 0 {
                continue;
            }
            for entry in cohort.pods().filter(|entry| entry.has_stand_in()) {
                let is_available = entry.is_available(min_ready(value), context.now.wall);
                counts.with_stand_in.active += 1;
                counts.with_stand_in.available += usize::from(is_available);
            }
        }
        let replicas = Workload(value).spec().replicas().unwrap_or(1);
        counts.replicas = usize::try_from(replicas).unwrap_or(0);
        counts.desired = counts.replicas + counts.moving.min(counts.replicas);
        counts
    }
}

/// Returns the status patch, or `None` if the status is unchanged.
pub(super) fn of(
    context: Context<'_>,
    object: &Object,
    value: &Value,
    counts: &Counts,
) -> Option<Action> {
    let now = context.now.wall;
    let mut conditions = conditions_of(value);
    let is_off = counts.active != counts.desired;
    let failure = context
        .refusals
        .last()
        .iter()
        .find(|one| is_off && one.changes_pod_count() && one.is_persistent());
    match failure.map(Failure::describe) {
        // Each attempt's message names a different pod. Keep the first one, or every attempt would
        // write the status and trigger another reconcile.
        Some((reason, _)) if condition(&conditions, "ReplicaFailure").reason() == reason => {}
        Some((reason, message)) => set_condition(
            &mut conditions,
            "ReplicaFailure",
            "True",
            reason,
            &message,
            now,
        ),
        None => remove_condition(&mut conditions, "ReplicaFailure"),
    }
    // A pod and its stand-in count as one replica, which is ready if either is. A rollout would wait
    // for a second replica to go, and would give up one that a false alarm has made unavailable.
    let surplus = counts.active.saturating_sub(counts.replicas);
    let replicas = counts.active - surplus.min(counts.with_stand_in.active);
    let among_replicas = |pods: usize| count(pods.min(replicas) as i64);
    let desired = json!({
        "replicas": replicas,
        "fullyLabeledReplicas": among_replicas(counts.labeled),
        "readyReplicas": among_replicas(counts.ready),
        "availableReplicas": among_replicas(counts.available),
        // A ReplicationController has no such field.
        "terminatingReplicas": (object.key().resource == REPLICA_SETS).then_some(counts.terminating),
        "observedGeneration": count(object.metadata().generation),
        "conditions": if conditions.is_empty() { Value::Null } else { conditions.into() },
    });
    patch_status(object, value, desired)
}
