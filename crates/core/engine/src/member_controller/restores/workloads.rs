//! Stops the writers of a namespace for a restore, and starts them again.

use std::sync::Arc;

use coracle_api::Object;
use coracle_api::annotations::restore::RUNNING;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS};
use coracle_api::workload::end::PodEnd;
use coracle_controllers::volume_users;
use serde_json::Value;

use super::{Decision, Run, USER, claims, fail, rewrite_some};
use crate::member_controller::deletion_of;
use crate::recovery::namespace::hold;
use crate::recovery::namespace::objects::workloads;
use crate::recovery::namespace::planner::bound_volume;
use crate::recovery::namespace::record::{Phase, Subject};

/// Marks the workloads, which stops them, and the claims, which no further pod then mounts.
pub(super) fn hold(run: Run<'_>) -> Decision {
    let stopped = workloads(run.view, run.namespace()).filter(|workload| {
        let uid = workload.metadata().uid.as_ref();
        uid.is_some_and(|uid| run.plan.stops.contains(uid))
    });
    let objects = stopped.map(AsRef::as_ref).chain(replaced_claims(run));
    let changes = objects.filter_map(|object| {
        let value = object.value(None);
        let held = hold::held(&object.key().resource, &value, RUNNING);
        (hold::mark_of(&value) != Some(RUNNING)).then(|| (object, changed(&value, held)))
    });
    rewrite_some(run, changes).unwrap_or_else(|| find_pods(run))
}

fn replaced_claims(run: Run<'_>) -> impl Iterator<Item = &Object> {
    let replaced = run.plan.claims.iter().filter(|it| it.replaces_files);
    replaced.filter_map(move |it| claims::claim(run, &it.claim))
}

/// Records the pods that have mounted the claims, now that no further one can.
fn find_pods(run: Run<'_>) -> Decision {
    let mut plan = run.plan.clone();
    let is_forced = matches!(run.restore.subject, Subject::Claim { force: true, .. });
    let volumes = replaced_claims(run).filter_map(|claim| bound_volume(run.view, claim));
    for pod in volumes.flat_map(|volume| volume_users(run.view, volume)) {
        if pod.metadata().controller().is_none() && !is_forced {
            return fail(format!(
                "the pod {} uses a claim, and no controller would create it again",
                pod.key().name
            ));
        }
        if !is_of_stopped_workload(run, &pod) {
            plan.pods.extend(pod.metadata().uid.clone());
        }
    }
    // The pods of a StatefulSet stop one after another.
    let grace = awaited(Run { plan: &plan, ..run })
        .filter_map(|pod| pod.value(None)["spec"]["terminationGracePeriodSeconds"].as_u64());
    plan.grace_seconds = grace.fold(0, u64::saturating_add);
    Decision::Commit(run.enter_with(Phase::Stopping, &plan))
}

fn is_of_stopped_workload(run: Run<'_>, object: &Object) -> bool {
    let owner = object.metadata().controller();
    owner.is_some_and(|it| run.plan.controllers.contains(&it.uid))
}

/// Lists the pods whose end the restore waits for. A lost node never confirms that, but its pods
/// cannot reach the restored data either.
fn awaited(run: Run<'_>) -> impl Iterator<Item = &Arc<Object>> {
    let pods = run.view.list(&PODS, Some(run.namespace()));
    pods.filter(move |pod| {
        let uid = pod.metadata().uid.as_ref();
        (is_of_stopped_workload(run, pod) || uid.is_some_and(|uid| run.plan.pods.contains(uid)))
            && run.view.end_of(pod) == PodEnd::Awaited
    })
}

pub(super) fn first_awaited(run: Run<'_>) -> Option<&Arc<Object>> {
    awaited(run).next()
}

/// Waits until the pods have ended, so that they have saved what they hold.
pub(super) fn stop(run: Run<'_>) -> Decision {
    let mut others = run.plan.pods.iter().filter_map(|uid| run.view.by_uid(uid));
    if let Some(pod) = others.find(|pod| !pod.is_terminating()) {
        return Decision::Request {
            request: Box::new(deletion_of(pod, USER)),
            along: run.save(|_| {}),
            failure: format!("cannot stop the pod {}", pod.key().name),
        };
    }
    // A ReplicaSet creates pods until its Deployment has scaled it.
    let mut sets = run.view.list(&REPLICA_SETS, Some(run.namespace()));
    let is_running = |set: &&Arc<Object>| {
        is_of_stopped_workload(run, set) && set.value(None)["spec"]["replicas"] != 0
    };
    let blocker = match first_awaited(run) {
        Some(pod) => format!("the pod {}", pod.key().name),
        None => match sets.find(is_running) {
            Some(set) => format!("the ReplicaSet {}", set.key().name),
            None => return run.enter(Phase::SavingUndo),
        },
    };
    Decision::Blocked(format!(
        "{blocker} does not stop; if an operator starts it again, stop that first"
    ))
}

/// Returns the next step that removes marks, which starts the workloads.
pub(super) fn release(run: Run<'_>) -> Option<Decision> {
    change_marked(run, |_, value| hold::released(value))
}

/// Like [`release`], but leaves the workloads stopped, and says which backup would finish the job.
pub(super) fn leave_unfinished(run: Run<'_>, saved_at: &str) -> Option<Decision> {
    change_marked(run, |object, value| {
        hold::held(&object.key().resource, value, saved_at)
    })
}

fn change_marked(run: Run<'_>, change: impl Fn(&Object, &Value) -> Value) -> Option<Decision> {
    let claims = run
        .view
        .list(&PERSISTENT_VOLUME_CLAIMS, Some(run.namespace()));
    let objects = claims.chain(workloads(run.view, run.namespace()));
    let changes = objects.filter_map(|object| {
        let value = object.value(None);
        let is_marked = hold::mark_of(&value) == Some(RUNNING);
        is_marked.then(|| (&**object, changed(&value, change(object, &value))))
    });
    rewrite_some(run, changes)
}

/// Counts a change of the `spec`, as the API server would.
fn changed(before: &Value, mut after: Value) -> Value {
    if let Some(generation) = before["metadata"]["generation"].as_i64()
        && before["spec"] != after["spec"]
    {
        after["metadata"]["generation"] = (generation + 1).into();
    }
    after
}
