//! Why a workload lacks pods. Mostly one of its pods holds the cause.

use coracle_api::Fields;
use coracle_api::resources::{JOBS, PODS, REPLICA_SETS};
use coracle_api::scale_to_zero::ANNOTATION;
use serde_json::Value;

use crate::finding::{Finding, Weight};
use crate::sight::whole;
use crate::value::{condition, counted, message, name, number, target, text, time};
use crate::{Sight, pod};

/// A Deployment, ReplicaSet, ReplicationController, StatefulSet or DaemonSet.
pub(crate) fn replicated(sight: &Sight<'_>, workload: &Value) -> Finding {
    let (kind, spec, status) = (text(&workload["kind"]), &workload["spec"], &workload["status"]);
    if number(&status["observedGeneration"]) < number(&workload["metadata"]["generation"]) {
        let waiting =
            || Finding::waiting(format!("The controller has not acted on the last change of the {kind} yet."));
        return refusal(sight, workload).unwrap_or_else(waiting);
    }
    let counts = match kind {
        "DaemonSet" => {
            ["desiredNumberScheduled", "currentNumberScheduled", "numberAvailable", "updatedNumberScheduled"]
                .map(|field| &status[field])
        }
        "Deployment" | "StatefulSet" => {
            [&spec["replicas"], &status["replicas"], &status["availableReplicas"], &status["updatedReplicas"]]
        }
        _ => [&spec["replicas"], &status["replicas"], &status["availableReplicas"], &status["replicas"]],
    };
    let [wanted, present, available, updated] = counts.map(number);
    let strategy = &spec["updateStrategy"];
    let held_back =
        if strategy["type"] == "OnDelete" { wanted } else { number(&strategy["rollingUpdate"]["partition"]) };
    let is_complete = available >= wanted && present == wanted && updated.saturating_add(held_back) >= wanted;
    let tally = format!("The {kind} wants {}: {available} available, {updated} up to date.", counted(wanted, "pod"));
    let mut pods = sight.owned(PODS, workload);
    if kind == "Deployment" {
        for set in sight.owned(REPLICA_SETS, workload) {
            pods.extend(sight.owned(PODS, &set.fields(Fields::Only(&[("metadata", Fields::All)]))));
        }
    }
    // An evicted pod stays beside its replacement.
    pods.retain(|pod| !is_complete || pod.attribute("status.phase") != "Failed");
    let refused = if present < wanted || updated < wanted { refusal(sight, workload) } else { None };
    let finding = match (pod::worst(sight, &pods), refused) {
        (Some(finding), _) if finding.weight == Weight::Broken => finding,
        (worst, _) if is_complete => {
            let leaving = worst.filter(|finding| finding.weight == Weight::Lingering);
            let leaving = leaving.map(|finding| format!("An old pod is still there: {}", finding.cause));
            let healthy = scaled_to_zero(workload).unwrap_or_else(|| Finding::healthy(tally));
            return leaving.into_iter().fold(healthy, Finding::detail);
        }
        (_, Some(finding)) | (Some(finding), None) => finding,
        _ if spec["paused"] == true => Finding::waiting("The rollout is paused.")
            .run("Resume it.", format!("kubectl rollout resume {}", target(workload))),
        _ if !sight.unread().is_empty() || condition(workload, "Progressing")["status"] == "False" => {
            Finding::unknown("the rollout is incomplete, and no pod that you may read shows a fault")
        }
        _ => Finding::waiting("The rollout is under way."),
    };
    finding.detail(tally)
}

/// A Deployment that has no replicas until a client calls it.
pub(crate) fn scaled_to_zero(workload: &Value) -> Option<Finding> {
    let is_annotated = workload["kind"] == "Deployment" && workload["metadata"]["annotations"][ANNOTATION].is_string();
    (is_annotated && workload["spec"]["replicas"] == 0).then(|| {
        Finding::healthy(format!(
            "Deployment {} has scaled to zero, and the next connection starts it.",
            name(workload)
        ))
    })
}

/// The API server refuses the pods or Jobs of a workload: a quota, a policy, a missing ServiceAccount.
fn refusal(sight: &Sight<'_>, workload: &Value) -> Option<Finding> {
    let failure = Some(condition(workload, "ReplicaFailure")).filter(|failure| failure["status"] == "True");
    let newest_event = || sight.events(workload).into_iter().next().filter(|event| event["reason"] == "FailedCreate");
    let said = failure.cloned().or_else(newest_event)?;
    // A StatefulSet reports its own wait under the same reason, and has sent no request then.
    if message(&said).starts_with("Pod ") && message(&said).split(' ').nth(2) == Some("waits:") {
        let finding = Finding::waiting(format!("{}.", message(&said)));
        return Some(finding.advise("The StatefulSet creates the pod when that object is gone."));
    }
    let finding = Finding::failing(format!(
        "The API server refuses the pods of the {}: {}.",
        text(&workload["kind"]),
        message(&said)
    ));
    Some(finding.advise("Correct the template, or the object that this message names."))
}

pub(crate) fn job(sight: &Sight<'_>, job: &Value) -> Finding {
    if condition(job, "Complete")["status"] == "True" {
        return Finding::healthy("The Job has completed.");
    }
    let (failed, worst) = (condition(job, "Failed"), pod::worst(sight, &sight.owned(PODS, job)));
    if failed["status"] == "True" {
        let end = format!("The Job has failed for good: {}.", message(failed));
        return match worst.filter(|finding| finding.weight == Weight::Broken && failed["reason"] != "DeadlineExceeded")
        {
            Some(finding) => finding.detail(end),
            None => Finding::failing(end).advise("Remove the cause and create the Job anew."),
        };
    }
    suspension(job).or(worst).or_else(|| refusal(sight, job)).unwrap_or_else(|| match number(&job["status"]["ready"]) {
        0 => Finding::waiting("The Job has no ready pod yet."),
        ready => Finding::healthy(format!("The Job runs {}.", counted(ready, "pod"))),
    })
}

pub(crate) fn cron_job(sight: &Sight<'_>, cron_job: &Value) -> Finding {
    if let Some(finding) = suspension(cron_job).or_else(|| refusal(sight, cron_job)) {
        return finding;
    }
    if let Some(newest) = sight.owned(JOBS, cron_job).last().map(|job| whole(job)) {
        return job(sight, &newest).detail(format!("The newest Job is {}.", name(&newest))).involving(newest);
    }
    let status = &cron_job["status"];
    match (time(&status["lastScheduleTime"]), sight.warning(cron_job)) {
        (None, Some(event)) => Finding::failing(format!("The CronJob starts no Job: {}.", message(&event))),
        (None, None) => {
            Finding::waiting(format!("The schedule {} has not been due yet.", cron_job["spec"]["schedule"]))
        }
        (last, _) if time(&status["lastSuccessfulTime"]) >= last => Finding::healthy("The last Job has completed."),
        _ => Finding::unknown("the last Job has not completed, and it is gone or you may not read it"),
    }
}

fn suspension(object: &Value) -> Option<Finding> {
    (object["spec"]["suspend"] == true).then(|| {
        Finding::waiting(format!("The {} is suspended.", text(&object["kind"])))
            .run("Resume it.", format!(r#"kubectl patch {} -p '{{"spec":{{"suspend":false}}}}'"#, target(object)))
    })
}
