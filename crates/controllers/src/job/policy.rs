//! The end of one pod of a Job: its time, and the rule of `spec.podFailurePolicy` that it matches.

use std::time::Duration;

use coracle_api::Fields;
use coracle_base::Timestamp;
use serde_json::Value;

use crate::object::{condition_status, list, number, text, time};
use crate::pod::PodEntry;

/// The action of a pod failure policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Treatment {
    Count,
    Ignore,
    FailIndex,
    /// With the message of the Job's condition.
    FailJob(String),
}

/// The pod's whole status. The narrow view that controllers cache for every pod leaves these details out.
fn status_of(entry: &PodEntry) -> Value {
    entry.object.fields(Fields::Only(&[("status", Fields::All)]))["status"].take()
}

fn containers(status: &Value) -> impl Iterator<Item = &Value> {
    list(&status["containerStatuses"]).iter().chain(list(&status["initContainerStatuses"]))
}

/// The restarts of all containers of the pod.
pub(super) fn restarts(entry: &PodEntry) -> i64 {
    containers(&status_of(entry)).map(|container| number(&container["restartCount"], 0)).sum()
}

/// When the pod was deleted, or else when its last container ended, or else when it was created.
pub(super) fn ended_at(entry: &PodEntry) -> Timestamp {
    let (status, metadata) = (status_of(entry), entry.object.metadata());
    let grace = Duration::from_secs(metadata.deletion_grace_period_seconds.unwrap_or(0).max(0) as u64);
    let exited =
        containers(&status).filter_map(|container| time(&container["state"]["terminated"]["finishedAt"])).max();
    let deleted = metadata.deletion_timestamp.map(|at| at - grace);
    deleted.or(exited).max(metadata.creation_timestamp).unwrap_or(Timestamp::EPOCH)
}

/// The action of the first rule that a failed pod matches.
pub(super) fn treatment(spec: &Value, entry: &PodEntry) -> Treatment {
    let rules = list(&spec["podFailurePolicy"]["rules"]);
    if rules.is_empty() {
        return Treatment::Count;
    }
    let (status, key) = (status_of(entry), entry.object.key());
    let pod = format!("{}/{}", key.namespace, key.name);
    for (index, rule) in rules.iter().enumerate() {
        let Some(found) =
            matching_exit(&rule["onExitCodes"], &status, &pod).or_else(|| matching_condition(rule, &status, &pod))
        else {
            continue;
        };
        return match text(&rule["action"]) {
            "Ignore" => Treatment::Ignore,
            "FailIndex" => Treatment::FailIndex,
            "FailJob" => Treatment::FailJob(format!("{found} matching FailJob rule at index {index}")),
            _ => Treatment::Count,
        };
    }
    Treatment::Count
}

fn matching_exit(requirement: &Value, status: &Value, pod: &str) -> Option<String> {
    let wants_listed = requirement["operator"].as_str()? == "In";
    containers(status).find_map(|container| {
        let name = text(&container["name"]);
        let code = container["state"]["terminated"]["exitCode"].as_i64().filter(|code| *code != 0)?;
        let is_meant = requirement["containerName"].as_str().is_none_or(|meant| meant == name);
        (is_meant && list(&requirement["values"]).contains(&code.into()) == wants_listed)
            .then(|| format!("Container {name} for pod {pod} failed with exit code {code}"))
    })
}

fn matching_condition(rule: &Value, status: &Value, pod: &str) -> Option<String> {
    let holds =
        |pattern: &&Value| pattern["status"] == condition_status(list(&status["conditions"]), text(&pattern["type"]));
    let pattern = list(&rule["onPodConditions"]).iter().find(holds)?;
    Some(format!("Pod {pod} has condition {}", text(&pattern["type"])))
}
