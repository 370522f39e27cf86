//! The history of a failure: a timeline of status changes and Events, and the changes made around
//! the time that it began.
//!
//! The store keeps no old objects. The times come from managed fields, conditions and the revisions
//! of workloads.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::resources::{
    CONFIG_MAPS, CONTROLLER_REVISIONS, DAEMON_SETS, DEPLOYMENTS, NODES, REPLICA_SETS, SECRETS,
    STATEFUL_SETS,
};
use coracle_api::typed::{
    AnyObject, ControllerRevision, Event, ManagedFieldsEntry, Node, Pod, PodSpec, READY, Workload,
};
use coracle_api::well_known::{
    CONTROLLER_REVISION_LABEL, DEPLOYMENT_REVISION_ANNOTATION, POD_TEMPLATE_HASH_LABEL,
};
use coracle_base::{OrderBy as _, Timestamp, human_duration};
use serde_json::Value;

use crate::time::in_seconds;
use crate::value::{HasMessage, line, name, namespace, target, title};
use crate::view::to_json;
use crate::{Advice, AuthorizedView, TimelineEntry};

/// The maximum number of entries in a timeline. A longer one keeps its start, with the first
/// failure, and its end.
const TIMELINE_MAX: usize = 20;
/// The maximum number of ConfigMaps, Secrets, revisions, conditions or containers to examine, per
/// kind.
const EXAMINED_MAX: usize = 16;
/// How long before a failure a change counts as a possible cause.
const SUSPECT_FOR: Duration = Duration::from_hours(1);
/// A node that becomes ready within this time of its creation is just starting, which does not
/// count as a change.
const NODE_START: Duration = Duration::from_secs(10);
/// The annotation with a ReplicaSet's earlier revision numbers.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";

fn entry(at: Timestamp, object: &Value, text: &str, warning: bool) -> TimelineEntry {
    TimelineEntry {
        time: in_seconds(at),
        object: title(object),
        text: line(text),
        warning,
    }
}

fn first_seen(event: Event<'_>) -> Option<Timestamp> {
    event
        .first_timestamp()
        .or_else(|| event.metadata().creation_timestamp())
}

pub(crate) fn timeline(view: &AuthorizedView<'_>, objects: &[Value]) -> Vec<TimelineEntry> {
    let mut entries = Vec::new();
    for object in objects {
        let mut add = |at: Option<Timestamp>, text: &str, warning| {
            entries.extend(at.map(|at| entry(at, object, text, warning)));
        };
        add(
            AnyObject(object).metadata().creation_timestamp(),
            "created",
            false,
        );
        let mut events = view.events(object);
        // An Event's name ends with the time of its first occurrence in nanoseconds, so this orders
        // Events within the same second.
        events.order_by(|one, other| name(one).cmp(name(other)));
        for event in events.iter().map(Event) {
            let count = event.count();
            let repeats = if count > 1 {
                format!(" (x{count})")
            } else {
                String::new()
            };
            add(
                first_seen(event),
                &format!("{}{repeats}: {}", event.reason(), event.message_or_reason()),
                event.r#type() == "Warning",
            );
        }
        for status in Pod(object)
            .status()
            .init_and_main_statuses()
            .take(EXAMINED_MAX)
        {
            for end in [
                status.last_state().terminated(),
                status.state().terminated(),
            ] {
                let message = format!(
                    "container {} exited with code {} ({})",
                    status.name(),
                    end.exit_code(),
                    end.reason()
                );
                add(end.finished_at(), &message, end.exit_code() != 0);
            }
        }
        for kind in [READY, "Available", "Complete"] {
            let found = AnyObject(object).conditions().of_type(kind);
            add(
                found.last_transition_time(),
                &format!("{kind} became {}", found.status()),
                !found.is_true(),
            );
        }
    }
    entries.order_by(|one, other| one.time.cmp(&other.time));
    // Drop the oldest routine entries first. Once only warnings remain, drop from the middle.
    while entries.len() > TIMELINE_MAX {
        entries.remove(
            entries
                .iter()
                .position(|entry| !entry.warning)
                .unwrap_or(TIMELINE_MAX / 2),
        );
    }
    entries
}

