//! Explains why a workload lacks pods. The cause is usually in one of its pods.

use coracle_api::Fields;
use coracle_api::annotations::scale_to_zero::ANNOTATION;
use coracle_api::phrases;
use coracle_api::resources::{JOBS, PODS, REPLICA_SETS};
use coracle_api::typed::{AnyObject, CronJob, Event, Job, Pod, Workload};
use coracle_controllers::mobility::{has_stand_in, is_active};
use serde_json::Value;

use crate::finding::{Finding, Relevance};
use crate::value::{HasMessage, name, pluralize, target};
use crate::view::to_json;
use crate::{AuthorizedView, loopback, pod};

/// Returns a workload's desired, current, available and up-to-date pod counts.
fn counts(kind: &str, workload: Workload<'_>) -> [i64; 4] {
    let replicas = workload.spec().replicas().unwrap_or(0);
    let status = workload.status();
    match kind {
        "DaemonSet" => [
            status.desired_number_scheduled(),
            status.current_number_scheduled(),
            status.number_available(),
            status.updated_number_scheduled(),
        ],
        "Deployment" | "StatefulSet" => [
            replicas,
            status.replicas(),
            status.available_replicas(),
            status.updated_replicas(),
        ],
        _ => [
            replicas,
            status.replicas(),
            status.available_replicas(),
            status.replicas(),
        ],
    }
}

/// Returns whether the counts describe the workload's latest change.
fn is_observed(workload: Workload<'_>) -> bool {
    workload.status().observed_generation() >= workload.metadata().generation()
}

fn is_complete(workload: Workload<'_>, [desired, present, available, updated]: [i64; 4]) -> bool {
    let strategy = workload.spec().update_strategy();
    // `OnDelete` and partitions keep pods on the old revision on purpose, so those do not count as
    // pending.
    let held_back = if strategy.r#type() == "OnDelete" {
        desired
    } else {
        strategy.rolling_update().partition().unwrap_or(0)
    };
    available >= desired && present == desired && updated.saturating_add(held_back) >= desired
}

/// Returns whether a workload of this kind has finished rolling out.
///
/// Its controller must have observed the latest change, and it must have exactly the desired number
/// of pods, all available. A workload that an unfinished restore has stopped or half replaced is
/// never rolled out.
pub fn is_rolled_out(kind: &str, object: &Value) -> bool {
    let workload = Workload(object);
    is_observed(workload)
        && is_complete(workload, counts(kind, workload))
        && workload.metadata().unfinished_restore().is_none()
}

/// Returns whether an object of this kind may still have pods of an earlier version.
///
/// That is possible even after a successful wait, because a paused rollout, a partition and the
/// strategy `OnDelete` keep such pods.
pub fn may_have_outdated_pods(kind: &str, object: &Value) -> bool {
    let workload = Workload(object);
    let [_, present, _, updated] = counts(kind, workload);
    let has_versions = matches!(kind, "Deployment" | "StatefulSet" | "DaemonSet");
    has_versions && (!is_observed(workload) || updated < present)
}

