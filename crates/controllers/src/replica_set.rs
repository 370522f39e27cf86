//! ReplicaSets and ReplicationControllers: as many pods as asked for, no more and no fewer.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::{PODS, REPLICA_SET, REPLICA_SETS, REPLICATION_CONTROLLER, REPLICATION_CONTROLLERS};
use coracle_api::{Gvk, ObjectKey};
use coracle_base::Rng;

use crate::object::{number, read};
use crate::pod::PodEntry;
use crate::workload::{Batches, Hold, REST_PER_POD, Workload, first_to_go, min_ready, owners_of};
use crate::{Action, Context, Controller, EventType, Failure, Outcome, Watch};

mod status;

/// The controller's memory of a set between reconciles.
#[derive(Debug, Default)]
struct Progress {
    batches: Batches,
    /// Pods that failed as soon as they were there.
    hold: Hold,
}

/// The controller of ReplicaSets, or of ReplicationControllers.
#[derive(Debug)]
pub struct ReplicaSetController {
    name: &'static str,
    gvk: Gvk,
    watches: Vec<Watch>,
    rng: Rng,
    progress: BTreeMap<ObjectKey, Progress>,
}

impl ReplicaSetController {
    /// A controller that draws pod names from `rng`.
    pub fn new(rng: Rng) -> Self {
        let watches = vec![
            Watch::own(REPLICA_SETS),
            Watch::of(PODS, |view, pod| owners_of(view, pod, &REPLICA_SETS, "ReplicaSet")),
        ];
        Self { name: "replicaset-controller", gvk: REPLICA_SET, watches, rng, progress: BTreeMap::new() }
    }

    /// The same for ReplicationControllers.
    pub fn of_replication_controllers(rng: Rng) -> Self {
        let watches = vec![
            Watch::own(REPLICATION_CONTROLLERS),
            Watch::of(PODS, |view, pod| owners_of(view, pod, &REPLICATION_CONTROLLERS, "ReplicationController")),
        ];
        Self { name: "replication-controller", gvk: REPLICATION_CONTROLLER, watches, ..Self::new(rng) }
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
        let Some((object, value)) = read(context.view, key) else {
            self.progress.remove(key);
            return Outcome::default();
        };
        let progress = self.progress.entry(key.clone()).or_default();
        let set = Workload { object: &object, value: &value, gvk: self.gvk.clone(), finalizer: None };
        let mut actions = Vec::new();
        let pods = set.claim(context.view, &mut actions);
        if !actions.is_empty() {
            return actions.into();
        }
        progress.batches.report(context.view, &set, &mut actions);
        let held = progress.hold.note(context.now, &object, &pods);
        if let Some((wait, Some(pod))) = &held {
            let message =
                format!("Back-off {}s creating pods: pod {pod} failed as soon as it was created", wait.as_secs());
            actions.push(set.event(EventType::Warning, "BackOff", message));
            progress.batches.start_over();
        }
        let held = held.map(|(wait, _)| wait);
        let active: Vec<PodEntry> = pods.iter().filter(|entry| entry.is_active()).cloned().collect();
        let before_scaling = actions.len();
        let scaled = object.metadata().deletion_timestamp.is_none()
            && scale(&set, context, &active, held.is_some(), &mut progress.batches, &mut self.rng, &mut actions);
        let (status, next) = status::of(context, &object, &value, &active, &pods, progress.batches.failure.as_ref());
        let requeue_after = [next, held].into_iter().flatten().min();
        // A refused action ends the list, so the condition about a lasting refusal goes before the next attempt.
        let place = if progress.batches.failure.is_some() { before_scaling } else { actions.len() };
        actions.splice(place..place, status);
        let rest = if scaled { Duration::ZERO } else { REST_PER_POD * pods.len() as u32 };
        Outcome { actions, requeue_after, rest }
    }

    fn refused(&mut self, key: &ObjectKey, failures: &[Failure]) {
        if let Some(progress) = self.progress.get_mut(key) {
            if progress.batches.failure.is_some() && failures.iter().any(|failure| failure.target == *key) {
                // The pods behind the refused status were not attempted. They go first next time.
                progress.batches = Batches::default();
            }
            progress.batches.refused(failures);
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.progress.remove(key);
    }
}

/// Creates the missing pods (unless `is_held`) or deletes the surplus. Returns whether it did either.
fn scale(
    set: &Workload<'_>,
    context: Context<'_>,
    active: &[PodEntry],
    is_held: bool,
    batches: &mut Batches,
    rng: &mut Rng,
    actions: &mut Vec<Action>,
) -> bool {
    let wanted = usize::try_from(number(&set.value["spec"]["replicas"], 1)).unwrap_or(0);
    if active.len() == wanted {
        batches.start_over();
        batches.failure = None;
        return false;
    }
    if active.len() > wanted {
        let surplus = first_to_go(context, set.object, min_ready(set.value), active, active.len() - wanted);
        batches.delete(&surplus, actions);
        return true;
    }
    if !is_held {
        let generate_name = format!("{}-", set.object.key().name);
        batches.create(set.object, (active.len()..wanted).map(|_| set.new_pod(&generate_name, rng)), actions);
    }
    !is_held
}

#[cfg(test)]
mod tests;
