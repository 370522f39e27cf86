//! Maintains the status of PodDisruptionBudgets, on which eviction decisions are based.
//!
//! An eviction writes the budget together with the pod, so a status computed before the eviction is
//! rejected as a conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::{POD_DISRUPTION_BUDGETS, PODS, REPLICA_SETS};
use coracle_api::typed::{FromJson, PodDisruptionBudget, PodDisruptionBudgetSpec};
use coracle_api::{ObjectKey, OwnerReference};
use coracle_base::{Collect as _, Timestamp};
use coracle_store::View;
use serde_json::{Map, Value, json};

use crate::autoscaling::scale::{Scale, ScaleError};
use crate::object::{
    conditions_of, notice, patch_status, read, selecting, selector_of, set_condition, warning,
};
use crate::pod::PodEntry;
use crate::workload::share;
use crate::{Context, Controller, Outcome, Watch};

const CONDITION: &str = "DisruptionAllowed";
/// How long a pod in `status.disruptedPods` counts as unhealthy while its deletion is pending.
const DELETION_WAIT: Duration = Duration::from_mins(2);
/// The delay before recomputing a budget whose pods have an owner with no readable scale.
const RETRY: Duration = Duration::from_secs(30);
/// The minimum pause after a reconcile, per selected pod.
const REST_PER_POD: Duration = Duration::from_micros(20);

#[derive(Debug)]
pub(crate) struct DisruptionController;

impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(POD_DISRUPTION_BUDGETS),
            Watch::of_metadata(PODS, |view, pod| {
                selecting(view, &POD_DISRUPTION_BUDGETS, pod)
            }),
        ]
    }

    fn reconcile(
        &mut self,
        Context {
            view, pods, now, ..
        }: Context<'_>,
        key: &ObjectKey,
    ) -> Outcome {
        let Some((object, budget)) = read(view, key) else {
            return Outcome::default();
        };
        let selector = selector_of(&budget);
        let generation = object.metadata().generation;
        let pods = pods.selected(&key.namespace, &selector);
        // Entries that are still valid are removed from `stale` below. The rest are deleted from
        // the status.
        let mut stale = PodDisruptionBudget(&budget)
            .status()
            .disrupted_pods()
            .as_object()
            .cloned()
            .unwrap_or_default();
        let mut healthy = 0;
        let mut waits = Vec::new();
        for entry in pods.iter().filter(|entry| !entry.is_terminating()) {
            let name = &*entry.object.key().name;
            let since = stale.get(name).and_then(<Option<Timestamp>>::from_json);
            match since
                .and_then(|since| DELETION_WAIT.checked_sub(now.wall.saturating_since(since)))
            {
                Some(left) if !left.is_zero() => {
                    stale.remove(name);
                    waits.push(left);
                }
                // A pod with a stand-in is on a suspect node, and may be dead although it still
                // looks ready. Counting it could allow the eviction of the stand-in, which may be
                // the only one of the two that serves.
                _ => healthy += i64::from(entry.pod.is_ready() && !entry.has_stand_in()),
            }
        }
        let (mut status, reason, message, event) = match counts(
            view,
            &key.namespace,
            PodDisruptionBudget(&budget).spec(),
            &pods,
        ) {
            Ok((expected, desired)) => {
                let allowed = if expected > 0 {
                    (healthy - desired).max(0)
                } else {
                    0
                };
                let status = json!({
                    "observedGeneration": generation, "expectedPods": expected, "desiredHealthy": desired,
                    "currentHealthy": healthy, "disruptionsAllowed": allowed,
                });
                let has_bare_pod = pods
                    .iter()
                    .any(|pod| pod.object.metadata().controller().is_none());
                let event = if has_bare_pod
                    && !PodDisruptionBudget(&budget)
                        .spec()
                        .min_available()
                        .is_number()
                {
                    let error = "the budget selects pods without a controller, which only a number in minAvailable can count";
                    Some(warning(&object, "UnmanagedPods", error))
                } else {
                    pods.is_empty()
                        .then(|| notice(&object, "NoPods", "No matching pods found"))
                };
                (
                    status,
                    if allowed > 0 {
                        "SufficientPods"
                    } else {
                        "InsufficientPods"
                    },
                    String::new(),
                    event,
                )
            }
            Err(error) => {
                // Without an expected count, fail safe and allow no disruptions.
                waits.push(RETRY);
                let message = format!("Failed to calculate the number of expected pods: {error}");
                (
                    json!({"disruptionsAllowed": 0}),
                    "SyncFailed",
                    error.to_string(),
                    Some(warning(&object, "CalculateExpectedPodCountFailed", message)),
                )
            }
        };
        let mut conditions = conditions_of(&budget);
        let holds = if status["disruptionsAllowed"] == 0 {
            "False"
        } else {
            "True"
        };
        set_condition(
            &mut conditions,
            CONDITION,
            holds,
            reason,
            &message,
            now.wall,
        );
        for own in conditions
            .iter_mut()
            .filter(|condition| condition["type"] == CONDITION)
        {
            own["observedGeneration"] = generation.into();
        }
        status["conditions"] = conditions.into();
        if !stale.is_empty() {
            status["disruptedPods"] = stale
                .into_iter()
                .map(|(name, _)| (name, Value::Null))
                .collect::<Map<_, _>>()
                .into();
        }
        Outcome {
            actions: patch_status(&object, &budget, status).map_or_else(Vec::new, |write| {
                [write]
                    .into_iter()
                    .chain(event.map(|event| event.after([key.clone()])))
                    .collect()
            }),
            requeue_after: waits.into_iter().min(),
            rest: REST_PER_POD * pods.len() as u32,
        }
    }
}

/// Computes `expectedPods` and `desiredHealthy`.
fn counts(
    view: &View,
    namespace: &str,
    spec: PodDisruptionBudgetSpec<'_>,
    pods: &[PodEntry],
) -> Result<(i64, i64), ScaleError> {
    let least = spec.min_available();
    let most = spec.max_unavailable();
    if let Some(least) = least.as_i64() {
        return Ok((pods.len() as i64, least));
    }
    if least.is_null() && most.is_null() {
        return Ok((0, 0));
    }
    let scale_of = |owner: &OwnerReference| {
        Scale::of(
            view,
            namespace,
            &owner.api_version,
            &owner.kind,
            &owner.name,
        )
    };
    let owners = pods
        .iter()
        .filter_map(|pod| pod.object.metadata().controller())
        .map(|one| (&one.uid, one))
        .collect_map();
    let mut sizes = BTreeMap::new();
    for owner in owners.into_values() {
        let own = scale_of(owner)?;
        // Use the Deployment's size, because its ReplicaSets together are larger during a rollout.
        let parent = own.object.metadata().controller().filter(|parent| {
            own.object.key().resource == REPLICA_SETS && parent.kind == "Deployment"
        });
        let scale = parent.map(scale_of).transpose()?.unwrap_or(own);
        sizes.insert(scale.object.key().clone(), scale.desired);
    }
    let expected = sizes.values().sum::<i64>().min(i32::MAX.into());
    let desired =
        share(least, expected, true).or_else(|| Some(expected - share(most, expected, true)?));
    Ok((expected, desired.unwrap_or(expected).max(0)))
}
