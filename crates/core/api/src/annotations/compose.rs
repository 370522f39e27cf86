//! The labels and annotations for those settings of a Compose file that pods and Services have no
//! fields for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};

use crate::typed::Pod;

/// The label that names an object's project.
pub const PROJECT_LABEL: &str = "app.kubernetes.io/part-of";
/// The label that names an object's service.
pub const SERVICE_LABEL: &str = "app.kubernetes.io/name";
/// The pod annotation that lists the Compose services on which the pod depends, directly or
/// indirectly, separated by commas. When a node stops, those services stop after the pod.
pub const DEPENDS_ON: &str = "coracle.dev/depends-on";
/// The Deployment annotation with the UID of the last pod whose success has scaled it to zero.
pub const FINISHED_POD: &str = "coracle.dev/finished-pod";
/// The pod annotation with the [`ContainerOptions`], as JSON.
pub const CONTAINER_OPTIONS: &str = "coracle.dev/container-options";
/// The Service annotation that lists the host names under which the Compose pods of its namespace
/// reach it. They are in lower case, separated by commas, and may contain underscores and dots.
pub const HOST_NAMES: &str = "coracle.dev/host-names";
/// The annotation of a claim with the name that its volume has under Docker.
pub const VOLUME_NAME: &str = "coracle.dev/volume-name";
/// The annotation of an imported directory's claim that names the original, as `HOST:PATH`.
pub const IMPORTED_FROM: &str = "coracle.dev/imported-from";
/// The `appProtocol` of a Service port that stands for all ports that the Service does not list.
pub const ALL_PORTS: &str = "coracle.dev/all-ports";

/// The most names that are read from [`DEPENDS_ON`], because a node keeps them during its stop.
pub const DEPENDENCIES_MAX: usize = 256;

/// Identifies a Compose service within the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceName {
    /// The namespace of its pods.
    namespace: String,
    /// The name of its Compose project.
    project: String,
    /// Its name within the project.
    name: String,
}

impl ServiceName {
    /// Returns the service of a pod or a pod template, if it has the labels of one.
    pub fn of(pod: Pod<'_>) -> Option<Self> {
        Self::beside(pod, pod.metadata().labels().get(SERVICE_LABEL)?)
    }

    /// Returns the services that must outlast a pod, from its [`DEPENDS_ON`].
    pub fn dependencies_of(pod: Pod<'_>) -> Vec<Self> {
        let list = pod.metadata().annotations().get(DEPENDS_ON);
        let names = list.unwrap_or_default().split_terminator(',');
        let services = names.map_while(|name| Self::beside(pod, name));
        services.take(DEPENDENCIES_MAX).collect()
    }

    /// Returns the service of this name in a pod's project.
    fn beside(pod: Pod<'_>, name: &str) -> Option<Self> {
        let project = pod.metadata().labels().get(PROJECT_LABEL)?;
        Some(Self {
            namespace: pod.metadata().namespace().to_owned(),
            project: project.to_owned(),
            name: name.to_owned(),
        })
    }
}

/// Settings for all Linux containers of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerOptions {
    /// The variables that a container does not inherit from its image.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unset_variables: BTreeSet<String>,
    /// The owners of single files from Secrets and ConfigMaps, by mount path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub file_owners: BTreeMap<String, FileOwner>,
    /// The cgroup permissions, such as `rwm`, of the `hostPath` mounts that are devices, by mount
    /// path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, String>,
    /// Whether `command` holds arguments instead of an entry point, so that a one-off command
    /// replaces it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_entrypoint: bool,
}

impl ContainerOptions {
    /// Parses the value of [`CONTAINER_OPTIONS`], if a pod has one.
    ///
    /// # Errors
    ///
    /// Fails if the value is not JSON of this shape.
    pub fn parse(annotation: Option<&str>) -> Result<Self, InvalidOptions> {
        serde_json::from_str(annotation.unwrap_or("{}")).map_err(InvalidOptions)
    }
}

/// The value of [`CONTAINER_OPTIONS`] is invalid.
#[derive(Debug, thiserror::Error)]
#[error("the annotation {CONTAINER_OPTIONS} is invalid: {0}")]
pub struct InvalidOptions(serde_json::Error);

/// The owner of a file. The default is root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileOwner {
    /// The user's ID.
    pub user: u32,
    /// The group's ID.
    pub group: u32,
}

/// Whether a machine's path may be passed to a container as a device.
///
/// Only paths in `/dev` qualify, except for `/dev/shm`. Anywhere else, a container could have
/// created the device file itself, such as one for the machine's disk.
pub fn is_device_path(path: &Path) -> bool {
    path.starts_with("/dev")
        && !path.starts_with("/dev/shm")
        && path.components().all(|part| part != Component::ParentDir)
}
