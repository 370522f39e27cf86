//! The `pods/resize` subresource and the changes that it accepts.
//!
//! Source: <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>.

use coracle_api::json::{entries, items, items_mut, restore};
use coracle_api::workload::pod::{CONTAINER_LISTS, RESIZABLE, quantity};
use serde_json::Value;

use super::update;
use crate::qos;
use crate::validation::field::{Causes, FieldPath, same};

/// Discards all changes except those to resources and resize policies. Changes to the names or
/// number of containers are kept, so that [`check`] can reject them.
pub(super) fn keep_resources_only(object: &mut Value, old: &Value) {
    let requested = object["spec"].take();
    update::restore_all(object, old);
    let spec = &mut object["spec"];
    restore(spec, &requested, "resources");
    for (list, _) in CONTAINER_LISTS {
        if items(spec, list).len() != items(&requested, list).len() {
            restore(spec, &requested, list);
        }
        for (container, requested) in items_mut(spec, list)
            .iter_mut()
            .zip(items(&requested, list))
        {
            for field in ["name", "resources", "resizePolicy"] {
                restore(container, requested, field);
            }
        }
    }
}

/// Validates a resize from the old spec to the new one.
pub(super) fn check(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let class = qos::class_of(old);
    if qos::class_of(new) != class {
        causes.invalid(
            path,
            class,
            "Pod QOS Class may not change as a result of resizing",
        );
    }
    check_removal(new, old, path, causes);
    let mut changes_others = changes_non_resizable(new, old);
    for (list, _) in CONTAINER_LISTS {
        let new = items(new, list);
        let old = items(old, list);
        let path = path.child(list);
        if new.len() != old.len() {
            causes.forbidden(
                &path,
                &format!("{list} may not be added or removed on resize"),
            );
            continue;
        }
        for (index, (new, old)) in new.iter().zip(old).enumerate() {
            if new["name"] != old["name"] {
                let detail = format!("{list} may not be renamed or reordered on resize");
                causes.forbidden(&path.index(index).child("name"), &detail);
                continue;
            }
            check_removal(new, old, &path.index(index), causes);
            changes_others |= changes_non_resizable(new, old);
        }
    }
    if changes_others {
        causes.forbidden(path, "only cpu and memory resources are mutable");
    }
}

/// Checks that a container or pod spec keeps all of its requests and limits.
fn check_removal(new: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    for list in ["requests", "limits"] {
        if entries(&old["resources"], list).any(|(name, _)| new["resources"][list][name].is_null())
        {
            causes.forbidden(
                &path.children(&["resources", list]),
                &format!("resource {list} cannot be removed"),
            );
        }
    }
}

/// Returns whether a container or pod spec changes a resource that cannot be resized.
fn changes_non_resizable(new: &Value, old: &Value) -> bool {
    let new = &new["resources"];
    let old = &old["resources"];
    let changes = |list: &str| {
        let mut fixed = entries(new, list).filter(|(name, _)| !RESIZABLE.contains(&name.as_str()));
        fixed.any(|(name, amount)| quantity(amount) != quantity(&old[list][name]))
    };
    changes("requests") || changes("limits") || !same(&new["claims"], &old["claims"])
}
