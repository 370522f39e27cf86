//! The agent's checkpoint: enough to run its pods again without an API server.
//!
//! It holds the contents of Secrets, so the driver must seal it.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api::{GroupResource, Object, Uid};
use coracle_base::Timestamp;
use coracle_runtime::{ExistingContainer, RuntimeKind};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::spec::pod_spec;
use crate::{Termination, TokenCheckpoint};

/// An object as the agent last saw it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObjectCheckpoint {
    /// The resource.
    pub resource: GroupResource,
    /// The object.
    pub object: Arc<Value>,
}

/// One container of a pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerCheckpoint {
    /// The container's name.
    pub name: String,
    /// The latest instance; its number is the container's restart count.
    pub instance: Option<u32>,
    /// The container's runtime, known once its image is present.
    #[serde(default)]
    pub runtime: Option<RuntimeKind>,
    /// The runtime's own id of it, where it has one.
    #[serde(default)]
    pub runtime_id: Option<String>,
    /// When the latest instance started, while it runs.
    pub running_since: Option<Timestamp>,
    /// How the latest instance ended, once it has.
    pub terminated: Option<Termination>,
    /// How the one before ended.
    pub last_termination: Option<Termination>,
    /// The image's id; empty until the image is present.
    pub image_id: String,
    /// The crash loop's present wait, in milliseconds, and when it was last charged.
    pub backoff: Option<(u64, Timestamp)>,
    /// Whether the latest instance had started: its `postStart` hook and its startup probe were
    /// over.
    #[serde(default)]
    pub started: bool,
    /// Whether its readiness probe had succeeded last, or without one whether it had run long
    /// enough.
    #[serde(default)]
    pub ready: bool,
}

impl ContainerCheckpoint {
    /// The checkpoint of a container that only the runtime knows.
    pub(crate) fn found(existing: &ExistingContainer) -> Self {
        Self {
            name: existing.id.container.clone(),
            instance: Some(existing.id.instance),
            runtime: Some(existing.runtime),
            runtime_id: existing.runtime_id.clone(),
            running_since: existing.started_at,
            terminated: None,
            last_termination: None,
            image_id: String::new(),
            backoff: None,
            started: false,
            ready: false,
        }
    }

    /// Merges two checkpoints of one container. For the same instance either may be slightly older,
    /// so the further progress wins.
    pub(crate) fn newer(self, other: Self) -> Self {
        match self.instance.cmp(&other.instance) {
            Ordering::Less => other,
            Ordering::Equal if self.terminated.is_none() && other.terminated.is_some() => Self {
                running_since: None,
                terminated: other.terminated,
                ..self
            },
            Ordering::Equal => Self {
                started: self.started || other.started,
                ready: self.ready || other.ready,
                ..self
            },
            Ordering::Greater => self,
        }
    }
}

/// One pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PodCheckpoint {
    /// The pod's uid.
    pub uid: Uid,
    /// The pod as last seen.
    #[serde(serialize_with = "write_pod", deserialize_with = "read_pod")]
    pub pod: Arc<Object>,
    /// Its address.
    pub address: Option<IpAddr>,
    /// The runtime of the pod's sandbox, once chosen.
    #[serde(default)]
    pub runtime: Option<RuntimeKind>,
    /// `status.startTime`.
    pub started_at: Timestamp,
    /// Its ServiceAccount tokens.
    #[serde(default)]
    pub tokens: Vec<TokenCheckpoint>,
    /// Its containers, init containers first.
    pub containers: Vec<ContainerCheckpoint>,
}

fn write_pod<S: Serializer>(pod: &Arc<Object>, serializer: S) -> Result<S::Ok, S::Error> {
    pod_spec::value_of(pod).serialize(serializer)
}

fn read_pod<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Object>, D::Error> {
    pod_spec::object_of(Value::deserialize(deserializer)?)
        .ok_or_else(|| serde::de::Error::custom("a pod has no uid"))
}

/// The checkpoint of a whole node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The pods that run here.
    pub pods: Vec<PodCheckpoint>,
    /// The ConfigMaps, Secrets and Services that they read.
    pub objects: Vec<ObjectCheckpoint>,
}
