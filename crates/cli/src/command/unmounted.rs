//! Prints the nodes' warnings about a `VOLUME` that a pod does not mount, and about ports that
//! cannot be reached. Only a node can tell, so they exist once the pod has started.

use std::collections::{BTreeMap, BTreeSet};

use coracle::Applied;
use coracle::cli::UNMOUNTED_VOLUME;
use coracle_api::json::{items, text};
use coracle_api::phrases::CONTAINERS_FAIL;

use super::object::{Object, collection};
use crate::connection::Connection;
use crate::terminal::note;

/// The kinds whose pods keep running.
const KINDS: [&str; 5] = [
    "Pod",
    "Deployment",
    "ReplicaSet",
    "StatefulSet",
    "DaemonSet",
];

/// Prints the warnings about the pods of a manifest.
pub(super) async fn warn_of_applied(connection: &Connection, applied: &[Applied]) {
    let mut by_namespace: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for object in applied {
        if let Some(namespace) = &object.namespace
            && KINDS.contains(&object.kind.as_str())
        {
            by_namespace
                .entry(namespace)
                .or_default()
                .push(&object.name);
        }
    }
    if !by_namespace.is_empty() {
        super::machine_hints::warn_of_nodes(connection, false).await;
    }
    for (namespace, workloads) in by_namespace {
        warn(connection, namespace, &workloads).await;
    }
}

/// Prints the warnings about the current pods whose names begin with one of `workloads`.
pub(super) async fn warn(connection: &Connection, namespace: &str, workloads: &[&str]) {
    let Ok(path) = collection("Event", namespace) else {
        return;
    };
    let path = format!("{path}?fieldSelector=type%3DWarning");
    // The objects have been applied, even if this user may not read Events.
    let events = connection.get(&path).await.unwrap_or_default();
    let mut printed = BTreeSet::new();
    for event in items(&events, "items") {
        let subject = &event["involvedObject"];
        let name = text(subject, "name");
        let message = text(event, "message");
        let is_relevant = match text(event, "reason") {
            "SettingIgnored" => message.contains(CONTAINERS_FAIL),
            reason => reason == UNMOUNTED_VOLUME,
        };
        if is_relevant
            && workloads.iter().any(|workload| name.starts_with(workload))
            && !printed.contains(message)
            && let Ok(object) = Object::new("Pod", namespace, name)
            && let Ok(Some(pod)) = object.find(connection).await
            && pod["metadata"]["uid"] == subject["uid"]
            && pod["metadata"]["deletionTimestamp"].is_null()
        {
            note(&format!("Warning for {object}: {message}."));
            printed.insert(message);
        }
    }
}
