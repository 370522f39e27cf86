//! All annotations that Coracle defines under `coracle.dev/`, and where a manifest can have them.

use serde_json::Value;

use super::{calls, compose, core_dump, initialize, interfaces, scale_to_zero};
use crate::cluster::images::CONTAINER_IMAGES;
use crate::events::incident;
use crate::json::{entries, items};
use crate::well_known::{IMAGE_QUOTA_ANNOTATION, MOVING_ANNOTATION};
use crate::{ingress, storage};

pub const PREFIX: &str = "coracle.dev/";
pub const POD: &str = "Pod";

/// The settings, each with the kind on which Coracle reads it. [`super::immutable`] has more.
const SETTINGS: [(&str, &str); 18] = [
    (calls::FUEL, POD),
    (calls::INSTANCES, POD),
    (calls::MEMORY, POD),
    (calls::TIMEOUT, POD),
    (compose::DEPENDS_ON, POD),
    (core_dump::CORE_DUMP, POD),
    (initialize::INITIALIZE, POD),
    (super::EXIT_CODE, POD),
    (super::PLUGIN_GRANTS, POD),
    (super::PLUGIN_INITIALIZED, POD),
    (compose::FINISHED_POD, "Deployment"),
    (scale_to_zero::ANNOTATION, "Deployment"),
    (scale_to_zero::STOPPED_REPLICAS, "Deployment"),
    (compose::HOST_NAMES, "Service"),
    (IMAGE_QUOTA_ANNOTATION, "Namespace"),
    (ingress::SHARED_HOSTS, "IngressClass"),
    (storage::DATABASE, "PersistentVolumeClaim"),
    (storage::RELEASE_COPIES, "Node"),
];

/// The annotations in which Coracle keeps its own state. An exported object has them too.
const STATE: [&str; 23] = [
    super::CONFLICT,
    super::UNFINISHED_RESTORE,
    super::restore::HELD_SPEC,
    compose::IMPORTED_FROM,
    compose::VOLUME_NAME,
    CONTAINER_IMAGES,
    incident::NODE,
    incident::OWNER,
    interfaces::IMAGE_IMPORTS,
    MOVING_ANNOTATION,
    storage::DIRECTORY,
    storage::EPHEMERAL,
    storage::host_path::NODES_ANNOTATION,
    storage::LAST_MOVE,
    storage::MOVE,
    storage::MOVE_FAILED,
    storage::MOVED_FROM,
    storage::PLACEMENT,
    storage::REPLACED,
    storage::RESTORE_PENDING,
    // Other crates define these.
    "coracle.dev/database-origin",
    "coracle.dev/functions",
    "coracle.dev/occurrence",
];

/// The JSON pointers to an object itself and to its templates, apart from those of claims.
const TEMPLATES: [&str; 5] = [
    "",
    "/template",
    "/spec/template",
    "/spec/jobTemplate",
    "/spec/jobTemplate/spec/template",
];

/// Returns each setting, with the kind on which Coracle reads it.
pub fn settings() -> impl Iterator<Item = (&'static str, &'static str)> {
    let of_pods = super::immutable().map(|name| (name, POD));
    SETTINGS.into_iter().chain(of_pods)
}

/// Whether a name has Coracle's prefix, although this version does not define it.
pub fn is_unknown(name: &str) -> bool {
    name.starts_with(PREFIX)
        && !STATE.contains(&name)
        && settings().all(|(setting, _)| setting != name)
}

/// An annotation that [`is_unknown`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown {
    /// The JSON pointer to the map of annotations that has it.
    pub place: String,
    pub name: String,
}

/// Finds the unknown annotations of an object and of its templates.
pub fn unknown_in(object: &Value) -> Vec<Unknown> {
    let claims = 0..items(&object["spec"], "volumeClaimTemplates").len();
    let claims: Vec<String> = claims
        .map(|index| format!("/spec/volumeClaimTemplates/{index}"))
        .collect();
    let mut unknown = Vec::new();
    for pointer in TEMPLATES
        .into_iter()
        .chain(claims.iter().map(String::as_str))
    {
        let Some(template) = object.pointer(pointer) else {
            continue;
        };
        let names = entries(&template["metadata"], "annotations").map(|(name, _)| name);
        unknown.extend(names.filter(|name| is_unknown(name)).map(|name| Unknown {
            place: format!("{pointer}/metadata/annotations"),
            name: name.clone(),
        }));
    }
    unknown
}
