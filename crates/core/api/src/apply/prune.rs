//! Removes the fields that a manager no longer applies and no other manager owns.

use std::collections::BTreeMap;

use serde_json::Value;

use super::field_set::FieldSet;
use super::managed_fields::Entry;
use super::typed::{Spec, field_set, with_named_fields, without};
use super::versions::Versions;
use crate::schema::{Schema, Shape};

/// Returns the merged object without the fields that the manager no longer applies.
///
/// `last` holds the fields of the manager's previous apply. `managed` holds all owned fields,
/// including those of the new configuration. A struct is removed with its last field, unless a
/// manager owns the struct itself. A field that never had an owner stays as long as its parent
/// does.
pub(super) fn prune(
    schema: &Schema,
    spec: Spec<'_>,
    merged: Value,
    last: &FieldSet,
    managed: &FieldSet,
) -> Value {
    // Nothing is removed if every previously applied field still has an owner.
    if last.difference(managed).is_empty() {
        return merged;
    }
    let table = Table { schema, spec };
    let pruned = table.restore(&merged, &table.remove(&merged, last), managed);
    table.finish(&merged, &pruned, last)
}

/// Like [`prune`], for managers that used several versions. `managed` holds their paths by
/// `apiVersion`. Returns `None` if no conversion is available.
pub(super) fn prune_across(
    merged: &Value,
    last: &Entry,
    managed: &BTreeMap<&str, FieldSet>,
    versions: &mut dyn Versions,
) -> Option<Value> {
    let mut convert = |object: &Value, version: &str| {
        let (schema, type_id, mut objects) = versions.convert(&[object], version)?;
        Some(((schema, Shape::Object(type_id)), objects.pop()?))
    };
    let ((schema, shape), unpruned) = convert(merged, &last.api_version)?;
    let table = Table {
        schema: &schema,
        spec: Spec::of_type(&shape),
    };
    let mut pruned = table.remove(&unpruned, &last.fields);
    // Paths are only valid in their own version, so convert before restoring each owner's fields.
    for (version, owned) in managed {
        let ((schema, shape), unpruned) = convert(merged, version)?;
        let other = Table {
            schema: &schema,
            spec: Spec::of_type(&shape),
        };
        pruned = other.restore(&unpruned, &convert(&pruned, version)?.1, owned);
    }
    let pruned = table.finish(
        &unpruned,
        &convert(&pruned, &last.api_version)?.1,
        &last.fields,
    );
    // A conversion may lose fields, so return the original if pruning removed nothing.
    if pruned == unpruned {
        Some(merged.clone())
    } else {
        Some(convert(&pruned, merged["apiVersion"].as_str()?)?.1)
    }
}

/// The type of the objects in one version.
#[derive(Clone, Copy)]
struct Table<'a> {
    schema: &'a Schema,
    spec: Spec<'a>,
}

impl Table<'_> {
    fn named(self, set: &FieldSet) -> FieldSet {
        with_named_fields(self.schema, self.spec, set)
    }

    fn paths(self, value: &Value) -> FieldSet {
        self.named(&field_set(self.schema, self.spec, value))
    }

    /// Step 1: removes all fields of the previous apply.
    fn remove(self, merged: &Value, last: &FieldSet) -> Value {
        without(self.schema, self.spec, merged, &self.named(last))
    }

    /// Step 2: puts back the owned fields and their parents.
    fn restore(self, merged: &Value, pruned: &Value, owned: &FieldSet) -> Value {
        let retained = self.paths(pruned).union(self.named(owned));
        without(
            self.schema,
            self.spec,
            merged,
            &self.paths(merged).difference(&retained),
        )
    }

    /// Step 3: puts back the fields that the manager never applied.
    fn finish(self, merged: &Value, pruned: &Value, last: &FieldSet) -> Value {
        let gone = self
            .paths(merged)
            .difference(&self.paths(pruned))
            .intersection(&self.named(last));
        without(self.schema, self.spec, merged, &gone)
    }
}
