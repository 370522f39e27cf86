//! How a workload records what the restore of its namespace has changed in order to stop it.

use serde_json::{Value, json};

use super::UNFINISHED_RESTORE;

/// The annotation of a workload that a restore has stopped. Its value is a JSON merge patch of the
/// `spec`, which starts the workload again.
pub const HELD_SPEC: &str = "coracle.dev/held-spec";

/// The value of [`UNFINISHED_RESTORE`] while the cluster works on the restore. If a restore is left
/// unfinished, the value is the time of its backup.
pub const RUNNING: &str = "running";

/// Returns the merge patch that undoes what a restore has done to stop an object, and removes its
/// mark. Returns `None` if the object has no mark.
pub fn release_patch(object: &Value) -> Option<Value> {
    let annotations = &object["metadata"]["annotations"];
    annotations[UNFINISHED_RESTORE].as_str()?;
    let mut patch =
        json!({"metadata": {"annotations": {UNFINISHED_RESTORE: null, HELD_SPEC: null}}});
    let held = annotations[HELD_SPEC].as_str().unwrap_or_default();
    if let Ok(spec @ Value::Object(_)) = serde_json::from_str(held) {
        patch["spec"] = spec;
    }
    Some(patch)
}
