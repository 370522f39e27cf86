//! Server-side apply as a replacement for kubectl. It changes and removes the same fields as a
//! client-side `kubectl apply` of the same configuration.
//!
//! This module only prepares the managed fields. The ordinary apply does the rest, so fields that
//! other programs own stay protected.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::ApplyOptions;
use super::field_set::FieldSet;
use super::last_applied::{self, KUBECTL};
use super::managed_fields::{Entry, Identity, Managed, Operation, reset_fields, without_unowned};
use super::path::PathElement;
use super::typed::{Parts, Spec, elements, field_set};
use crate::json;
use crate::schema::Schema;
use crate::well_known::LAST_APPLIED_ANNOTATION;

/// A configuration that is applied in kubectl's place.
pub(super) struct KubectlTakeover<'a> {
    schema: &'a Schema,
    spec: Spec<'a>,
    /// The configuration as the client sent it.
    sent: &'a Value,
    /// The configuration without nulls, which request a removal, and without the last-applied
    /// annotation that an exported object carries.
    pub(super) config: Cow<'a, Value>,
}

impl<'a> KubectlTakeover<'a> {
    pub(super) fn new(schema: &'a Schema, spec: Spec<'a>, sent: &'a Value) -> Self {
        let mut config = Cow::Borrowed(sent);
        if has_nulls(sent) {
            remove_nulls(config.to_mut());
        }
        if !config["metadata"]["annotations"][LAST_APPLIED_ANNOTATION].is_null()
            && let Some(annotations) = config.to_mut()["metadata"]["annotations"].as_object_mut()
        {
            annotations.remove(LAST_APPLIED_ANNOTATION);
        }
        Self {
            schema,
            spec,
            sent,
            config,
        }
    }

    /// Adds the fields that kubectl would remove to the record of the manager's previous apply. The
    /// ordinary apply then removes them, unless the configuration still sets them.
    ///
    /// Returns the fields that only kubectl owns. The manager may change them without a conflict.
    pub(super) fn take_over(
        &self,
        live: &Value,
        managed: &mut Managed,
        options: &ApplyOptions<'_>,
    ) -> FieldSet {
        let manager = Identity::new(options.manager, Operation::Apply, options.api_version, "");
        let mut previous = managed.entries.remove(&manager).unwrap_or_else(|| Entry {
            api_version: options.api_version.to_owned(),
            time: Some(options.time.truncate_to_secs()),
            fields: FieldSet::new(),
        });
        previous.fields = previous
            .fields
            .union(self.inherited(live, managed, options));

        // kubectl always sends its last-applied annotation, so it never removes the map of
        // annotations as a whole. Count that annotation as retained, to get the same result.
        let annotation =
            FieldSet::of_fields(&[&["metadata", "annotations", LAST_APPLIED_ANNOTATION]]);
        let retained = field_set(self.schema, self.spec, &self.config).union(annotation);
        let dropped = previous.fields.branches_outside(&retained);

        let mut of_kubectl = FieldSet::new();
        let mut of_others = FieldSet::new();
        for (identity, entry) in &mut managed.entries {
            if is_kubectl(&identity.manager) {
                // `kubectl create` also owns the defaults that the server filled in. Release those
                // below a dropped field, or they would keep half of a dropped probe, for example.
                entry.fields = std::mem::take(&mut entry.fields).difference_with_children(&dropped);
                of_kubectl = of_kubectl.union(entry.fields.clone());
            } else {
                of_others = of_others.union(entry.fields.clone());
            }
        }
        managed.entries.insert(manager, previous);
        of_kubectl.difference(&of_others)
    }

