//! Records the crashes, evictions and failovers of pods as [incidents](incident), and keeps only
//! the latest ones of each workload and namespace.
//!
//! Like other Events, an incident can be lost: if its pod is already gone and the write fails or the
//! leader changes, or if a container exits twice between two reports of its node.

mod occurrence;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::events::EventType;
use coracle_api::events::incident::{self, is_incident};
use coracle_api::resources::{EVENTS, NAMESPACES, PODS};
use coracle_api::typed::Event;
use coracle_api::{Fields, Object, ObjectKey, Uid};
use coracle_base::{LookupMap, OrderBy as _, Timestamp};
use coracle_store::View;
use serde_json::{Value, json};

use self::occurrence::Occurrence;
use crate::cleanup::garbage_collector::is_garbage;
use crate::object::{delete_unchanged, patch, uncached_value_of};
use crate::{Action, Context, Controller, Failure, Outcome, Watch};

const NAME: &str = "incident-controller";
/// The most incidents that are kept for one workload, so that it cannot displace those of all other
/// workloads.
const PER_WORKLOAD_MAX: usize = 20;
/// The most incidents of one namespace, which take about 300 KB of the store.
const PER_NAMESPACE_MAX: usize = 200;
/// An incident that is younger than this is not displaced by a new one. This limits the writes when
/// thousands of pods fail together.
const PROTECTED_FOR: Duration = Duration::from_mins(1);
/// The most deleted pods that wait to be recorded.
const DELETED_MAX: usize = 1024;
/// The annotation with the [`Occurrence::id`] that an incident has counted last.
const COUNTED: &str = "coracle.dev/occurrence";

#[derive(Debug, Default)]
pub(crate) struct IncidentController {
    /// The last states of deleted pods. A failover deletes a pod right after marking it as failed,
    /// so the pod may be gone from the view before this controller sees the mark.
    deleted: LookupMap<ObjectKey, Object>,
}

impl Controller for IncidentController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn watches(&self) -> Vec<Watch> {
        let pod = |_: &View, pod: &Object| {
            Vec::from_iter(occurrence::may_have_any(pod).then(|| pod.key().clone()))
        };
        let namespace = |_: &View, event: &Object| {
            Vec::from_iter(is_incident(event).then(|| namespace_of(event)))
        };
        vec![
            Watch::of_latest(PODS, pod),
            Watch::of_latest(EVENTS, namespace),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        if key.resource == NAMESPACES {
            return prune(context.view, &key.name).into();
        }
        let deleted = self.deleted.remove(key);
        let existing = context.view.object(key).map(Arc::as_ref);
        let pods = deleted.iter().chain(existing);
        let actions: Vec<_> = pods.flat_map(|pod| record(context, pod)).collect();
        actions.into()
    }

    /// The pod's owner can do nothing about a rejection, so it is only logged.
    fn report(&self, _: &Object, _: &Failure) -> Option<Action> {
        None
    }

    fn deleted(&mut self, _: &View, object: &Object) {
        if object.key().resource == PODS
            && self.deleted.len() < DELETED_MAX
            && occurrence::may_have_any(object)
        {
            self.deleted.insert(object.key().clone(), object.clone());
        }
    }
}

fn namespace_of(object: &Object) -> ObjectKey {
    ObjectKey::new(NAMESPACES, "", &object.key().namespace)
}

fn incidents<'a>(
    view: &'a View,
    namespace: &str,
) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
    view.list_prefixed(&EVENTS, namespace, incident::NAME_PREFIX)
        .filter(|event| is_incident(event))
}

fn uid_of(object: &Object) -> &str {
    object.metadata().uid.as_ref().map_or("", Uid::as_str)
}

/// Returns the writes for those of a pod's occurrences that no incident has counted.
fn record(context: Context<'_>, pod: &Object) -> Vec<Action> {
    let view = context.view;
    let now = context.now.wall;
    let namespace = view.object(&namespace_of(pod));
    if namespace.is_some_and(|namespace| namespace.is_terminating()) || is_garbage(view, pod) {
        return Vec::new();
    }
    let workload = view.workload_of(pod);
    let mut actions = Vec::new();
    for mut occurrence in occurrence::of(view, pod) {
        if occurrence.time + incident::LIFETIME <= now {
            continue;
        }
        // A node's clock may be ahead, and its incidents would then displace all later ones.
        occurrence.time = occurrence.time.min(now);
        let name = format!(
            "{}{}.{}",
            incident::NAME_PREFIX,
            uid_of(pod),
            occurrence.incident
        );
        let key = ObjectKey::new(EVENTS, &pod.key().namespace, &name);
        if let Some(event) = view.object(&key) {
            actions.extend(count(event, &occurrence));
        } else if has_room(view, workload, now) {
            let object = new_incident(view, &key, pod, &occurrence);
            actions.push(Action::Create { key, object });
        }
    }
    actions
}

