//! The status of a rollout: counts, conditions and the progress deadline.

use coracle_api::ObjectKey;
use coracle_api::typed::{Condition, Workload, WorkloadStatus};
use serde_json::{Value, json};

use super::Rollout;
use crate::object::{condition, count, patch_status, remove_condition};
use crate::{Failure, Verb};

const PROGRESSING: &str = "Progressing";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
const PAUSED: &str = "DeploymentPaused";
pub(super) const CREATE_ERROR: &str = "ReplicaSetCreateError";

/// Returns the message for a set whose creation the API server rejected.
pub(super) fn create_error(failure: &Failure) -> String {
    format!(
        "Failed to create new replica set {:?}: {}",
        failure.target.name, failure.status.message
    )
}

#[derive(Clone, Copy, Debug)]
struct Counts {
    replicas: i64,
    updated: i64,
    ready: i64,
    available: i64,
}

impl Counts {
    fn reported(status: WorkloadStatus<'_>) -> Self {
        let replicas = status.replicas();
        let updated = status.updated_replicas();
        Self {
            replicas,
            updated,
            ready: status.ready_replicas(),
            available: status.available_replicas(),
        }
    }

    fn is_ahead_of(self, before: Self) -> bool {
        self.updated > before.updated
            || self.replicas - self.updated < before.replicas - before.updated
            || self.ready > before.ready
            || self.available > before.available
    }
}