    /// The fields that kubectl would remove unless the configuration sets them.
    fn inherited(&self, live: &Value, managed: &Managed, options: &ApplyOptions<'_>) -> FieldSet {
        let mut fields = replaced_fields(self.schema, self.spec, live, &self.config, Keys::Merged);
        // A null removes only what kubectl has set. Otherwise, a second apply of
        // `storageClassName: null` would remove the value that admission filled in, and fail.
        let named = field_set(self.schema, self.spec, self.sent);
        for (_, entry) in managed
            .entries
            .iter()
            .filter(|(identity, _)| is_kubectl(&identity.manager))
        {
            fields = fields.union(entry.fields.intersection(&named));
        }
        if let Some(mut last) = last_applied::configuration(live) {
            remove_nulls(&mut last);
            fields = fields.union(field_set(self.schema, self.spec, &last));
        }
        let server_side = Identity::new(KUBECTL, Operation::Apply, options.api_version, "");
        if let Some(entry) = managed.entries.get(&server_side) {
            fields = fields.union(entry.fields.clone());
        }
        if let Some(reset) = reset_fields("", options.status_subresource) {
            fields = fields.difference_with_children(reset);
        }
        fields.subtract(&FieldSet::of_fields(&[
            &["metadata", "annotations"],
            &["metadata", "annotations", LAST_APPLIED_ANNOTATION],
        ]));
        without_unowned(fields)
    }

    /// Updates kubectl's annotation where the object has one, so that a later `kubectl apply`
    /// removes the right fields.
    pub(super) fn refresh_annotation(&self, object: &mut Value) {
        if last_applied::annotation(object).is_none() {
            return;
        }
        let mut recorded = self.sent.clone();
        let Some(metadata) = json::object_mut(&mut recorded, "metadata") else {
            return;
        };
        // kubectl records these two fields even if the file omits them. A different annotation
        // value would count as a change.
        json::default(metadata, "annotations", Map::new());
        json::restore(metadata, &object["metadata"], "namespace");
        last_applied::refresh(object, &recorded);
    }
}

/// Whether a field manager is a kubectl command, such as `kubectl-edit`. `kubectl scale` uses the
/// name of the binary.
fn is_kubectl(manager: &str) -> bool {
    manager
        .strip_prefix(KUBECTL)
        .is_some_and(|rest| rest.is_empty() || rest == ".exe" || rest.starts_with('-'))
}

fn has_nulls(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().any(has_nulls),
        Value::Array(items) => items.iter().any(has_nulls),
        other => other.is_null(),
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// What happens to the keys of a live value that the configuration does not name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keys {
    Merged,
    /// The field has the patch strategy `retainKeys`: its keys are alternatives, such as the
    /// sources of a volume.
    Replaced,
}

/// Returns the live fields that an alternative in the configuration replaces. For example,
/// `type: Recreate` replaces the default `rollingUpdate`.
fn replaced_fields(
    schema: &Schema,
    spec: Spec<'_>,
    live: &Value,
    config: &Value,
    keys: Keys,
) -> FieldSet {
    let mut found = FieldSet::new();
    let parts = spec.parts(schema, config);
    match (parts, live, config) {
        (Parts::Fields(_), Value::Object(live), Value::Object(config)) if !config.is_empty() => {
            for (name, live) in live {
                let element = PathElement::Field(name.clone());
                let Some(config) = config.get(name) else {
                    found.add(element, keys == Keys::Replaced, FieldSet::new());
                    continue;
                };
                let child = parts.child(name);
                let retains_keys = child
                    .field
                    .is_some_and(|field| field.patch_strategy.retain_keys);
                let inner_keys = if retains_keys {
                    Keys::Replaced
                } else {
                    Keys::Merged
                };
                found.add(
                    element,
                    false,
                    replaced_fields(schema, child.spec, live, config, inner_keys),
                );
            }
        }
        (Parts::Items(_, item), Value::Array(live), Value::Array(config)) => {
            let live = elements(schema, parts, Some(live)).unwrap_or_default();
            for (element, config) in elements(schema, parts, Some(config)).unwrap_or_default() {
                if let Ok(index) = live.binary_search_by(|(key, _)| key.cmp(&element)) {
                    found.add(
                        element,
                        false,
                        replaced_fields(schema, item, live[index].1, config, keys),
                    );
                }
            }
        }
        _ => {}
    }
    found
}
