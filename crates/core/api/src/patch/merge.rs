//! Merge patch (RFC 7386).

use serde_json::Value;

use super::{PatchError, unexpected};

/// Returns `value` with a merge patch applied. Null deletes a field, objects are merged, and
/// anything else replaces the old value.
pub fn merge_patch(value: &Value, patch: &Value) -> Result<Value, PatchError> {
    if !patch.is_object() {
        return Err(unexpected(patch, "map[string]interface {}"));
    }
    let mut patched = value.clone();
    json_patch::merge(&mut patched, patch);
    drop_listed_nulls(&mut patched, patch);
    Ok(patched)
}

/// Unlike RFC 7386, Kubernetes also drops the null fields of the objects in a patch's lists.
fn drop_listed_nulls(patched: &mut Value, patch: &Value) {
    match (patched, patch) {
        (Value::Array(list), Value::Array(patch)) => {
            list.iter_mut()
                .zip(patch)
                .for_each(|(item, patch)| drop_listed_nulls(item, patch));
        }
        (Value::Object(map), Value::Object(patch)) => {
            for (name, patch) in patch {
                if patch.is_null() {
                    map.remove(name);
                } else if let Some(field) = map.get_mut(name) {
                    drop_listed_nulls(field, patch);
                }
            }
        }
        _ => {}
    }
}
