//! Translates Compose projects into ordinary objects.
//!
//! Docker Compose itself reads the files, so this crate sees only its canonical model. It learns
//! about the mounted paths through [`Files`].
//!
//! | module | holds |
//! | --- | --- |
//! | `input`, `image` | what the translation is told about the project, the cluster and the images |
//! | `plan`, `service` | its steps in order, and its result |
//! | `key` | reading the model, so that no key is dropped in silence |
//! | `pod`, `mounts`, `devices`, `pre_start`, `network`, `policy`, `workload` | the keys of a service |
//! | `variables` | moving the variables' values, also those in commands, into a Secret |
//! | `definition`, `jobs` | whether a Job that the cluster has still stands for its service |
//! | `image_volumes` | the claims for an image's `VOLUME`, which `coracle run` has too |

mod definition;
mod devices;
mod image;
pub mod image_volumes;
mod input;
mod jobs;
mod key;
mod mounts;
mod network;
mod plan;
mod pod;
mod policy;
mod pre_start;
mod service;
mod variables;
mod workload;

pub use image::{Build, HealthCheck, Image, Request, SHELL, User, repository};
pub use input::{Access, FileKind, Files, Project, Target};
pub use mounts::binds::CLAIM_PREFIX;
pub use plan::{Plan, Refusals};
pub use service::{Dependency, Service, Source, State};

pub use coracle_api::annotations::compose::{
    IMPORTED_FROM, PROJECT_LABEL, SERVICE_LABEL, VOLUME_NAME,
};
use coracle_api::json::push;
use coracle_api::typed::{
    AnyObject, Container, EnvVar, HostPathVolumeSource, PodSpec, VolumeMount, Workload,
};
use coracle_api::well_known::{MANAGED_BY_COMPOSE, MANAGED_BY_LABEL};
use serde_json::{Value, json};

/// The label that tells the pods of one version of a service from those of another.
pub const REVISION_LABEL: &str = "app.kubernetes.io/version";
/// The label that has the value [`MANAGER`] on every translated object.
pub const MANAGER_LABEL: &str = MANAGED_BY_LABEL;
pub const MANAGER: &str = MANAGED_BY_COMPOSE;
/// The label by which a pinned service selects its node.
pub const NODE_LABEL: &str = "kubernetes.io/hostname";
/// The kinds that a service can become.
pub const WORKLOADS: [&str; 3] = ["Deployment", "DaemonSet", "Job"];
/// How the names of the init containers for `pre_start` begin.
pub const PRE_START_PREFIX: &str = "pre-start-";
/// The top-level key that lists the bind mounts to which others may write too.
pub const SHARED_PATHS: &str = "x-shared-paths";
/// The top-level key that lists the paths that have the same files on all machines.
const COMMON_PATHS: &str = "x-paths-on-every-node";
/// Docker's volumes have no size, and a claim's is not reserved, so this one is generous.
pub const CLAIM_GIBIBYTES: u64 = 100;
const ONE_OFF_SUFFIX: &str = ".run";

/// Turns a name such as `My_App` into one that an object may have.
pub fn object_name(name: &str) -> String {
    let dashed = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    dashed.trim_matches('-').to_ascii_lowercase()
}

/// Returns the [`SERVICE_LABEL`] of a service's one-off commands. No object name has a dot.
pub fn one_off_name(service: &str) -> String {
    format!("{service}{ONE_OFF_SUFFIX}")
}

/// Returns the service that a [`SERVICE_LABEL`] names, also for a one-off command.
pub fn owning_service(label: &str) -> &str {
    label.strip_suffix(ONE_OFF_SUFFIX).unwrap_or(label)
}

pub fn volume_name(claim: &Value) -> Option<&str> {
    AnyObject(claim).metadata().annotations().get(VOLUME_NAME)
}

/// Adds or replaces a variable of a container.
pub fn set_variable(container: &mut Value, name: &str, value: &str) {
    if let Some(Value::Array(variables)) = container.get_mut("env") {
        variables.retain(|variable| EnvVar(variable).name() != name);
    }
    push(container, "env", json!({"name": name, "value": value}));
}

pub fn pod_of(workload: &Value) -> &Value {
    Workload(workload).spec().template().spec().json()
}

/// Returns the first container of a workload. Its fields are absent if there is no workload.
pub fn main_container(workload: &Value) -> Container<'_> {
    let mut containers = PodSpec(pod_of(workload)).containers();
    containers.next().unwrap_or(Container(&Value::Null))
}

pub fn host_paths(workload: &Value) -> impl Iterator<Item = &str> {
    let volumes = PodSpec(pod_of(workload)).volumes();
    let sources = volumes.filter_map(|volume| volume.host_path().present());
    sources.map(HostPathVolumeSource::path)
}

pub fn mount_points(container: &Value) -> impl Iterator<Item = &str> {
    Container(container)
        .volume_mounts()
        .map(VolumeMount::mount_path)
}
