//! Helpers that all controllers share: owner references, conditions and minimal patches.

use std::sync::Arc;

use coracle_api::typed::{AnyObject, Condition, List, Workload};
use coracle_api::{
    Fields, GroupResource, Gvk, LabelSelector, Object, ObjectKey, OwnerReference, Uid,
};
use coracle_base::Timestamp;
use coracle_store::View;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{Action, EventRecord, EventType, Patch};

/// Returns an object's decoded value from the view's cache.
pub(crate) fn value_of(view: &View, object: &Arc<Object>) -> Option<Arc<Value>> {
    view.decode::<Value>(object)
}

/// Decodes an object without its managed fields and its `resourceVersion`, and bypasses the view's
/// cache.
///
/// This suits objects that are numerous, and that their own controller replaces right after it
/// reads them. The cache would keep each of those states, at more than ten times its stored size.
pub(crate) fn uncached_value_of(object: &Object) -> Value {
    const METADATA: Fields = Fields::Except(&[("managedFields", Fields::Nothing)]);
    const READ: Fields = Fields::Except(&[("metadata", METADATA)]);
    object.fields(READ)
}

/// Looks up a key, and returns the object and its decoded value.
pub(crate) fn read(view: &View, key: &ObjectKey) -> Option<(Arc<Object>, Arc<Value>)> {
    let object = Arc::clone(view.object(key)?);
    let value = value_of(view, &object)?;
    Some((object, value))
}

/// Returns the value of a label, or an empty string if it is absent.
pub(crate) fn label<'a>(object: &'a Object, name: &str) -> &'a str {
    object
        .metadata()
        .labels
        .get(name)
        .map_or("", String::as_str)
}

/// A new object with the labels, the annotations and the spec of a template.
pub(crate) fn from_template(template: &Value, gvk: &Gvk, name: &str) -> Value {
    let mut metadata = json!({"name": name});
    for field in ["labels", "annotations"]
        .into_iter()
        .filter(|field| template["metadata"][field].is_object())
    {
        metadata[field] = template["metadata"][field].clone();
    }
    json!({"apiVersion": gvk.api_version(), "kind": gvk.kind, "metadata": metadata, "spec": template["spec"]})
}

/// Builds the owner reference that marks `owner` as an object's controller.
pub(crate) fn controller_reference(owner: &Object, gvk: &Gvk) -> Value {
    json!({
        "apiVersion": gvk.api_version(),
        "kind": gvk.kind,
        "name": &*owner.key().name,
        "uid": owner.metadata().uid.as_ref().map(Uid::as_str),
        "controller": true,
        "blockOwnerDeletion": true,
    })
}

/// Returns the owner references that `keep` accepts, followed by `more`. An empty result is null,
/// which removes the field in a merge patch.
pub(crate) fn owner_references(
    object: &Object,
    keep: impl Fn(&OwnerReference) -> bool,
    more: Option<Value>,
) -> Value {
    let retained = object
        .metadata()
        .owner_references
        .iter()
        .filter(|reference| keep(reference));
    let values = retained
        .filter_map(|reference| serde_json::to_value(reference).ok())
        .map(|mut value| {
            if let Some(map) = value.as_object_mut() {
                map.retain(|_, field| !field.is_null());
            }
            value
        });
    let values: Vec<Value> = values.chain(more).collect();
    if values.is_empty() {
        Value::Null
    } else {
        values.into()
    }
}

/// Returns a list of finalizers with or without `name`. An empty result is null, which removes the
/// field in a merge patch.
pub(crate) fn finalizers(list: &[String], name: &str, present: bool) -> Value {
    let others = list
        .iter()
        .map(String::as_str)
        .filter(|other| *other != name);
    let all: Vec<&str> = others.chain(present.then_some(name)).collect();
    if all.is_empty() {
        Value::Null
    } else {
        all.into()
    }
}

/// Whether an object is being deleted and this finalizer still holds it.
pub(crate) fn is_held_by(object: &Object, finalizer: &str) -> bool {
    object.is_terminating() && object.metadata().has_finalizer(finalizer)
}

/// A patch that adds or removes one finalizer.
pub(crate) fn set_finalizer(object: &Object, name: &str, present: bool) -> Action {
    patch(
        object,
        None,
        json!({"metadata": {"finalizers": finalizers(&object.metadata().finalizers, name, present)}}),
    )
}

/// Returns the key of the object's controller, if it is of this kind.
pub(crate) fn controller_key(
    object: &Object,
    resource: &GroupResource,
    kind: &str,
) -> Option<ObjectKey> {
    let reference = object.metadata().controller()?;
    (reference.kind == kind).then(|| ObjectKey {
        resource: resource.clone(),
        namespace: Arc::clone(&object.key().namespace),
        name: reference.name.as_str().into(),
    })
}

/// An object's parsed `spec.selector`, for the view's cache.
#[derive(Deserialize)]
#[serde(from = "Value")]
struct Selector(LabelSelector);

