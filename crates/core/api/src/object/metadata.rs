//! The `ObjectMeta` fields that the store, the garbage collector and every list need. They are
//! parsed once, when an object is written.

use std::collections::BTreeMap;

use coracle_base::{Collect as _, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::codec::fields::parse;
use crate::json::{items, strings};
use crate::{ObjectKey, Uid};

/// An object with this finalizer is deleted after its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";
/// An object with this finalizer orphans its dependents when it is deleted.
pub const ORPHAN: &str = "orphan";

/// `metav1.OwnerReference`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OwnerReference {
    /// The owner's `apiVersion`.
    pub api_version: String,
    /// The owner's kind.
    pub kind: String,
    /// The owner's name, in the dependent's namespace or cluster-scoped.
    pub name: String,
    /// The owner's UID.
    pub uid: Uid,
    /// Whether the owner is the managing controller.
    #[serde(default)]
    pub controller: Option<bool>,
    /// Whether a foreground deletion of the owner waits for this dependent.
    #[serde(default)]
    pub block_owner_deletion: Option<bool>,
}

/// The parsed fields of an object's `metadata`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// `metadata.uid`, if it is set.
    pub uid: Option<Uid>,
    /// `metadata.generation`, zero where the kind has none.
    pub generation: i64,
    /// `metadata.labels`.
    pub labels: BTreeMap<String, String>,
    /// `metadata.ownerReferences`.
    pub owner_references: Vec<OwnerReference>,
    /// `metadata.finalizers`.
    pub finalizers: Vec<String>,
    /// `metadata.creationTimestamp`.
    pub creation_timestamp: Option<Timestamp>,
    /// `metadata.deletionTimestamp`: the end of a terminating object's grace period.
    pub deletion_timestamp: Option<Timestamp>,
    /// `metadata.deletionGracePeriodSeconds`.
    pub deletion_grace_period_seconds: Option<i64>,
}

impl Metadata {
    /// Whether the object has this finalizer.
    pub fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers.iter().any(|own| own == name)
    }

    /// Reads the metadata of an object. A field of the wrong type counts as absent.
    pub fn of(object: &Value) -> Self {
        let meta = &object["metadata"];
        let time = |name: &str| {
            meta[name]
                .as_str()
                .and_then(|text| Timestamp::parse(text).ok())
        };

        Self {
            uid: meta["uid"].as_str().map(Uid::from),
            generation: meta["generation"].as_i64().unwrap_or(0),
            labels: string_map(&meta["labels"]),
            owner_references: items(meta, "ownerReferences")
                .iter()
                .filter_map(|reference| OwnerReference::deserialize(reference).ok())
                .collect(),
            finalizers: strings(meta, "finalizers"),
            creation_timestamp: time("creationTimestamp"),
            deletion_timestamp: time("deletionTimestamp"),
            deletion_grace_period_seconds: meta["deletionGracePeriodSeconds"].as_i64(),
        }
    }

    /// Reads the metadata from an object's JSON. The rest of the object is only checked for syntax.
    pub(crate) fn of_json(object: &str) -> Result<Self, serde_json::Error> {
        match serde_json::from_str::<WellTyped>(object) {
            Ok(WellTyped { metadata }) => Ok(metadata.into()),
            // Either a field has the wrong type or the input is not JSON. The tolerant parser tells
            // the two apart.
            Err(_) => Ok(Self::of(&serde_json::from_str(object)?)),
        }
    }

    /// Parses the raw metadata before and after its managed fields. Returns `None` if a field has
    /// the wrong type.
    pub(crate) fn around_managed([before, after]: [&[u8]; 2]) -> Option<Self> {
        // An empty list stands in for the managed fields, which saves parsing them.
        let gap: &[u8] = if after.is_empty() { b"" } else { b"[]" };
        parse::<WellTypedMetadata>(&[before, gap, after].concat())
            .ok()
            .map(Self::from)
    }

    /// Builds an object that contains only this metadata and the name and namespace from `key`.
    pub(crate) fn value(&self, key: &ObjectKey) -> Value {
        let mut metadata = json!({"name": &*key.name, "namespace": &*key.namespace, "uid": &self.uid, "generation": self.generation,
            "labels": &self.labels, "ownerReferences": &self.owner_references, "finalizers": &self.finalizers,
            "creationTimestamp": self.creation_timestamp.map(Timestamp::rfc3339),
            "deletionTimestamp": self.deletion_timestamp.map(Timestamp::rfc3339),
            "deletionGracePeriodSeconds": self.deletion_grace_period_seconds});
        // Drop empty values as `omitempty` does. A grace period of zero is meaningful, so it stays.
        let is_empty = |value: &Value| match value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Number(number) => number.as_i64() == Some(0),
            Value::Array(items) => items.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Bool(_) => false,
        };
        if let Some(map) = metadata.as_object_mut() {
            map.retain(|name, value| {
                name == "deletionGracePeriodSeconds" && !value.is_null() || !is_empty(value)
            });
        }
        json!({ "metadata": metadata })
    }

    /// Returns the reference to the managing controller, if there is one.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references
            .iter()
            .find(|reference| reference.controller == Some(true))
    }
}