/// The changes around a pod's first failure, and the advice that follows from them.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) entries: Vec<TimelineEntry>,
    /// Set if a ConfigMap or Secret changed before the failure.
    pub(crate) review: Option<Advice>,
    /// Set if a rollout changed the containers before the failure.
    pub(crate) undo: Option<Advice>,
}

pub(crate) fn changes(view: &AuthorizedView<'_>, pod: Pod<'_>) -> Changes {
    let warned = view
        .events(pod.json())
        .iter()
        .map(Event)
        .filter(|event| event.r#type() == "Warning")
        // Ignore this warning. Even a healthy pod has it from its start, so it does not mark the
        // beginning of a failure.
        .filter(|event| event.reason() != "UnmountedVolume")
        .filter_map(first_seen)
        .min();
    let ready = pod.status().ready();
    let unready = ready.last_transition_time().filter(|_| !ready.is_true());
    let began = warned.into_iter().chain(unready).min().unwrap_or(view.now);
    let mut changes = Changes::default();
    // Records a change, and returns whether it came before the failure and so may have caused it.
    let mut add = |at: Option<Timestamp>, object: &Value, change: &str| {
        let Some(at) = at.filter(|at| *at + SUSPECT_FOR >= began) else {
            return false;
        };
        let (gap, side) = if at <= began {
            (began.saturating_since(at), "before")
        } else {
            (at.saturating_since(began), "after")
        };
        changes.entries.push(entry(
            at,
            object,
            &format!("{change}, {} {side} the first failure", human_duration(gap)),
            false,
        ));
        at <= began
    };
    let names: [BTreeSet<_>; 2] = [
        pod.spec().config_map_names().collect(),
        pod.spec().secret_names().collect(),
    ];
    for (resource, names) in [CONFIG_MAPS, SECRETS].into_iter().zip(names) {
        for source in names.into_iter().take(EXAMINED_MAX) {
            let Ok(Some(source)) =
                view.object(resource.clone(), pod.metadata().namespace(), source)
            else {
                continue;
            };
            let writes = AnyObject(&source).metadata().managed_fields();
            let last = writes
                .max_by_key(|write| write.time())
                .unwrap_or(ManagedFieldsEntry(&Value::Null));
            // Creating the object is not a change.
            let at = last
                .time()
                .filter(|at| Some(*at) > AnyObject(&source).metadata().creation_timestamp());
            if add(at, &source, &format!("changed by {}", last.manager())) {
                let text = format!("Check the last change of {}.", title(&source));
                changes.review = Some(Advice {
                    text,
                    command: Some(format!("kubectl edit {}", target(&source))),
                });
            }
        }
    }
    // Skip a revision that a rollback has reused. Nothing records when the Deployment returned to
    // it, and advice to undo it would usually lead back to the revision that was faulty.
    let revisions = revisions(view, pod).filter(|(_, _, own)| !is_reused(own));
    if let Some((workload, before, own)) = revisions {
        let difference = difference(template(&before), template(&own));
        let change = format!(
            "revision {} {}",
            revision(&own),
            difference.as_deref().unwrap_or("restarted the pods")
        );
        if add(
            AnyObject(&own).metadata().creation_timestamp(),
            &workload,
            &change,
        ) && difference.is_some()
        {
            let command = format!(
                "kubectl rollout undo {} --to-revision={}",
                target(&workload),
                revision(&before)
            );
            changes.undo = Some(Advice {
                text: "Or roll back to the previous revision.".into(),
                command: Some(command),
            });
        }
    }
    if let Ok(Some(node)) = view.object(NODES, "", pod.spec().node_name()) {
        let ready = Node(&node).ready();
        let created = Node(&node).metadata().creation_timestamp();
        let at = ready
            .last_transition_time()
            .filter(|at| Some(*at - NODE_START) > created);
        add(at, &node, &format!("Ready became {}", ready.status()));
    }
    changes
        .entries
        .order_by(|one, other| one.time.cmp(&other.time));
    changes
}

fn controller(view: &AuthorizedView<'_>, object: &Value) -> Option<Value> {
    let owner = AnyObject(object)
        .metadata()
        .owner_references()
        .find(|owner| owner.controller() == Some(true))?;
    let resource = match owner.kind() {
        "ReplicaSet" => REPLICA_SETS,
        "Deployment" => DEPLOYMENTS,
        "StatefulSet" => STATEFUL_SETS,
        "DaemonSet" => DAEMON_SETS,
        _ => return None,
    };
    view.object(resource, namespace(object), owner.name())
        .ok()?
}

/// Returns a pod's workload, the previous revision, and the pod's own revision. Revisions are
/// ReplicaSets or ControllerRevisions.
fn revisions(view: &AuthorizedView<'_>, pod: Pod<'_>) -> Option<(Value, Value, Value)> {
    let owner = controller(view, pod.json())?;
    let (workload, resource, label) = if AnyObject(&owner).kind() == "ReplicaSet" {
        (
            controller(view, &owner)?,
            REPLICA_SETS,
            POD_TEMPLATE_HASH_LABEL,
        )
    } else {
        (owner, CONTROLLER_REVISIONS, CONTROLLER_REVISION_LABEL)
    };
    let hash = pod.metadata().labels().get(label)?;
    let mut all: Vec<Value> = view
        .owned(resource, &workload)
        .iter()
        .rev()
        .take(EXAMINED_MAX)
        .map(|one| to_json(one))
        .collect();
    all.order_by_key(revision);
    all.truncate(all.iter().position(|one| name(one).ends_with(hash))? + 1);
    let own = all.pop()?;
    Some((workload, all.pop()?, own))
}

/// Returns whether a ReplicaSet has had another revision number before.
fn is_reused(revision: &Value) -> bool {
    let annotations = AnyObject(revision).metadata().annotations();
    annotations.get(REVISION_HISTORY).is_some()
}

fn revision(object: &Value) -> i64 {
    let annotation = AnyObject(object)
        .metadata()
        .annotations()
        .get(DEPLOYMENT_REVISION_ANNOTATION);
    let revision = ControllerRevision(object);
    if revision.data().is_null() {
        annotation.and_then(|text| text.parse().ok()).unwrap_or(0)
    } else {
        revision.revision()
    }
}

fn template(revision: &Value) -> PodSpec<'_> {
    let data = ControllerRevision(revision).data();
    Workload(if data.is_null() { revision } else { data })
        .spec()
        .template()
        .spec()
}

/// Describes the first difference between two pod specs. It names the changed fields, but shows no
/// values except images.
fn difference(before: PodSpec<'_>, after: PodSpec<'_>) -> Option<String> {
    let fields = |old: &Value, new: &Value| {
        let keys = [old, new]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|map| map.keys().map(String::as_str));
        let changed: BTreeSet<&str> = keys.filter(|key| old[key] != new[key]).collect();
        Vec::from_iter(changed).join(", ")
    };
    let mut pairs = before
        .init_and_main_containers()
        .zip(after.init_and_main_containers());
    match pairs.find(|(old, new)| old.name() == new.name() && old != new) {
        Some((old, new)) if old.image() != new.image() => Some(format!(
            "changed the image from {} to {}",
            old.image(),
            new.image()
        )),
        Some((old, new)) => Some(format!(
            "changed {} of container {}",
            fields(old.json(), new.json()),
            new.name()
        )),
        None => {
            (before != after).then(|| format!("changed {}", fields(before.json(), after.json())))
        }
    }
}
