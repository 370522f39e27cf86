//! The finalizers that tell the garbage collector how to treat dependents.

use coracle_api::json::{set, strings};
use coracle_api::{FOREGROUND, ORPHAN};
use serde_json::Value;

use crate::request::options::{DeleteOptions, Propagation};

/// Sets or removes the garbage collector's finalizers according to the options. Returns whether the
/// object has any finalizer left.
pub(super) fn for_collection(
    value: &mut Value,
    options: &DeleteOptions,
    orphans_by_default: bool,
) -> bool {
    let mut list = strings(&value["metadata"], "finalizers");
    let has = |list: &[String], name: &str| list.iter().any(|one| one == name);
    let (orphan, foreground) = match options.propagation {
        Some(Propagation::Orphan) => (true, false),
        Some(Propagation::Foreground) => (false, true),
        Some(Propagation::Background) => (false, false),
        None => (
            has(&list, ORPHAN) || (orphans_by_default && !has(&list, FOREGROUND)),
            has(&list, FOREGROUND),
        ),
    };
    // Rewrite the list only if it must change, so that a repeated deletion does not reorder it.
    if (orphan, foreground) != (has(&list, ORPHAN), has(&list, FOREGROUND)) {
        list.retain(|name| name != ORPHAN && name != FOREGROUND);
        list.extend(orphan.then(|| ORPHAN.to_owned()));
        list.extend(foreground.then(|| FOREGROUND.to_owned()));
    }
    let held = !list.is_empty();
    set(&mut value["metadata"], "finalizers", held.then_some(list));
    held
}