/// An object whose metadata has the expected types. It is read in one pass that skips all other
/// fields.
#[derive(Deserialize)]
struct WellTyped {
    metadata: WellTypedMetadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WellTypedMetadata {
    uid: Option<Uid>,
    generation: Option<i64>,
    labels: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<OwnerReference>>,
    finalizers: Option<Vec<String>>,
    creation_timestamp: Option<String>,
    deletion_timestamp: Option<String>,
    deletion_grace_period_seconds: Option<i64>,
}

impl From<WellTypedMetadata> for Metadata {
    fn from(meta: WellTypedMetadata) -> Self {
        let time = |text: Option<String>| text.and_then(|text| Timestamp::parse(&text).ok());
        Self {
            uid: meta.uid,
            generation: meta.generation.unwrap_or(0),
            labels: meta.labels.unwrap_or_default(),
            owner_references: meta.owner_references.unwrap_or_default(),
            finalizers: meta.finalizers.unwrap_or_default(),
            creation_timestamp: time(meta.creation_timestamp),
            deletion_timestamp: time(meta.deletion_timestamp),
            deletion_grace_period_seconds: meta.deletion_grace_period_seconds,
        }
    }
}

fn string_map(value: &Value) -> BTreeMap<String, String> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect_map()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn both_ways(object: &Value) -> Metadata {
        let read = Metadata::of_json(&object.to_string()).unwrap();
        assert_eq!(read, Metadata::of(object));
        read
    }

    #[test]
    fn metadata_reads_the_same_from_text_as_from_a_value() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u1", "controller": true});
        let read = both_ways(&json!({"spec": {"x": [1, null]}, "metadata": {
            "name": "web-0", "uid": "u2", "generation": 3, "labels": {"app": "web"}, "ownerReferences": [owner],
            "finalizers": ["a/b"], "creationTimestamp": "2026-11-22T10:31:34Z",
            "deletionTimestamp": "2026-11-22T10:32:04Z", "deletionGracePeriodSeconds": 30, "managedFields": [{}]}}));
        assert_eq!(read.controller().unwrap().name, "web");
        assert_eq!(read.deletion_grace_period_seconds, Some(30));
        both_ways(&json!({"metadata": {"labels": null, "creationTimestamp": null}}));
    }

    #[test]
    fn a_field_of_the_wrong_type_counts_as_absent() {
        let read = both_ways(
            &json!({"metadata": {"uid": "u", "labels": {"a": 1, "b": "c"}, "generation": "x",
            "ownerReferences": [{"name": "incomplete"}], "finalizers": [1, "f"], "deletionTimestamp": "soon"}}),
        );
        assert_eq!(
            (
                read.labels.len(),
                read.finalizers.len(),
                read.owner_references.len()
            ),
            (1, 1, 0)
        );
        both_ways(&json!({"metadata": 1}));
        both_ways(&json!({}));
        assert!(Metadata::of_json("{\"metadata\":{}").is_err());
    }
}