impl Rollout<'_> {
    fn counts(&self) -> Counts {
        Counts {
            replicas: self.sum(WorkloadStatus::replicas),
            updated: self
                .new
                .map_or(0, |index| self.sets[index].status().replicas()),
            ready: self.sum(WorkloadStatus::ready_replicas),
            available: self.sum(WorkloadStatus::available_replicas),
        }
    }

    /// Whether the new set has all pods, all are available, and no size is about to change.
    pub(super) fn is_rolled_out(&self) -> bool {
        let counts = self.counts();
        [counts.updated, counts.replicas, counts.available] == [self.replicas; 3]
            && self.sets.iter().all(|set| set.target == set.replicas)
    }

    /// Writes the counts and the `Available` condition, without evaluating progress.
    pub(super) fn report(&mut self) {
        let counts = self.counts();
        let (status, reason, message) =
            if counts.available >= self.replicas - self.max_unavailable.min(self.replicas) {
                (
                    "True",
                    "MinimumReplicasAvailable",
                    "Deployment has minimum availability.",
                )
            } else {
                (
                    "False",
                    "MinimumReplicasUnavailable",
                    "Deployment does not have minimum availability.",
                )
            };
        self.set_condition("Available", status, reason, message);

        let desired = json!({
            "observedGeneration": count(self.object.metadata().generation),
            "replicas": count(counts.replicas),
            "updatedReplicas": count(counts.updated),
            "readyReplicas": count(counts.ready),
            "availableReplicas": count(counts.available),
            "unavailableReplicas": count((self.total() - counts.available).max(0)),
            "terminatingReplicas": self.sum(|set| set.terminating_replicas().unwrap_or(0)),
            "conditions": if self.conditions.is_empty() { Value::Null } else { self.conditions.clone().into() },
        });
        // Skip the status if a collision count is already being written, since that patch makes the
        // revision that was read stale.
        if !self
            .actions
            .iter()
            .any(|action| action.target() == self.object.key() && action.verb() == Verb::Patch)
        {
            let status = patch_status(self.object, self.value, desired);
            self.actions
                .extend(status.map(|status| status.after(self.announced.take())));
        }
    }

    /// Updates the `Progressing` condition, checks the deadline, and writes the status.
    pub(super) fn report_progress(&mut self) {
        let now = self.context.now.wall;
        self.copy_failure();
        let Some(deadline) = self.deadline() else {
            remove_condition(&mut self.conditions, PROGRESSING);
            return self.report();
        };
        let counts = self.counts();
        let before = Counts::reported(Workload(self.value).status());
        let stored = condition(&self.conditions, PROGRESSING).json().clone();
        let current = Condition(&stored);
        let reason = Condition(&stored).reason();
        let was_complete = counts.replicas == counts.updated && reason == NEW_SET_AVAILABLE;

        let last_progress = current.last_update_time();
        let overdue = last_progress.is_some_and(|last| now >= last + deadline);
        let subject = self.subject();
        if !was_complete && reason != CREATE_ERROR {
            if self.is_rolled_out() {
                self.set_condition(
                    PROGRESSING,
                    "True",
                    NEW_SET_AVAILABLE,
                    &format!("{subject} has successfully progressed."),
                );
            } else if counts.is_ahead_of(before) {
                // Removing the condition forces a new `lastUpdateTime`, which restarts the
                // deadline. The transition time is restored below.
                remove_condition(&mut self.conditions, PROGRESSING);
                self.set_condition(
                    PROGRESSING,
                    "True",
                    "ReplicaSetUpdated",
                    &format!("{subject} is progressing."),
                );
                if let Some(new) = self.conditions.last_mut().filter(|_| current.is_true()) {
                    new["lastTransitionTime"] = stored["lastTransitionTime"].clone();
                }
            } else if reason == TIMED_OUT || (overdue && reason != NEW_SET_AVAILABLE) {
                self.set_condition(
                    PROGRESSING,
                    "False",
                    TIMED_OUT,
                    &format!("{subject} has timed out progressing."),
                );
            } else if let Some(last) = last_progress.filter(|_| !overdue) {
                // Nothing else would trigger a reconcile when the deadline passes.
                self.outcome.requeue_after = Some((last + deadline).saturating_since(now));
            }
        }
        self.report();
    }

    /// Records that a set is being created for the template. If the creation was rejected, the
    /// status reports the error until the set exists.
    pub(super) fn note_new_set(&mut self, set: &ObjectKey) {
        let refusal = self
            .context
            .refusals
            .last()
            .iter()
            .find(|one| one.target == *set && one.is_persistent());
        match refusal {
            _ if self.deadline().is_none() => {}
            Some(failure) => {
                self.set_condition(PROGRESSING, "False", CREATE_ERROR, &create_error(failure));
            }
            None => {
                let message = format!("Created new replica set {:?}", set.name);
                self.set_condition(PROGRESSING, "True", "NewReplicaSetCreated", &message);
                self.announced = Some(set.clone());
            }
        }
    }

    /// Records that an existing set has the current template.
    pub(super) fn note_found_set(&mut self) {
        if let Some(index) = self.new
            && self.deadline().is_some()
            && condition(&self.conditions, PROGRESSING)
                .present()
                .is_none_or(|old| old.reason() == CREATE_ERROR)
        {
            let message = format!(
                "Found new replica set {:?}",
                self.sets[index].object.key().name
            );
            self.set_condition(PROGRESSING, "True", "FoundNewReplicaSet", &message);
        }
    }

    /// Records a pause or resume. Pausing stops the progress deadline and resuming restarts it.
    pub(super) fn note_pause(&mut self) {
        if self.deadline().is_none() {
            return;
        }
        let reason = condition(&self.conditions, PROGRESSING).reason();
        if reason == TIMED_OUT {
            return;
        }
        if self.is_paused() && reason != PAUSED {
            self.set_condition(PROGRESSING, "Unknown", PAUSED, "Deployment is paused");
        } else if !self.is_paused() && reason == PAUSED {
            self.set_condition(
                PROGRESSING,
                "Unknown",
                "DeploymentResumed",
                "Deployment is resumed",
            );
        }
    }

    /// Copies the `ReplicaFailure` condition from the new set, or else from any set that has one.
    fn copy_failure(&mut self) {
        let newest = self.new.map(|index| &self.sets[index]);
        let mut failures = newest
            .into_iter()
            .chain(&self.sets)
            .map(|set| set.status().conditions().of_type("ReplicaFailure"));
        match failures
            .find(|one| one.exists())
            .map(|one| [one.status(), one.reason(), one.message()].map(str::to_owned))
        {
            Some([status, reason, message]) => {
                self.set_condition("ReplicaFailure", &status, &reason, &message);
            }
            None => remove_condition(&mut self.conditions, "ReplicaFailure"),
        }
    }

    /// Sets a condition unless it already has this status and reason. Deployment conditions also
    /// have a `lastUpdateTime`.
    fn set_condition(&mut self, r#type: &str, status: &str, reason: &str, message: &str) {
        let now = self.context.now.wall.rfc3339();
        let old = condition(&self.conditions, r#type);
        if old.status() == status && old.reason() == reason {
            return;
        }
        let transition = if old.status() == status {
            old.json()["lastTransitionTime"].clone()
        } else {
            now.as_str().into()
        };
        remove_condition(&mut self.conditions, r#type);
        self.conditions.push(json!({
            "type": r#type, "status": status, "reason": reason, "message": message,
            "lastUpdateTime": now, "lastTransitionTime": transition,
        }));
    }
}