/// Explains a Deployment, ReplicaSet, ReplicationController, StatefulSet or DaemonSet.
pub(crate) fn replicated(view: &AuthorizedView<'_>, workload: Workload<'_>) -> Finding {
    let kind = AnyObject(workload.json()).kind();
    let spec = workload.spec();
    let status = workload.status();
    if !is_observed(workload) {
        let waiting = || {
            Finding::waiting(format!(
                "The controller has not acted on the last change of the {kind} yet."
            ))
        };
        return rejection(view, workload.json()).unwrap_or_else(waiting);
    }
    let counts @ [desired, present, available, updated] = counts(kind, workload);
    let is_complete = is_complete(workload, counts);
    let mut pods = view.owned(PODS, workload.json());
    if kind == "Deployment" {
        for set in view.owned(REPLICA_SETS, workload.json()) {
            pods.extend(view.owned(
                PODS,
                &set.fields(Fields::Only(&[("metadata", Fields::All)])),
            ));
        }
    }
    // A pod on a suspect node gets a stand-in on another node. Once enough other pods are ready,
    // the suspect pod no longer makes the workload unhealthy.
    if pods.iter().any(|pod| has_stand_in(pod)) {
        let others = pods
            .iter()
            .filter(|pod| is_active(pod) && !has_stand_in(pod));
        let ready = others.filter(|pod| Pod(&to_json(pod)).is_ready()).count();
        if ready as i64 >= desired {
            pods.retain(|pod| !has_stand_in(pod));
        }
    }
    // The status keeps counting the pods on a lost machine until its node's grace period ends, so
    // subtract them.
    let lost = pods.iter().filter(|pod| {
        view.unreachable_member(pod.attribute("spec.nodeName"))
            .is_some()
            && !pod.is_terminating()
            && Pod(&to_json(pod)).is_ready()
    });
    let available = available
        .saturating_sub_unsigned(lost.count() as u64)
        .max(0);
    let summary = format!(
        "The {kind} wants {}: {available} available, {updated} up to date.",
        pluralize(desired, "pod")
    );
    // An evicted pod remains after it has been replaced, and is no problem once the rollout is
    // complete.
    pods.retain(|pod| !is_complete || pod.attribute("status.phase") != "Failed");
    // Likewise, a deleted pod on a lost node remains until that node returns and confirms that the
    // pod has ended. Ignore it once enough other pods exist.
    let staying = pods.iter().filter(|pod| !pod.is_terminating()).count();
    if staying as i64 >= desired && is_complete {
        pods.retain(|pod| {
            !pod.is_terminating()
                || pod::node_problem(view, pod.attribute("spec.nodeName")).is_none()
        });
    }
    let rejected = if present < desired || updated < desired {
        rejection(view, workload.json())
    } else {
        None
    };
    let namespace = workload.metadata().namespace();
    let finding = match (pod::worst(view, &pods), rejected) {
        (Some(finding), _) if finding.relevance == Relevance::Failing => finding,
        (worst, _) if is_complete => {
            if let Some(finding) = pod::with_failing_handler(view, &pods) {
                return finding.detail(summary);
            }
            let terminating = worst.filter(|finding| finding.relevance == Relevance::Lingering);
            let terminating = terminating
                .map(|finding| format!("An old pod is still terminating: {}", finding.cause));
            let healthy = scaled_to_zero(workload).unwrap_or_else(|| Finding::healthy(summary));
            let newest = pods.iter().rfind(|pod| !pod.is_terminating());
            let hidden = newest.and_then(|pod| loopback::remark(Pod(&to_json(pod))));
            return terminating
                .into_iter()
                .chain(hidden)
                .fold(healthy, Finding::detail);
        }
        (_, Some(finding)) | (Some(finding), None) => finding,
        _ if spec.paused() => Finding::waiting("The rollout is paused.").run(
            "Resume it.",
            format!("kubectl rollout resume {}", target(workload.json())),
        ),
        _ if !view.may_list(PODS, namespace)
            || (kind == "Deployment" && !view.may_list(REPLICA_SETS, namespace))
            || status.conditions().of_type("Progressing").status() == "False" =>
        {
            Finding::unknown(
                "the rollout is incomplete, and no pod that you may read shows a problem",
            )
        }
        _ => Finding::waiting("The rollout is in progress."),
    };
    finding.detail(summary)
}

/// Explains a Deployment that has no replicas until a client connects.
pub(crate) fn scaled_to_zero(workload: Workload<'_>) -> Option<Finding> {
    let is_annotated = AnyObject(workload.json()).kind() == "Deployment"
        && workload.metadata().annotations().get(ANNOTATION).is_some();
    (is_annotated && workload.spec().replicas() == Some(0)).then(|| {
        Finding::healthy(format!(
            "Deployment {} has scaled to zero, and the next connection starts it.",
            workload.metadata().name()
        ))
    })
}

