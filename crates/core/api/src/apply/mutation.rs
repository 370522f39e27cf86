//! Merges the apply configuration of a MutatingAdmissionPolicy. This is server-side apply without
//! managers or pruning.

use serde_json::Value;

use super::typed::{Parts, Spec};
use super::{SchemaMismatch, check, merge, mismatch_message};
use crate::schema::{Schema, Shape, TypeId};

/// The reason why a policy's configuration was not merged. The messages match those of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutationError {
    #[error("failed to convert patch object to typed object: {}", mismatch_message(.0))]
    SchemaMismatches(Vec<SchemaMismatch>),
    #[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}", .0.join(", "))]
    AtomicPaths(Vec<String>),
}

/// Returns `live` with a policy's configuration merged in.
///
/// # Errors
///
/// Fails if the configuration does not match the schema, or sets an atomic list, map or struct. The
/// merge would replace such a value as a whole and drop the client's part of it.
pub fn mutate(
    schema: &Schema,
    type_id: TypeId,
    live: &Value,
    config: &Value,
) -> Result<Value, MutationError> {
    let shape = Shape::Object(type_id);
    let spec = Spec::of_type(&shape);
    let mismatches = check::check(schema, spec, config);
    if !mismatches.is_empty() {
        return Err(MutationError::SchemaMismatches(mismatches));
    }
    let mut atomic = Vec::new();
    find_atomic(schema, spec, config, "", &mut atomic);
    if !atomic.is_empty() {
        return Err(MutationError::AtomicPaths(atomic));
    }
    Ok(merge::merge(schema, spec, Some(live), config))
}

/// Collects the paths of atomic values. Like Kubernetes, it follows declared fields and list items,
/// but not map entries.
fn find_atomic(
    schema: &Schema,
    spec: Spec<'_>,
    value: &Value,
    path: &str,
    found: &mut Vec<String>,
) {
    match (spec.parts(schema, value), value) {
        (Parts::Leaf, Value::Object(_) | Value::Array(_)) => found.push(path.to_owned()),
        (Parts::Items(_, spec), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                find_atomic(schema, spec, item, &format!("{path}[{index}]"), found);
            }
        }
        (parts, Value::Object(map)) => {
            for (name, value) in map
                .iter()
                .filter(|(name, _)| parts.child(name).field.is_some())
            {
                find_atomic(
                    schema,
                    parts.child(name).spec,
                    value,
                    &format!("{path}.{name}"),
                    found,
                );
            }
        }
        _ => {}
    }
}
