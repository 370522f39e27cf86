//! ReplicaSets and ReplicationControllers: keeps exactly the requested number of pods.

use std::time::Duration;

use coracle_api::resources::{
    PODS, REPLICA_SET, REPLICA_SETS, REPLICATION_CONTROLLER, REPLICATION_CONTROLLERS,
};
use coracle_api::{Gvk, ObjectKey};
use coracle_base::{Instant, LookupMap, Rng};

use self::moves::{DISMISSAL_DELAY, MOVE_CHECK_INTERVAL, MOVE_TIME_MAX};
use self::status::Counts;
use self::surplus::Ranking;
use crate::manager::ACTIONS_MAX;
use crate::object::{uncached_value_of, warning};
use crate::pod::PodEntry;
use crate::workload::{Batches, Hold, Owner, REST_PER_POD, owners_of};
use crate::{Action, Context, Controller, Outcome, Watch};

mod finished;
mod moves;
mod status;
mod surplus;

/// How long the status of a large set may lag behind its pods.
const STATUS_LAG_MAX: Duration = Duration::from_secs(1);

/// The state that the controller keeps for a set between reconciles.
#[derive(Debug, Default)]
struct Progress {
    batches: Batches,
    /// The backoff for pods that fail immediately after creation.
    hold: Hold,
    ranking: Ranking,
    /// The time after which the status is sent ahead of a full batch.
    status_due: Instant,
    /// Since when moving pods have waited for the next replacement, or have been back from an outage.
    moving_since: Option<Instant>,
}

/// The controller of ReplicaSets, or of ReplicationControllers.
#[derive(Debug)]
pub(crate) struct ReplicaSetController {
    name: &'static str,
    gvk: Gvk,
    watches: Vec<Watch>,
    rng: Rng,
    progress: LookupMap<ObjectKey, Progress>,
}

impl ReplicaSetController {
    /// Creates a ReplicaSet controller that generates pod names from `rng`.
    pub(crate) fn new(rng: Rng) -> Self {
        let watches = vec![
            Watch::own(REPLICA_SETS),
            Watch::of_metadata(PODS, |view, pod| {
                owners_of(view, pod, &REPLICA_SETS, "ReplicaSet")
            }),
        ];
        Self {
            name: "replicaset-controller",
            gvk: REPLICA_SET,
            watches,
            rng,
            progress: LookupMap::default(),
        }
    }

    /// Creates a controller for ReplicationControllers.
    pub(crate) fn of_replication_controllers(rng: Rng) -> Self {
        let watches = vec![
            Watch::own(REPLICATION_CONTROLLERS),
            Watch::of_metadata(PODS, |view, pod| {
                owners_of(view, pod, &REPLICATION_CONTROLLERS, "ReplicationController")
            }),
        ];
        Self {
            name: "replication-controller",
            gvk: REPLICATION_CONTROLLER,
            watches,
            ..Self::new(rng)
        }
    }
}

impl Controller for ReplicaSetController {
    fn name(&self) -> &'static str {
        self.name
    }

    fn watches(&self) -> Vec<Watch> {
        self.watches.clone()
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some(object) = context.view.object(key) else {
            self.progress.remove(key);
            return Outcome::default();
        };
        let value = uncached_value_of(object);
        let progress = self.progress.entry(key.clone()).or_default();
        let set = Owner {
            object,
            value: &value,
            gvk: self.gvk.clone(),
            finalizer: None,
        };
        let mut actions = set.claims(context.pods);
        // Settle ownership first, because the counts below are wrong until these patches are
        // applied.
        if !actions.is_empty() {
            return actions.into();
        }
        progress.batches.report(context, &set, &mut actions);
        let cohorts = context.pods.controlled_by(object);
        let failed: Vec<PodEntry> = cohorts
            .into_iter()
            .flat_map(|(_, cohort)| cohort.failed())
            .cloned()
            .collect();
        let held = progress.hold.note(context.now, object, &failed);
        if let Some((wait, Some(pod))) = &held {
            let message = format!(
                "Back-off {}s creating pods: pod {pod} failed as soon as it was created",
                wait.as_secs()
            );
            actions.push(warning(set.object, "BackOff", message));
            progress.batches.reset();
        }
        let held = held.map(|(wait, _)| wait);
        let counts = Counts::of(context, object, &value);
        let now = context.now.mono;
        if moves::is_any_waiting(context, &set, &counts) {
            let waited = now.saturating_since(*progress.moving_since.get_or_insert(now));
            if waited >= DISMISSAL_DELAY
                && let Some(dismissal) = moves::dismiss_stand_in(context, &set, &counts)
            {
                let is_refused =
                    |action: &Action| context.refusals.message(action.target()).is_some();
                let is_stuck = dismissal.iter().any(is_refused);
                actions.extend(dismissal);
                // The dismissal changes the counts, so the rest waits for the next reconcile. But
                // it must not wait for a dismissal that a webhook or a policy keeps refusing.
                if !is_stuck {
                    return actions.into();
                }
            }
            if waited >= MOVE_TIME_MAX {
                actions.extend(moves::cancel(context, &set));
            }
        } else {
            progress.moving_since = None;
        }
        let awaits_exit = moves::awaits_exit(context, &set, &counts);
        let finishing = finished::check(context, &set, &counts);
        let has_finished = finishing.is_some();
        actions.extend(finishing.into_iter().flatten());
        let is_waiting = awaits_exit || has_finished || counts.moving > 0;
        let move_check = is_waiting.then_some(MOVE_CHECK_INTERVAL);
        let before_scaling = actions.len();
        let scaled = !object.is_terminating()
            && scale(
                &set,
                context,
                &counts,
                held.is_some() || awaits_exit || has_finished,
                progress,
                &mut self.rng,
                &mut actions,
            );
        let status = status::of(context, object, &value, &counts);
        let requeue_after = [counts.next, held, move_check].into_iter().flatten().min();
        // A full batch and its Events leave no room for the status, so an overdue status goes
        // first.
        let is_overdue = actions.len() >= ACTIONS_MAX && context.now.mono >= progress.status_due;
        let place = if is_overdue {
            before_scaling
        } else {
            actions.len()
        };
        if place < ACTIONS_MAX {
            progress.status_due = context.now.mono + STATUS_LAG_MAX;
        }
        actions.splice(place..place, status);
        let rest = if scaled {
            Duration::ZERO
        } else {
            STATUS_LAG_MAX.min(REST_PER_POD * counts.all as u32)
        };
        Outcome {
            actions,
            requeue_after,
            rest,
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.progress.remove(key);
    }
}

/// Creates the missing pods (unless `is_held`) or deletes the surplus. Returns whether it did
/// either.
fn scale(
    set: &Owner<'_>,
    context: Context<'_>,
    counts: &Counts,
    is_held: bool,
    Progress {
        batches,
        ranking,
        moving_since,
        ..
    }: &mut Progress,
    rng: &mut Rng,
    actions: &mut Vec<Action>,
) -> bool {
    let replaced = moves::replaced(context, set, counts);
    if !replaced.is_empty() {
        *moving_since = None;
        batches.delete(&replaced, context.refusals, actions);
        return true;
    }
    let desired = counts.desired;
    if counts.active == desired {
        batches.reset();
        return false;
    }
    if counts.active > desired {
        let surplus = ranking.take(context, set, counts, counts.active - desired);
        batches.delete(&surplus, context.refusals, actions);
        return true;
    }
    if !is_held {
        batches.create(
            set.object,
            set.new_pods(context.view, rng)
                .take(desired - counts.active),
            actions,
        );
    }
    !is_held
}

#[cfg(test)]
mod tests;
