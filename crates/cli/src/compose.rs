//! Translates Compose projects into ordinary objects, which `command/compose.rs` applies.
//!
//! Docker Compose itself reads the files, so these modules see only its canonical model.
//!
//! | module | holds |
//! | --- | --- |
//! | `project` | finding the files, and running `docker compose config` |
//! | `key` | reading the model, so that no key is dropped in silence |
//! | `plan` | the translation's input and result, and its steps in order |
//! | `pod`, `mounts`, `devices`, `pre_start`, `network`, `policy`, `workload` | the keys of a service |
//! | `variables` | moving the variables' values into a Secret |
//! | `binds` | imported directories, and paths that every node has |
//! | `images` | building images, and finding out what only an image knows |

pub(crate) mod binds;
mod devices;
pub(crate) mod images;
mod key;
mod mounts;
mod network;
pub(crate) mod plan;
mod pod;
mod policy;
mod pre_start;
pub(crate) mod project;
#[cfg(test)]
mod tests;
mod variables;
mod workload;

pub(crate) use coracle_api::annotations::compose::{
    IMPORTED_FROM, PROJECT_LABEL, SERVICE_LABEL, VOLUME_NAME,
};
use coracle_api::json::push;
use coracle_api::typed::{
    AnyObject, Container, EnvVar, HostPathVolumeSource, PodSpec, VolumeMount, Workload,
};
use coracle_api::well_known::{MANAGED_BY_COMPOSE, MANAGED_BY_LABEL};
use serde_json::{Value, json};

/// The label that tells the pods of one version of a service from those of another.
pub(crate) const REVISION_LABEL: &str = "app.kubernetes.io/version";
/// The label that has the value [`MANAGER`] on every translated object.
pub(crate) const MANAGER_LABEL: &str = MANAGED_BY_LABEL;
pub(crate) const MANAGER: &str = MANAGED_BY_COMPOSE;
/// The label by which a pinned service selects its node.
pub(crate) const NODE_LABEL: &str = "kubernetes.io/hostname";
/// The kinds that a service can become.
pub(crate) const WORKLOADS: [&str; 3] = ["Deployment", "DaemonSet", "Job"];
/// How the names of the init containers for `pre_start` begin.
pub(crate) const PRE_START_PREFIX: &str = "pre-start-";
/// The top-level key that lists the bind mounts to which others may write too.
pub(crate) const SHARED_PATHS: &str = "x-shared-paths";
/// The top-level key that lists the paths that have the same files on all machines.
const COMMON_PATHS: &str = "x-paths-on-every-node";
/// Docker's volumes have no size, and a claim's is not reserved, so this one is generous.
pub(crate) const CLAIM_GIBIBYTES: u64 = 100;
const ONE_OFF_SUFFIX: &str = ".run";

/// Turns a name such as `My_App` into one that an object may have.
pub(crate) fn object_name(name: &str) -> String {
    let dashed = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    dashed.trim_matches('-').to_ascii_lowercase()
}

/// Returns the [`SERVICE_LABEL`] of a service's one-off commands. No object name has a dot.
pub(crate) fn one_off_name(service: &str) -> String {
    format!("{service}{ONE_OFF_SUFFIX}")
}

/// Returns the service that a [`SERVICE_LABEL`] names, also for a one-off command.
pub(crate) fn owning_service(label: &str) -> &str {
    label.strip_suffix(ONE_OFF_SUFFIX).unwrap_or(label)
}

pub(crate) fn volume_name(claim: &Value) -> Option<&str> {
    AnyObject(claim).metadata().annotations().get(VOLUME_NAME)
}

/// Adds or replaces a variable of a container.
pub(crate) fn set_variable(container: &mut Value, name: &str, value: &str) {
    if let Some(Value::Array(variables)) = container.get_mut("env") {
        variables.retain(|variable| EnvVar(variable).name() != name);
    }
    push(container, "env", json!({"name": name, "value": value}));
}

pub(crate) fn pod_of(workload: &Value) -> &Value {
    Workload(workload).spec().template().spec().json()
}

/// Returns the first container of a workload. Its fields are absent if there is no workload.
pub(crate) fn main_container(workload: &Value) -> Container<'_> {
    let mut containers = PodSpec(pod_of(workload)).containers();
    containers.next().unwrap_or(Container(&Value::Null))
}

pub(crate) fn host_paths(workload: &Value) -> impl Iterator<Item = &str> {
    let volumes = PodSpec(pod_of(workload)).volumes();
    let sources = volumes.filter_map(|volume| volume.host_path().present());
    sources.map(HostPathVolumeSource::path)
}

fn mount_points(container: &Value) -> impl Iterator<Item = &str> {
    Container(container)
        .volume_mounts()
        .map(VolumeMount::mount_path)
}
