//! Profiles and core dumps of guests.

use serde::{Deserialize, Serialize};

use crate::parameters::number;

/// Names a container of a pod.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerParameters {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The container, for a pod that has several.
    pub container: Option<String>,
}

/// Names the container to profile, and says for how long.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProfileParameters {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The container, for a pod that has several.
    pub container: Option<String>,
    /// How long to record, from 1 to 60 seconds. It is required.
    #[serde(deserialize_with = "number")]
    pub seconds: Option<u64>,
}
