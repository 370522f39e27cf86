//! Reads the crashes, evictions and failovers that a pod's status shows, and describes their
//! causes.

use coracle_api::events::incident::{
    CRASHED, EVICTED, FAILED_OVER, NODE_RESTARTED, SAVE_CUT_SHORT,
};
use coracle_api::phrases;
use coracle_api::resources::NODES;
use coracle_api::typed::{ContainerStateTerminated, ContainerStatus, Node, Pod, StringMap};
use coracle_api::workload::end::VOLUME_FAILOVER;
use coracle_api::workload::pod::{DISRUPTION_TARGET, LOST_BY_NODE};
use coracle_api::{Object, ObjectKey};
use coracle_base::Timestamp;
use coracle_store::View;
use serde_json::{Value, json};

use crate::object::{read, uncached_value_of};
use crate::workload::history::template_hash;

/// The most characters in a cause. A cause can quote a termination message, whose length the
/// program controls.
const CAUSE_CHARACTERS_MAX: usize = 400;
/// The most containers of one pod whose exits are recorded.
const CONTAINERS_MAX: usize = 16;

/// One thing that has happened to a pod.
#[derive(Debug)]
pub(super) struct Occurrence {
    /// Identifies the incident. A pod's occurrences count as one incident if they have the same
    /// value.
    pub(super) incident: String,
    /// Distinguishes this occurrence from the incident's earlier ones.
    pub(super) id: String,
    pub(super) reason: &'static str,
    /// A sentence without its final period.
    pub(super) cause: String,
    pub(super) container: Option<String>,
    pub(super) time: Timestamp,
}

/// A cheap check that rules out most pods without decoding them. `false` means that the pod has no
/// occurrence.
pub(super) fn may_have_any(pod: &Object) -> bool {
    let body = str::from_utf8(pod.body()).unwrap_or_default();
    match pod.attribute("status.phase") {
        "Failed" => true,
        _ => body.contains(r#""terminated":"#) || body.contains(DISRUPTION_TARGET),
    }
}

/// Returns the latest occurrence of each of a pod's incidents.
pub(super) fn of(view: &View, object: &Object) -> Vec<Occurrence> {
    let value = uncached_value_of(object);
    let pod = Pod(&value);
    let mut found = Vec::from_iter(disruption(view, pod));
    // If the pod was deleted or evicted, the exits of its containers are a result of that, and not
    // crashes.
    let was_stopped = object.is_terminating() || !found.is_empty();
    for status in pod.status().init_and_main_statuses().take(CONTAINERS_MAX) {
        let current = exit(pod, status, status.state().terminated());
        let last = exit(pod, status, status.last_state().terminated());
        let is_repeated = |last: &Occurrence| {
            let current = current.as_ref();
            current.is_some_and(|current| current.incident == last.incident)
        };
        found.extend(last.filter(|last| !is_repeated(last)));
        found.extend(current.filter(|_| !was_stopped));
    }
    found
}

fn disruption(view: &View, pod: Pod<'_>) -> Option<Occurrence> {
    let status = pod.status();
    let node = pod.spec().node_name();
    let target = status.conditions().of_type(DISRUPTION_TARGET);
    // If the node lost the pod's containers, record their exits instead, which give more detail
    // than the pod's condition.
    let is_target = target.is_true() && target.reason() != LOST_BY_NODE;
    let (reason, cause) = match target.reason() {
        VOLUME_FAILOVER if is_target => {
            let cause = format!("The pod failed over: {}", target.message());
            (FAILED_OVER, cause)
        }
        _ if is_target && is_silent(view, node) => {
            let cause = format!("The pod was evicted, because node {node} had stopped responding");
            (EVICTED, cause)
        }
        _ if is_target => {
            let cause = format!("The pod was evicted from node {node}: {}", target.message());
            (EVICTED, cause)
        }
        _ if status.phase() == "Failed" && !status.reason().is_empty() => {
            let reason = status.reason();
            let cause = format!(
                "Node {node} terminated the pod ({reason}): {}",
                status.message()
            );
            (EVICTED, cause)
        }
        _ => return None,
    };
    let condition = if is_target { target } else { status.ready() };
    let time = condition.last_transition_time();
    Some(Occurrence {
        incident: "pod".into(),
        id: "pod".into(),
        reason,
        cause: shortened(&cause),
        container: None,
        time: time.or(pod.metadata().creation_timestamp())?,
    })
}

fn is_silent(view: &View, node: &str) -> bool {
    read(view, &ObjectKey::new(NODES, "", node))
        .is_some_and(|(_, node)| Node(&node).ready().status() == "Unknown")
}

fn exit(
    pod: Pod<'_>,
    status: ContainerStatus<'_>,
    end: ContainerStateTerminated<'_>,
) -> Option<Occurrence> {
    let time = end.finished_at()?;
    let name = status.name();
    let code = end.exit_code();
    let message = end.message();
    let failed = message.strip_prefix(phrases::STOPPED_FOR_FAILING);
    // A success is an incident only for a program that is meant to keep running.
    let is_server = pod.spec().restart_policy() == "Always"
        && pod.spec().containers().any(|spec| spec.name() == name);
    if message == phrases::STOPPED_FOR_CHANGE || (code == 0 && failed.is_none() && !is_server) {
        return None;
    }
    let mut reason = CRASHED;
    let what = match (end.reason(), failed) {
        _ if message == phrases::NODE_RESTARTED => {
            reason = NODE_RESTARTED;
            format!("ended with a restart of node {}", pod.spec().node_name())
        }
        _ if message == phrases::SAVE_CUT_SHORT => {
            reason = SAVE_CUT_SHORT;
            let node = pod.spec().node_name();
            format!("was killed while node {node} stopped, so it may not have saved its data")
        }
        ("OOMKilled", _) => match memory_limit(pod, name) {
            Some(limit) if !message.starts_with(phrases::NODE_MEMORY) => {
                format!("ran out of memory: it needed more than its limit of {limit}")
            }
            _ => with_message("ran out of memory", message),
        },
        (_, Some(failed)) => format!("was killed, because it failed its {failed}"),
        ("Error" | "Completed" | "", _) => {
            with_message(&format!("exited with code {code}"), message)
        }
        (other, _) => with_message(&format!("ended with code {code} ({other})"), message),
    };
    Some(Occurrence {
        incident: digest(&json!([name, end.reason(), code, reason, failed])),
        id: digest(&json!([end.container_id(), time.as_secs()])),
        reason,
        cause: shortened(&format!("Container {name} {what}")),
        container: Some(name.to_owned()),
        time,
    })
}

fn memory_limit<'a>(pod: Pod<'a>, container: &str) -> Option<&'a str> {
    let mut containers = pod.spec().init_and_main_containers();
    let spec = containers.find(|spec| spec.name() == container)?;
    StringMap(spec.resources().limits().json()).get("memory")
}

fn with_message(what: &str, message: &str) -> String {
    if message.is_empty() {
        what.to_owned()
    } else {
        format!("{what}: {message}")
    }
}

fn shortened(cause: &str) -> String {
    let cause = cause.trim_end_matches(['.', ':', ' ', '\n']);
    cause.chars().take(CAUSE_CHARACTERS_MAX).collect()
}

/// Hashes text that a node has reported, so that it can be part of an object's name.
fn digest(parts: &Value) -> String {
    template_hash(parts, 0)
}
