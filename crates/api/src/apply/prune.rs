//! Removes the fields that a manager no longer applies and no other manager owns.

use serde_json::Value;

use super::field_set::FieldSet;
use super::typed::{Spec, field_set, with_named_fields, without};
use crate::schema::Schema;

/// The merged object without the fields that were given up.
///
/// `last` has the fields of the manager's previous apply. `managed` has all owned fields, including the new configuration's. A
/// struct goes with its last field. A field that never had an owner stays as long as its parent.
pub(super) fn prune(schema: &Schema, spec: Spec<'_>, merged: Value, last: &FieldSet, managed: &FieldSet) -> Value {
    if last.difference(managed).is_empty() {
        return merged;
    }
    let named = |set: &FieldSet| with_named_fields(schema, spec, set);
    let paths = |value: Option<&Value>| value.map(|value| named(&field_set(schema, spec, value))).unwrap_or_default();
    let last = named(last);
    let all = paths(Some(&merged));
    // Remove every previously applied field, then restore the owned ones with their parents.
    let kept = paths(without(schema, spec, &merged, &last).as_ref()).union(named(managed));
    let pruned = without(schema, spec, &merged, &all.difference(&kept));
    // Also restore the fields that this manager never applied.
    let gone = all.difference(&paths(pruned.as_ref())).intersection(&last);
    without(schema, spec, &merged, &gone).unwrap_or(merged)
}
