//! How a Job's pod terminated: when, and which rule of `spec.podFailurePolicy` it matches.

use coracle_api::Fields;
use coracle_api::typed::{
    Job, JobSpec, Pod, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, PodStatus,
    seconds,
};
use coracle_api::workload::pod::{DISRUPTION_TARGET, LOST_BY_NODE};
use coracle_base::Timestamp;
use serde_json::Value;

use super::FAILURES;
use crate::pod::PodEntry;

/// The action of a pod failure policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    Count,
    Ignore,
    FailIndex,
    /// The whole Job fails. Holds the message for its condition.
    FailJob(String),
}

/// Decodes the pod's full status. The compact view that controllers cache for every pod omits these
/// details.
fn status_of(entry: &PodEntry) -> Value {
    entry
        .object
        .fields(Fields::Only(&[("status", Fields::All)]))["status"]
        .take()
}

/// Returns the total restart count of the pod's containers.
pub(super) fn restarts(entry: &PodEntry) -> i64 {
    PodStatus(&status_of(entry))
        .init_and_main_statuses()
        .map(coracle_api::typed::ContainerStatus::restart_count)
        .sum()
}

/// Returns whether the pod failed only because its node lost its containers. Such a pod is replaced
/// without a delay.
pub(super) fn is_lost(entry: &PodEntry) -> bool {
    let status = status_of(entry);
    let disruption = PodStatus(&status).conditions().of_type(DISRUPTION_TARGET);
    disruption.reason() == LOST_BY_NODE
}

/// Returns when the pod was deleted, or else when its last container exited, or else when it was
/// created.
pub(super) fn terminated_at(entry: &PodEntry) -> Timestamp {
    let status = status_of(entry);
    let metadata = entry.object.metadata();
    let grace = seconds(metadata.deletion_grace_period_seconds.unwrap_or(0));
    let exited = PodStatus(&status)
        .init_and_main_statuses()
        .filter_map(|container| container.state().terminated().finished_at())
        .max();
    // `deletionTimestamp` is the end of the grace period, not the time of the request.
    let deleted = metadata.deletion_timestamp.map(|at| at - grace);
    deleted
        .or(exited)
        .max(metadata.creation_timestamp)
        .unwrap_or(Timestamp::EPOCH)
}

/// Returns the action of the first rule that a failed pod matches.
pub(super) fn failure_action(spec: JobSpec<'_>, entry: &PodEntry) -> FailureAction {
    let rules = spec.pod_failure_policy().rules();
    if rules.is_empty() {
        return FailureAction::Count;
    }
    let status = status_of(entry);
    let key = entry.object.key();
    let pod = format!("{}/{}", key.namespace, key.name);
    for (index, rule) in rules.enumerate() {
        let Some(found) = matching_exit(rule.on_exit_codes(), PodStatus(&status), &pod)
            .or_else(|| matching_condition(rule, PodStatus(&status), &pod))
        else {
            continue;
        };
        return match rule.action() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => {
                FailureAction::FailJob(format!("{found} matching FailJob rule at index {index}"))
            }
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

/// Whether the Job, or the pod's index, would fail for good if the cluster disrupted this pod.
pub(crate) fn is_last_attempt(job: Job<'_>, pod: Pod<'_>) -> bool {
    let spec = job.spec();
    let matches_disruption = |rule: &PodFailurePolicyRule<'_>| {
        let mut patterns = rule.on_pod_conditions();
        patterns.any(|pattern| pattern.r#type() == DISRUPTION_TARGET && pattern.status() == "True")
    };
    let rule = spec.pod_failure_policy().rules().find(matches_disruption);
    match rule.map(PodFailurePolicyRule::action) {
        Some("Ignore") => return false,
        Some("FailJob" | "FailIndex") => return true,
        _ => {}
    }
    let of_index = pod.metadata().annotations().get(FAILURES);
    let of_index: i64 = of_index.and_then(|text| text.parse().ok()).unwrap_or(0);
    let of_job = job.status().failed();
    spec.backoff_limit().is_some_and(|limit| of_job >= limit)
        || spec
            .backoff_limit_per_index()
            .is_some_and(|limit| of_index >= limit)
}

fn matching_exit(
    requirement: PodFailurePolicyOnExitCodesRequirement<'_>,
    status: PodStatus<'_>,
    pod: &str,
) -> Option<String> {
    let wants_listed = requirement.present()?.operator() == "In";
    status.init_and_main_statuses().find_map(|container| {
        let name = container.name();
        let code = Some(container.state().terminated().exit_code()).filter(|code| *code != 0)?;
        let is_selected = requirement
            .container_name()
            .is_none_or(|selected| selected == name);
        (is_selected && requirement.values().any(|value| value == code) == wants_listed)
            .then(|| format!("Container {name} for pod {pod} failed with exit code {code}"))
    })
}

fn matching_condition(
    rule: PodFailurePolicyRule<'_>,
    status: PodStatus<'_>,
    pod: &str,
) -> Option<String> {
    let mut patterns = rule.on_pod_conditions();
    let pattern =
        patterns.find(|one| one.status() == status.conditions().of_type(one.r#type()).status())?;
    Some(format!("Pod {pod} has condition {}", pattern.r#type()))
}