/// Explains why the API server rejects a workload's pods or Jobs, for example because of a quota, a
/// policy or a missing ServiceAccount.
fn rejection(view: &AuthorizedView<'_>, object: &Value) -> Option<Finding> {
    let failure = AnyObject(object).conditions().of_type("ReplicaFailure");
    let events = if failure.is_true() {
        Vec::new()
    } else {
        view.events(object)
    };
    let event = events
        .first()
        .map(Event)
        .filter(|event| event.reason() == "FailedCreate");
    let message = if failure.is_true() {
        failure.message_or_reason()
    } else {
        event?.message_or_reason()
    };
    // A StatefulSet uses the same reason when it is only waiting and has not sent a request.
    if phrases::is_pod_waiting(message) {
        let finding = Finding::waiting(format!("{message}."));
        return Some(finding.advise("The StatefulSet creates the pod when that object is gone."));
    }
    let finding = Finding::failing(format!(
        "The API server rejects the pods of the {}: {message}.",
        AnyObject(object).kind()
    ));
    Some(finding.advise("Correct the template, or the object that this message names."))
}

pub(crate) fn job(view: &AuthorizedView<'_>, job: Job<'_>) -> Finding {
    if job.status().conditions().of_type("Complete").is_true() {
        return Finding::healthy("The Job has completed.");
    }
    let failed = job.status().conditions().of_type("Failed");
    let worst = pod::worst(view, &view.owned(PODS, job.json()));
    if failed.is_true() {
        let end = format!("The Job has failed: {}.", failed.message_or_reason());
        // A Job that exceeds its deadline kills its pods, so their failures are not the cause.
        return match worst.filter(|finding| {
            finding.relevance == Relevance::Failing && failed.reason() != "DeadlineExceeded"
        }) {
            Some(finding) => finding.detail(end),
            None => Finding::failing(end).advise("Fix the cause and recreate the Job."),
        };
    }
    suspension(job.json(), job.spec().suspend())
        .or(worst)
        .or_else(|| rejection(view, job.json()))
        .unwrap_or_else(|| match job.status().ready().unwrap_or(0) {
            0 => Finding::waiting("The Job has no ready pod yet."),
            ready => Finding::healthy(format!("The Job is running {}.", pluralize(ready, "pod"))),
        })
}

pub(crate) fn cron_job(view: &AuthorizedView<'_>, cron_job: CronJob<'_>) -> Finding {
    if let Some(finding) = suspension(cron_job.json(), cron_job.spec().suspend())
        .or_else(|| rejection(view, cron_job.json()))
    {
        return finding;
    }
    if let Some(newest) = view
        .owned(JOBS, cron_job.json())
        .last()
        .map(|job| to_json(job))
    {
        return job(view, Job(&newest))
            .detail(format!("The newest Job is {}.", name(&newest)))
            .involving(newest);
    }
    let status = cron_job.status();
    match (status.last_schedule_time(), view.warning(cron_job.json())) {
        (None, Some(event)) => Finding::failing(format!(
            "The CronJob cannot start a Job: {}.",
            Event(&event).message_or_reason()
        )),
        (None, None) => Finding::waiting(format!(
            "The schedule {:?} has not been due yet.",
            cron_job.spec().schedule()
        )),
        (last, _) if status.last_successful_time() >= last => {
            Finding::healthy("The last Job has completed.")
        }
        _ => Finding::unknown(
            "the last Job has not completed, and it is gone or you may not read it",
        ),
    }
}

fn suspension(object: &Value, suspend: Option<bool>) -> Option<Finding> {
    (suspend == Some(true)).then(|| {
        Finding::waiting(format!("The {} is suspended.", AnyObject(object).kind())).run(
            "Resume it.",
            format!(
                r#"kubectl patch {} -p '{{"spec":{{"suspend":false}}}}'"#,
                target(object)
            ),
        )
    })
}
