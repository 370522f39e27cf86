//! Warnings about annotations under `coracle.dev/` that nothing will read.
//!
//! Some annotations restrict a pod, so a typo or a wrong place must not go unnoticed. They are not
//! refused, because a newer member may know more names.

use coracle_api::annotations::{self, calls, core_dump, initialize, scale_to_zero};
use coracle_api::json::{entries, text};
use coracle_api::well_known::IMAGE_QUOTA_ANNOTATION;
use coracle_api::{ingress, storage};
use serde_json::Value;

const PREFIX: &str = "coracle.dev/";
const POD: &str = "Pod";
/// The kinds in whose annotations Coracle keeps its own state, under names that are not listed here.
const WITH_STATE: [&str; 4] = ["Event", "Node", "PersistentVolume", "PersistentVolumeClaim"];

/// Returns the warnings for the annotations that a write adds to an object.
pub(crate) fn of_object(object: &Value, old: Option<&Value>) -> Vec<String> {
    let is_new =
        |name: &&str| old.is_none_or(|old| old["metadata"]["annotations"][*name].is_null());
    names(object)
        .filter(is_new)
        .filter_map(|name| warning(name, text(object, "kind"), ""))
        .collect()
}

/// Returns the warnings for a template of this kind at the path `at`, which ends with a dot.
pub(crate) fn of_template(template: &Value, kind: &str, at: &str) -> Vec<String> {
    names(template)
        .filter_map(|name| warning(name, kind, at))
        .collect()
}

fn names(object: &Value) -> impl Iterator<Item = &str> {
    entries(&object["metadata"], "annotations")
        .map(|(name, _)| name.as_str())
        .filter(|name| name.starts_with(PREFIX) && *name != annotations::CONFLICT)
}

fn warning(name: &str, kind: &str, at: &str) -> Option<String> {
    let reason = match kind_of(name) {
        Some(expected) if expected == kind => return None,
        Some(POD) => "it belongs on a Pod or in a pod template".to_owned(),
        Some(expected) => format!("it belongs in the metadata of the {expected}"),
        None if WITH_STATE.contains(&kind) => return None,
        None => format!("Coracle knows no such annotation for the kind {kind}"),
    };
    Some(format!(
        "{at}metadata.annotations[{name}]: has no effect; {reason}"
    ))
}

/// The kind on which Coracle reads this annotation.
fn kind_of(name: &str) -> Option<&'static str> {
    match name {
        calls::FUEL
        | calls::INSTANCES
        | calls::MEMORY
        | calls::TIMEOUT
        | core_dump::CORE_DUMP
        | initialize::INITIALIZE
        | annotations::compose::DEPENDS_ON
        | annotations::EXIT_CODE
        | annotations::PLUGIN_GRANTS
        | annotations::PLUGIN_INITIALIZED => Some(POD),
        _ if annotations::immutable().any(|known| known == name) => Some(POD),
        scale_to_zero::ANNOTATION
        | scale_to_zero::STOPPED_REPLICAS
        | annotations::compose::FINISHED_POD => Some("Deployment"),
        annotations::compose::HOST_NAMES => Some("Service"),
        IMAGE_QUOTA_ANNOTATION => Some("Namespace"),
        ingress::SHARED_HOSTS => Some("IngressClass"),
        storage::DATABASE => Some("PersistentVolumeClaim"),
        storage::RELEASE_COPIES => Some("Node"),
        _ => None,
    }
}
