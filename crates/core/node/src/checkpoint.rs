//! The agent's checkpoint: enough to run its pods again without an API server.
//!
//! The checkpoint contains Secrets, so the driver must encrypt it.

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
    pub resource: GroupResource,
    pub object: Arc<Value>,
}

/// The checkpoint of one container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerCheckpoint {
    pub name: String,
    /// The number of the latest instance, which is also the container's restart count.
    pub instance: Option<u32>,
    /// The container's runtime, known once its image is present.
    #[serde(default)]
    pub runtime: Option<RuntimeKind>,
    /// The runtime's own ID for the instance, if it assigns one.
    #[serde(default)]
    pub runtime_id: Option<String>,
    /// When the latest instance started, while it runs.
    pub running_since: Option<Timestamp>,
    /// How the latest instance terminated, if it has.
    pub terminated: Option<Termination>,
    /// How the previous instance terminated.
    pub last_termination: Option<Termination>,
    /// The image's ID, which is empty until the image is present.
    pub image_id: String,
    /// The current crash loop backoff in milliseconds, and when it was last updated.
    pub backoff: Option<(u64, Timestamp)>,
    /// Whether the container was already starting again after `terminated`, so that no backoff is
    /// left to wait for.
    #[serde(default)]
    pub restarting: bool,
    /// Whether the latest instance had completed its `postStart` hook and its startup probe.
    #[serde(default)]
    pub started: bool,
    /// Whether the last readiness probe succeeded or, without a probe, whether the instance had run
    /// long enough.
    #[serde(default)]
    pub ready: bool,
    /// Whether a shutdown of the node has told the latest instance to stop.
    #[serde(default)]
    pub is_interrupted: bool,
    /// Set if that instance had data to save, and was not seen to finish.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save: Option<Save>,
}

/// What is known about a save that a shutdown of the node has asked a container for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Save {
    /// The container was still running, or had to be killed.
    Unfinished,
    /// The container has exited, but its runtime was not there to say how.
    Unobserved,
}

impl ContainerCheckpoint {
    /// Builds a checkpoint for a container that only the runtime knows about.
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
            restarting: false,
            started: false,
            ready: false,
            is_interrupted: false,
            save: None,
        }
    }

    /// Forgets a first instance that was created but will never start. The next agent would
    /// otherwise consider it lost, and fail a pod that must not restart.
    pub(crate) fn forget_first_start(&mut self) {
        if self.instance == Some(0) && self.terminated.is_none() {
            self.instance = None;
            self.runtime_id = None;
        }
    }

    /// Merges two checkpoints of one container. Either may be slightly out of date for the same
    /// instance, so the one that has progressed further wins.
    pub(crate) fn newer(self, other: Self) -> Self {
        match self.instance.cmp(&other.instance) {
            // A status does not record the backoff.
            Ordering::Less => Self {
                backoff: other.backoff.or(self.backoff),
                ..other
            },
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

/// The checkpoint of one pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PodCheckpoint {
    pub uid: Uid,
    /// The pod as last seen.
    #[serde(serialize_with = "write_pod", deserialize_with = "read_pod")]
    pub pod: Arc<Object>,
    /// The pod's IP address.
    pub address: Option<IpAddr>,
    /// The runtime of the pod's sandbox, once chosen.
    #[serde(default)]
    pub runtime: Option<RuntimeKind>,
    /// `status.startTime`.
    pub started_at: Timestamp,
    /// The pod's ServiceAccount tokens.
    #[serde(default)]
    pub tokens: Vec<TokenCheckpoint>,
    /// The pod's containers, with init containers first.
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
    /// The last [`Input::Incarnation`](crate::Input::Incarnation), so that the next agent notices a
    /// recovery that happened while the node was down.
    pub incarnation: Option<String>,
}

/// Why the driver could not save a checkpoint.
///
/// The agent doesn't know the driver's error types. It only copies the message into a status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[serde(transparent)]
pub struct CheckpointError {
    message: String,
}

impl CheckpointError {
    /// Keeps the message of the driver's own error.
    pub fn new(error: impl std::fmt::Display) -> Self {
        Self {
            message: error.to_string(),
        }
    }
}
