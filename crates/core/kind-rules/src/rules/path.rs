//! The paths in rules. They are dot-separated, and `[]` after a name means each item of the list.

use coracle_api::json::{default, default_zero, items_mut, present_mut};
use serde_json::Value;

use super::FieldDefault;

/// Applies a default at `path`, which is the remaining part of the default's own path.
pub(super) fn fill(value: &mut Value, path: &str, with: &FieldDefault) {
    match path.split_once('.') {
        None if with.replaces_zero => default_zero(value, path, with.value.clone()),
        None => default(value, path, with.value.clone()),
        Some((name, rest)) => {
            if let Some(list) = name.strip_suffix("[]") {
                for item in items_mut(value, list) {
                    fill(item, rest, with);
                }
            } else if let Some(child) = present_mut(value, name) {
                fill(child, rest, with);
            }
        }
    }
}
