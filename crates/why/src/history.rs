//! The past of a failure: the timeline of status and Events, and the changes around its beginning.
//!
//! The store keeps no old objects. The times come from managed fields, conditions and the revisions of workloads.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::resources::{
    CONFIG_MAPS, CONTROLLER_REVISIONS, DAEMON_SETS, DEPLOYMENTS, NODES, REPLICA_SETS, SECRETS, STATEFUL_SETS,
};
use coracle_base::{Timestamp, human_duration};
use serde_json::Value;

use crate::sight::whole;
use crate::value::{condition, items, line, message, name, namespace, number, target, text, time, title};
use crate::{Advice, Moment, Sight, container};

/// How many entries a timeline has: its beginning, with the first failure, and its end.
const TIMELINE_MAX: usize = 20;
/// How many ConfigMaps, Secrets, revisions, conditions or containers are examined, each.
const EXAMINED_MAX: usize = 16;
/// How long before a failure a change is suspect.
const SUSPECT_FOR: Duration = Duration::from_hours(1);
/// A node becomes ready within this time of its creation; that is no change.
const NODE_START: Duration = Duration::from_secs(10);

fn moment(at: Timestamp, object: &Value, text: &str, warning: bool) -> Moment {
    Moment { time: at.rfc3339(), object: title(object), text: line(text), warning }
}

fn first_seen(event: &Value) -> Option<Timestamp> {
    time(&event["firstTimestamp"]).or_else(|| time(&event["metadata"]["creationTimestamp"]))
}

pub(crate) fn timeline(sight: &Sight<'_>, objects: &[Value]) -> Vec<Moment> {
    let mut moments = Vec::new();
    for object in objects {
        let mut add =
            |at: Option<Timestamp>, text: &str, warning| moments.extend(at.map(|at| moment(at, object, text, warning)));
        add(time(&object["metadata"]["creationTimestamp"]), "created", false);
        let mut events = sight.events(object);
        // The name of an Event ends in the nanoseconds of its first occurrence.
        events.sort_by(|one, other| name(one).cmp(name(other)));
        for event in &events {
            let count = number(&event["count"]);
            let repeats = if count > 1 { format!(" (x{count})") } else { String::new() };
            add(
                first_seen(event),
                &format!("{}{repeats}: {}", text(&event["reason"]), message(event)),
                event["type"] == "Warning",
            );
        }
        for status in container::statuses(object).take(EXAMINED_MAX) {
            for end in [&status["lastState"]["terminated"], &status["state"]["terminated"]] {
                let said = format!(
                    "container {} ended with code {} ({})",
                    text(&status["name"]),
                    end["exitCode"],
                    text(&end["reason"])
                );
                add(time(&end["finishedAt"]), &said, end["exitCode"] != 0);
            }
        }
        for kind in ["Ready", "Available", "Complete"] {
            let found = condition(object, kind);
            add(
                time(&found["lastTransitionTime"]),
                &format!("{kind} became {}", text(&found["status"])),
                found["status"] != "True",
            );
        }
    }
    moments.sort_by(|one, other| one.time.cmp(&other.time));
    // Old routine goes first, then the middle.
    while moments.len() > TIMELINE_MAX {
        moments.remove(moments.iter().position(|moment| !moment.warning).unwrap_or(TIMELINE_MAX / 2));
    }
    moments
}

/// The changes around a pod's first failure, and the advice that follows from them.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) moments: Vec<Moment>,
    /// A ConfigMap or Secret changed before the failure.
    pub(crate) review: Option<Advice>,
    /// A rollout changed the containers before the failure.
    pub(crate) undo: Option<Advice>,
}

