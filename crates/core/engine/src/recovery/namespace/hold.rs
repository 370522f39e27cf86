//! Stops a workload while its namespace is restored, in a way that anybody can undo.
//!
//! The workload itself records what was changed. So a backup that is saved meanwhile, and a restore
//! that follows an unfinished one, still know how it is meant to run.

use coracle_api::GroupResource;
use coracle_api::annotations::UNFINISHED_RESTORE;
use coracle_api::annotations::restore::{HELD_SPEC, release_patch};
use coracle_api::patch::merge_patch;
use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use serde_json::{Value, json};

/// Returns the merge patch of a `spec` with which a kind has no pods, if it creates any.
pub(crate) fn stopping(resource: &GroupResource) -> Option<Value> {
    if [DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS].contains(resource) {
        Some(json!({"replicas": 0}))
    } else if *resource == STATEFUL_SETS {
        let policy = json!({"whenScaled": "Retain"});
        Some(json!({"replicas": 0, "persistentVolumeClaimRetentionPolicy": policy}))
    } else if *resource == DAEMON_SETS {
        // No node has this label.
        Some(json!({"template": {"spec": {"nodeSelector": {UNFINISHED_RESTORE: "true"}}}}))
    } else if [CRON_JOBS, JOBS].contains(resource) {
        Some(json!({"suspend": true}))
    } else {
        None
    }
}

/// Returns [`UNFINISHED_RESTORE`] of an object.
pub fn mark_of(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][UNFINISHED_RESTORE].as_str()
}

/// Returns an object with a mark, and without pods.
pub(crate) fn held(resource: &GroupResource, object: &Value, mark: &str) -> Value {
    let mut patch = json!({"metadata": {"annotations": {UNFINISHED_RESTORE: mark}}});
    if let Some(spec) = stopping(resource) {
        let release = inverse(&spec, &released(object)["spec"]);
        patch["metadata"]["annotations"][HELD_SPEC] = release.to_string().into();
        patch["spec"] = spec;
    }
    patched(object, &patch)
}

/// Returns an object as it would be if no restore had stopped it.
pub(crate) fn released(object: &Value) -> Value {
    release_patch(object).map_or_else(|| object.clone(), |patch| patched(object, &patch))
}

fn patched(object: &Value, patch: &Value) -> Value {
    merge_patch(object, patch).unwrap_or_else(|_| object.clone())
}

/// Returns the merge patch that brings back what `patch` would change in `original`.
fn inverse(patch: &Value, original: &Value) -> Value {
    match patch.as_object().filter(|_| original.is_object()) {
        Some(fields) => {
            let invert =
                |(name, inner): (&String, _)| (name.clone(), inverse(inner, &original[name]));
            Value::Object(fields.iter().map(invert).collect())
        }
        None => original.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_that_is_held_twice_is_released_as_it_was() {
        let policy = json!({"whenScaled": "Delete", "whenDeleted": "Retain"});
        let set = json!({"replicas": 3, "persistentVolumeClaimRetentionPolicy": policy});
        for (resource, spec) in [
            (DEPLOYMENTS, json!({"replicas": 2})),
            (STATEFUL_SETS, set),
            (DAEMON_SETS, json!({"template": {"spec": {}}})),
            (
                DAEMON_SETS,
                json!({"template": {"spec": {"nodeSelector": {"a": "b"}}}}),
            ),
            (CRON_JOBS, json!({"suspend": false})),
        ] {
            let object = json!({"metadata": {"annotations": {}}, "spec": spec});
            let twice = held(&resource, &held(&resource, &object, "one"), "two");
            assert_ne!(twice["spec"], object["spec"]);
            assert_eq!(released(&twice), object);
        }
    }
}
