//! Jobs: pods that run until enough of them have succeeded, or too many have failed.
//!
//! A reconcile counts the terminated pods (`tally.rs`), decides whether the Job is finished
//! (`verdict.rs`), creates and deletes pods (`scale.rs`), and writes the status. Each action can
//! fail independently, so actions depend only on the stored status, never on the one written in the
//! same reconcile. The rules follow
//! <https://kubernetes.io/docs/concepts/workloads/controllers/job/>.

mod policy;
mod scale;
mod tally;
#[cfg(test)]
mod tests;
mod verdict;

pub(crate) use self::policy::is_last_attempt;

use std::time::Duration;

use coracle_api::resources::{JOB, JOBS, NAMESPACES, PODS};
use coracle_api::typed::Job;
use coracle_api::{Object, ObjectKey, Uid};
use coracle_base::{LookupMap, Rng, Timestamp};
use coracle_store::View;
use serde_json::{Value, json};

use self::scale::Backoff;
use self::tally::Tally;
use self::verdict::Verdict;
use crate::manager::ACTIONS_MAX;
use crate::object::{
    condition, count, notice, patch_status, read, set_condition, set_finalizer, value_of, warning,
};
use crate::pod::PodEntry;
use crate::workload::{Batches, Owner, REST_PER_POD, owners_of};
use crate::{Action, Context, Controller, Outcome, Watch};

/// The finalizer that keeps a pod until the Job's status has counted it.
const TRACKING: &str = "batch.kubernetes.io/job-tracking";
/// The annotation and the label with a pod's index.
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The annotations with the number of counted and ignored failures that an index had before this
/// pod.
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// The in-memory state of a running Job. A new leader starts without it, which can shorten one
/// backoff.
#[derive(Debug, Default)]
struct Progress {
    uid: Option<Uid>,
    batches: Batches,
    backoff: Backoff,
}

/// The Job controller. Its keys are Jobs, and pods whose tracking finalizer no Job needs any more.
#[derive(Debug)]
pub(crate) struct JobController {
    rng: Rng,
    progress: LookupMap<ObjectKey, Progress>,
}

impl JobController {
    /// Creates a controller that generates pod names from `rng`.
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            progress: LookupMap::default(),
        }
    }
}

impl Controller for JobController {
    fn name(&self) -> &'static str {
        "job-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::of(JOBS, keys_of_job),
            Watch::of(PODS, keys_of_pod),
            Watch::of(NAMESPACES, keys_of_namespace),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Context { view, now, .. } = context;
        if key.resource == PODS {
            let pod = view.object(key).filter(|pod| is_abandoned(view, pod));
            return Vec::from_iter(pod.map(|pod| set_finalizer(pod, TRACKING, false))).into();
        }
        let Some((object, value)) =
            read(view, key).filter(|(_, job)| is_ours(Job(job)) && Job(job).finished().is_none())
        else {
            self.progress.remove(key);
            return Outcome::default();
        };
        let progress = self.progress.entry(key.clone()).or_default();
        if progress.uid != object.metadata().uid {
            *progress = Progress {
                uid: object.metadata().uid.clone(),
                ..Progress::default()
            };
        }
        let job = Owner {
            object: &object,
            value: &value,
            gvk: JOB,
            finalizer: Some(TRACKING),
        };
        let mut actions = Vec::new();
        let pods = job.claim(context.pods, &mut actions);
        if !actions.is_empty() {
            return actions.into();
        }
        let stored = Verdict::stored(Job(&value));
        let tally = Tally::of(&job, &pods, stored.as_ref());
        let verdict = stored
            .clone()
            .or_else(|| Verdict::reach(Job(&value), &tally, now.wall));
        write_status(&job, &tally, verdict.as_ref(), now.wall, &mut actions);
        progress.batches.report(context, &job, &mut actions);
        let before = actions.len();
        let mut wake = None;
        // Pods are deleted only once the verdict is stored. Until then, a new verdict merely stops
        // scaling.
        if stored.is_some() {
            progress
                .batches
                .delete(&tally.active, context.refusals, &mut actions);
        } else if verdict.is_none() && !object.is_terminating() {
            let retry = scale::scale(context, &job, &tally, progress, &mut self.rng, &mut actions);
            wake = retry
                .into_iter()
                .chain(verdict::deadline(Job(&value)))
                .min();
        }
        // Only pods that the stored status has counted may lose their finalizer.
        actions.extend(set_tracked(context, tally.counted.iter().copied(), false));
        let rest = if actions.len() > before {
            Duration::ZERO
        } else {
            REST_PER_POD * pods.len() as u32
        };
        Outcome {
            actions,
            requeue_after: wake.map(|at| at.saturating_since(now.wall)),
            rest,
        }
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.progress.remove(key);
    }
}

fn is_ours(job: Job<'_>) -> bool {
    job.spec()
        .managed_by()
        .is_none_or(|name| name == "kubernetes.io/job-controller")
}

fn is_tracked(pod: &Object) -> bool {
    pod.metadata().has_finalizer(TRACKING)
}