pub(crate) fn changes(sight: &Sight<'_>, pod: &Value) -> Changes {
    let warned = sight.events(pod).iter().filter(|event| event["type"] == "Warning").filter_map(first_seen).min();
    let ready = condition(pod, "Ready");
    let unready = time(&ready["lastTransitionTime"]).filter(|_| ready["status"] != "True");
    let began = warned.into_iter().chain(unready).min().unwrap_or(sight.now);
    let mut changes = Changes::default();
    // Returns whether the change is suspect.
    let mut add = |at: Option<Timestamp>, object: &Value, change: &str| {
        let Some(at) = at.filter(|at| *at + SUSPECT_FOR >= began) else { return false };
        let (gap, side) =
            if at <= began { (began.saturating_since(at), "before") } else { (at.saturating_since(began), "after") };
        changes.moments.push(moment(
            at,
            object,
            &format!("{change}, {} {side} the first failure", human_duration(gap)),
            false,
        ));
        at <= began
    };
    for (resource, fields) in [
        (CONFIG_MAPS, ["configMap", "configMapRef", "configMapKeyRef"]),
        (SECRETS, ["secret", "secretRef", "secretKeyRef"]),
    ] {
        for source in references(pod, fields).into_iter().take(EXAMINED_MAX) {
            let Ok(Some(source)) = sight.object(resource.clone(), namespace(pod), source) else { continue };
            let writes = items(&source["metadata"]["managedFields"]);
            let last = writes.max_by_key(|write| time(&write["time"])).unwrap_or(&Value::Null);
            let at = time(&last["time"]).filter(|at| Some(*at) > time(&source["metadata"]["creationTimestamp"]));
            if add(at, &source, &format!("changed by {}", text(&last["manager"]))) {
                let text = format!("Check the last change of {}.", title(&source));
                changes.review = Some(Advice { text, command: Some(format!("kubectl edit {}", target(&source))) });
            }
        }
    }
    if let Some((workload, before, own)) = revisions(sight, pod) {
        let difference = difference(template(&before), template(&own));
        let change = format!("revision {} {}", revision(&own), difference.as_deref().unwrap_or("restarted the pods"));
        if add(time(&own["metadata"]["creationTimestamp"]), &workload, &change) && difference.is_some() {
            let command = format!("kubectl rollout undo {} --to-revision={}", target(&workload), revision(&before));
            changes.undo = Some(Advice { text: "Or go back to the revision before.".into(), command: Some(command) });
        }
    }
    if let Ok(Some(node)) = sight.object(NODES, "", text(&pod["spec"]["nodeName"])) {
        let (ready, created) = (condition(&node, "Ready"), time(&node["metadata"]["creationTimestamp"]));
        let at = time(&ready["lastTransitionTime"]).filter(|at| Some(*at - NODE_START) > created);
        add(at, &node, &format!("Ready became {}", text(&ready["status"])));
    }
    changes.moments.sort_by(|one, other| one.time.cmp(&other.time));
    changes
}

/// The names that a pod's volumes, `envFrom` and `env` have under these three fields.
fn references<'a>(pod: &'a Value, [volume, all, one]: [&str; 3]) -> BTreeSet<&'a str> {
    let mut found = Vec::new();
    for source in items(&pod["spec"]["volumes"]) {
        found.extend(items(&source["projected"]["sources"]).chain([source]).map(|source| &source[volume]));
    }
    for container in container::specs(pod) {
        found.extend(items(&container["envFrom"]).map(|source| &source[all]));
        found.extend(items(&container["env"]).map(|variable| &variable["valueFrom"][one]));
    }
    found.into_iter().filter_map(|source| source["name"].as_str().or(source["secretName"].as_str())).collect()
}

fn controller(sight: &Sight<'_>, object: &Value) -> Option<Value> {
    let owner = items(&object["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true)?;
    let resource = match text(&owner["kind"]) {
        "ReplicaSet" => REPLICA_SETS,
        "Deployment" => DEPLOYMENTS,
        "StatefulSet" => STATEFUL_SETS,
        "DaemonSet" => DAEMON_SETS,
        _ => return None,
    };
    sight.object(resource, namespace(object), text(&owner["name"])).ok()?
}

/// A pod's workload, the revision before the pod's, and the pod's own. Revisions are ReplicaSets or ControllerRevisions.
fn revisions(sight: &Sight<'_>, pod: &Value) -> Option<(Value, Value, Value)> {
    let owner = controller(sight, pod)?;
    let (workload, resource, label) = if owner["kind"] == "ReplicaSet" {
        (controller(sight, &owner)?, REPLICA_SETS, "pod-template-hash")
    } else {
        (owner, CONTROLLER_REVISIONS, "controller-revision-hash")
    };
    let hash = pod["metadata"]["labels"][label].as_str()?;
    let mut all: Vec<Value> =
        sight.owned(resource, &workload).iter().rev().take(EXAMINED_MAX).map(|one| whole(one)).collect();
    all.sort_by_key(revision);
    all.truncate(all.iter().position(|one| name(one).ends_with(hash))? + 1);
    let own = all.pop()?;
    Some((workload, all.pop()?, own))
}

fn revision(object: &Value) -> i64 {
    let annotation = text(&object["metadata"]["annotations"]["deployment.kubernetes.io/revision"]);
    object["revision"].as_i64().or(annotation.parse().ok()).unwrap_or(0)
}

fn template(revision: &Value) -> &Value {
    &revision.get("data").unwrap_or(revision)["spec"]["template"]
}

/// The first difference between the specs of two templates. It shows no value but an image.
fn difference(before: &Value, after: &Value) -> Option<String> {
    let fields = |old: &Value, new: &Value| {
        let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys().map(String::as_str));
        let changed: BTreeSet<&str> = keys.filter(|key| old[key] != new[key]).collect();
        Vec::from_iter(changed).join(", ")
    };
    let mut pairs = container::specs(before).zip(container::specs(after));
    match pairs.find(|(old, new)| old["name"] == new["name"] && old != new) {
        Some((old, new)) if old["image"] != new["image"] => {
            Some(format!("changed the image from {} to {}", text(&old["image"]), text(&new["image"])))
        }
        Some((old, new)) => Some(format!("changed {} of container {}", fields(old, new), text(&new["name"]))),
        None => {
            (before["spec"] != after["spec"]).then(|| format!("changed {}", fields(&before["spec"], &after["spec"])))
        }
    }
}