impl From<Value> for Selector {
    fn from(value: Value) -> Self {
        Self(selector_of(&value))
    }
}

/// Returns the possible adopters of an orphan: the objects in its namespace whose `spec.selector`
/// matches its labels.
pub(crate) fn selecting(view: &View, resource: &GroupResource, orphan: &Object) -> Vec<ObjectKey> {
    let labels = &orphan.metadata().labels;
    view.list(resource, Some(&orphan.key().namespace))
        .filter(|object| {
            view.decode::<Selector>(object)
                .is_some_and(|selector| selector.0.matches(labels))
        })
        .map(|object| object.key().clone())
        .collect()
}

/// Parses `spec.selector`. An invalid selector matches nothing.
pub(crate) fn selector_of(value: &Value) -> LabelSelector {
    LabelSelector::of_workload(Workload(value).spec().selector())
        .unwrap_or_else(|_| LabelSelector::nothing())
}

/// Builds a merge patch that applies only if the object has not changed since it was read.
pub(crate) fn patch(object: &Object, subresource: Option<&'static str>, mut body: Value) -> Action {
    if !body["metadata"].is_object() {
        body["metadata"] = json!({});
    }
    body["metadata"]["resourceVersion"] = object.revision().to_string().into();
    if let Some(uid) = &object.metadata().uid {
        body["metadata"]["uid"] = uid.as_str().into();
    }
    Action::Patch {
        key: object.key().clone(),
        subresource,
        patch: Patch::Merge(body),
    }
}

/// Builds a patch that sets the `desired` status fields, where null means absent. Returns `None` if
/// they already have those values.
pub(crate) fn patch_status(object: &Object, value: &Value, desired: Value) -> Option<Action> {
    let status = &value["status"];
    let Value::Object(desired) = desired else {
        return None;
    };
    let changed: Map<String, Value> = desired
        .into_iter()
        .filter(|(key, desired)| status[key.as_str()] != *desired)
        .collect();
    (!changed.is_empty()).then(|| patch(object, Some("status"), json!({ "status": changed })))
}

/// Converts a status count to JSON, omitting zero as Go's `omitempty` does.
pub(crate) fn count(number: i64) -> Value {
    if number == 0 {
        Value::Null
    } else {
        number.into()
    }
}

/// Deletes an object, with its uid as a precondition.
pub(crate) fn delete(object: &Object, propagation: Option<&'static str>) -> Action {
    Action::Delete {
        key: object.key().clone(),
        uid: object.metadata().uid.clone(),
        revision: None,
        propagation,
        grace_period: None,
    }
}

/// Deletes an object only if nothing has changed it since it was read.
pub(crate) fn delete_unchanged(object: &Object, propagation: Option<&'static str>) -> Action {
    let key = object.key().clone();
    let uid = object.metadata().uid.clone();
    Action::Delete {
        key,
        uid,
        revision: Some(object.revision()),
        propagation,
        grace_period: None,
    }
}

/// An Event of type `Normal` about an object.
pub(crate) fn notice(object: &Object, reason: &'static str, message: impl Into<String>) -> Action {
    Action::Event(EventRecord::new(
        object.key(),
        object.metadata().uid.as_ref(),
        EventType::Normal,
        reason,
        message,
    ))
}

/// An Event of type `Warning` about an object.
pub(crate) fn warning(object: &Object, reason: &'static str, message: impl Into<String>) -> Action {
    Action::Event(EventRecord::new(
        object.key(),
        object.metadata().uid.as_ref(),
        EventType::Warning,
        reason,
        message,
    ))
}

/// Returns a copy of an object's `status.conditions` for editing.
pub(crate) fn conditions_of(object: &Value) -> Vec<Value> {
    AnyObject(object).conditions().json().to_vec()
}

/// Returns the condition of a type. If there is none, all fields of the result are absent.
pub(crate) fn condition<'a>(conditions: &'a [Value], r#type: &str) -> Condition<'a> {
    List::of(conditions).of_type(r#type)
}

/// Removes the condition of a type.
pub(crate) fn remove_condition(conditions: &mut Vec<Value>, r#type: &str) {
    conditions.retain(|condition| Condition(condition).r#type() != r#type);
}

/// Sets a condition. Its `lastTransitionTime` is kept unless its status changes, and nothing
/// changes if only the times differ.
pub(crate) fn set_condition(
    conditions: &mut Vec<Value>,
    r#type: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let mut new = json!({
        "type": r#type, "status": status, "reason": reason, "message": message, "lastTransitionTime": now.rfc3339(),
    });
    let Some(old) = conditions
        .iter_mut()
        .find(|condition| condition["type"] == r#type)
    else {
        conditions.push(new);
        return;
    };
    if old["status"] == status && old["reason"] == reason && old["message"] == message {
        return;
    }
    if old["status"] == status {
        new["lastTransitionTime"] = old["lastTransitionTime"].clone();
    }
    *old = new;
}