/// Adds the tracking finalizer to a batch of these pods, or removes it.
fn set_tracked<'a>(
    context: Context<'_>,
    pods: impl Iterator<Item = &'a PodEntry>,
    is_tracked: bool,
) -> Vec<Action> {
    let batch = context
        .refusals
        .pick(pods, ACTIONS_MAX, |entry| entry.object.key());
    batch
        .into_iter()
        .map(|entry| set_finalizer(&entry.object, TRACKING, is_tracked))
        .collect()
}

/// Whether this controller or an external one is still counting the Job's pods.
fn is_counting(view: &View, job: &Uid) -> bool {
    view.by_uid(job)
        .and_then(|job| value_of(view, job))
        .is_some_and(|job| !is_ours(Job(&job)) || Job(&job).finished().is_none())
}

fn is_abandoned(view: &View, pod: &Object) -> bool {
    is_tracked(pod)
        && pod.metadata().controller().is_none_or(|owner| {
            owner.kind == "Job"
                && owner.api_version == "batch/v1"
                && (!is_counting(view, &owner.uid) || is_namespace_terminating(view, pod))
        })
}

/// Whether a pod is being deleted along with its namespace. A terminating namespace deletes pods
/// before Jobs and admits no new pods, so a pod that waited for its replacement would stay forever.
fn is_namespace_terminating(view: &View, pod: &Object) -> bool {
    pod.is_terminating()
        && view
            .object(&ObjectKey::new(NAMESPACES, "", &pod.key().namespace))
            .is_some_and(|namespace| namespace.is_terminating())
}

fn keys_of_namespace(view: &View, namespace: &Object) -> Vec<ObjectKey> {
    if !namespace.is_terminating() {
        return Vec::new();
    }
    let pods = view.list(&PODS, Some(&namespace.key().name));
    pods.filter(|pod| is_abandoned(view, pod))
        .map(|pod| pod.key().clone())
        .collect()
}

fn keys_of_job(view: &View, job: &Object) -> Vec<ObjectKey> {
    let mut keys = vec![job.key().clone()];
    if let Some(uid) = job
        .metadata()
        .uid
        .as_ref()
        .filter(|uid| !is_counting(view, uid))
    {
        let pods = view
            .owned_by(uid)
            .filter(|pod| pod.key().resource == PODS && is_tracked(pod));
        keys.extend(pods.map(|pod| pod.key().clone()));
    }
    keys
}

fn keys_of_pod(view: &View, pod: &Object) -> Vec<ObjectKey> {
    let mut keys = owners_of(view, pod, &JOBS, "Job");
    keys.extend(is_abandoned(view, pod).then(|| pod.key().clone()));
    keys
}

fn write_status(
    job: &Owner<'_>,
    tally: &Tally<'_>,
    verdict: Option<&Verdict>,
    now: Timestamp,
    actions: &mut Vec<Action>,
) {
    let spec = Job(job.value).spec();
    let old = Job(job.value).status();
    let mut status = tally.status(Job(job.value));
    status["active"] = count(tally.active.len() as i64);
    status["ready"] = tally
        .active
        .iter()
        .filter(|entry| entry.pod.is_ready())
        .count()
        .into();
    status["terminating"] = tally.terminating.len().into();
    let mut conditions = old.conditions().json().to_vec();
    let was_suspended = condition(&conditions, "Suspended").status() == "True";
    let suspended = spec.suspend() == Some(true) && verdict.is_none();
    // Clearing the start time restarts `activeDeadlineSeconds` when the Job is resumed.
    if suspended {
        status["startTime"] = Value::Null;
    } else if old.start_time().is_none() {
        status["startTime"] = now.rfc3339().into();
    }
    let mut set = |name: &str, value: &str, reason: &str, message: &str| {
        if condition(&conditions, name).status() != value {
            set_condition(&mut conditions, name, value, reason, message, now);
            for condition in conditions
                .iter_mut()
                .filter(|condition| condition["type"] == name)
            {
                condition["lastProbeTime"] = now.rfc3339().into();
            }
        }
    };
    let mut event = None;
    if let Some(Verdict {
        succeeded,
        reason,
        message,
    }) = verdict
    {
        set(
            if *succeeded {
                "SuccessCriteriaMet"
            } else {
                "FailureTarget"
            },
            "True",
            reason,
            message,
        );
        if tally.is_all_counted && *succeeded {
            set("Complete", "True", reason, message);
            // A new leader's clock may be behind, and the API server rejects a completion time
            // before the start time.
            let start = old.start_time().unwrap_or(now);
            status["completionTime"] = now.max(start).rfc3339().into();
            event = Some(notice(job.object, "Completed", "Job completed"));
        } else if tally.is_all_counted {
            set("Failed", "True", reason, message);
            event = Some(warning(
                job.object,
                verdict::event_reason(reason),
                message.clone(),
            ));
        }
    } else if suspended != was_suspended {
        let (value, reason, message) = if suspended {
            ("True", "Suspended", "Job suspended")
        } else {
            ("False", "Resumed", "Job resumed")
        };
        set("Suspended", value, &format!("Job{reason}"), message);
        event = Some(notice(job.object, reason, message));
    }
    if !conditions.is_empty() {
        status["conditions"] = json!(conditions);
    }
    actions.extend(patch_status(job.object, job.value, status));
    actions.extend(event.map(|event| event.after([job.object.key().clone()])));
}