fn count(object: &Object, occurrence: &Occurrence) -> Option<Action> {
    let value = uncached_value_of(object);
    let event = Event(&value);
    if event.metadata().annotations().get(COUNTED) == Some(occurrence.id.as_str()) {
        return None;
    }
    let change = json!({
        "metadata": {"annotations": {COUNTED: occurrence.id}},
        "message": occurrence.cause,
        "lastTimestamp": occurrence.time.rfc3339(),
        "count": event.count().saturating_add(1),
    });
    Some(patch(object, None, change))
}

/// Returns whether a new incident of a workload would displace none that is still protected.
fn has_room(view: &View, workload: &Object, now: Timestamp) -> bool {
    let is_protected = |event: &&Arc<Object>| {
        let created = event.metadata().creation_timestamp;
        created.is_some_and(|created| now < created + PROTECTED_FOR)
    };
    let protected: Vec<_> = incidents(view, &workload.key().namespace)
        .filter(is_protected)
        .collect();
    let own = protected
        .iter()
        .filter(|event| event.attribute("involvedObject.uid") == uid_of(workload));
    protected.len() < PER_NAMESPACE_MAX && own.count() < PER_WORKLOAD_MAX
}

fn new_incident(view: &View, key: &ObjectKey, pod: &Object, occurrence: &Occurrence) -> Value {
    let mut related = reference(view, pod);
    if let Some(container) = &occurrence.container {
        related["fieldPath"] = format!("spec.containers{{{container}}}").into();
    }
    let mut annotations = json!({
        COUNTED: occurrence.id,
        incident::NODE: pod.attribute("spec.nodeName"),
    });
    if let Some(owner) = pod.metadata().controller() {
        annotations[incident::OWNER] = owner.uid.as_str().into();
    }
    let event_type = match occurrence.reason {
        incident::NODE_RESTARTED => EventType::Normal,
        _ => EventType::Warning,
    };
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {
            "name": &*key.name,
            "namespace": &*key.namespace,
            "labels": {incident::LABEL: "true"},
            "annotations": annotations,
        },
        "involvedObject": reference(view, view.workload_of(pod)),
        "related": related,
        "type": event_type.to_string(),
        "reason": occurrence.reason,
        "message": occurrence.cause,
        "firstTimestamp": occurrence.time.rfc3339(),
        "lastTimestamp": occurrence.time.rfc3339(),
        "count": 1,
        "source": {"component": NAME},
        "reportingComponent": NAME,
    })
}

fn reference(view: &View, object: &Object) -> Value {
    let key = object.key();
    let mut reference =
        json!({"namespace": &*key.namespace, "name": &*key.name, "uid": uid_of(object)});
    if let Some(resource) = view.registry().by_group_resource(&key.resource) {
        reference["apiVersion"] = resource.gvk.api_version().into();
        reference["kind"] = (*resource.gvk.kind).into();
    }
    reference
}

/// Deletes the oldest incidents of a namespace that exceed a limit.
fn prune(view: &View, namespace: &str) -> Vec<Action> {
    const RANK: Fields = Fields::Only(&[("lastTimestamp", Fields::All), ("reason", Fields::All)]);
    let mut events: Vec<_> = incidents(view, namespace).collect();
    if events.len() <= PER_WORKLOAD_MAX {
        return Vec::new();
    }
    events.order_by_key(|event| {
        let value = event.fields(RANK);
        // A node's restart gives each of its containers an incident. Delete those first, so that
        // they do not displace the crashes.
        let is_routine = Event(&value).reason() == incident::NODE_RESTARTED;
        (is_routine, Reverse(Event(&value).last_timestamp()))
    });
    let mut kept = 0;
    let mut kept_by_workload = BTreeMap::new();
    let mut actions = Vec::new();
    for event in events {
        let workload = event.attribute("involvedObject.uid");
        let own = kept_by_workload.entry(workload).or_insert(0);
        if kept < PER_NAMESPACE_MAX && *own < PER_WORKLOAD_MAX {
            kept += 1;
            *own += 1;
        } else {
            actions.push(delete_unchanged(event, None));
        }
    }
    actions
}

#[cfg(test)]
mod tests;
