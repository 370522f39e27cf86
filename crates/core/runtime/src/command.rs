//! The commands of a node agent to a runtime.

use std::net::IpAddr;

use coracle_api::Uid;
use serde::{Deserialize, Serialize};

use crate::{
    ContainerId, ContainerSpec, Limits, Login, PullId, PullPolicy, RuntimeKind, Sandbox,
    VolumeSource, budget,
};

/// The action of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeAction {
    /// An HTTP GET, which succeeds with a status from 200 to 399.
    Http {
        /// The host to connect to instead of the pod's address.
        host: Option<String>,
        port: u16,
        /// The path with its query.
        path: String,
        /// Whether to use TLS. Certificates are not verified.
        https: bool,
        /// Headers to send.
        headers: Vec<(String, String)>,
    },
    /// A TCP check, which succeeds if the connection opens.
    Tcp {
        /// The host to connect to instead of the pod's address.
        host: Option<String>,
        port: u16,
    },
    /// A gRPC health check.
    Grpc { port: u16, service: String },
    /// A command in the container, which succeeds with exit code 0.
    Exec { command: Vec<String> },
}

/// Matches a result to its probe. The agent chooses the ID and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProbeId(pub u64);

/// A command from the agent to a runtime. The runtime eventually responds to every command with the
/// event named in its documentation, even if the command's target does not exist. Commands for the
/// same pod are executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuntimeCommand {
    /// List the containers from before this start: [`crate::RuntimeEvent::Existing`].
    ListExisting,
    /// Look up an image in the node's store, or pull it: [`crate::RuntimeEvent::ImageReady`],
    /// preceded by [`crate::RuntimeEvent::ImagePulling`] if a pull is needed. A pull fails if it
    /// receives nothing for a minute.
    PullImage {
        pull: PullId,
        /// The owner to which the pull is charged, which is the first pod that asked for it. The
        /// agent ends the owner when no pod waits for the pull anymore.
        owner: budget::Owner,
        /// The image as the pod names it.
        image: String,
        /// Decides whether the node's own copy is sufficient. A copy whose [`crate::ImageAccess`]
        /// does not admit `logins` counts as missing.
        policy: PullPolicy,
        /// The logins to try in order. The runtime then tries those of
        /// [`crate::RuntimeHost::logins`], and finally pulls anonymously.
        logins: Vec<Login>,
        /// The target runtime. If `None`, the image decides and the response names the runtime.
        runtime: Option<RuntimeKind>,
    },
    /// List the images and the free disk space: [`crate::RuntimeEvent::Images`].
    ListImages,
    /// Remove an unused image by its [`crate::ImageInfo::id`]:
    /// [`crate::RuntimeEvent::ImageRemoved`].
    RemoveImage(String),
    /// Delete all core dumps, because the disk is short of space. There is no response.
    RemoveCoreDumps,
    /// Create the pod's sandbox: [`crate::RuntimeEvent::SandboxCreated`].
    CreateSandbox(Sandbox),
    /// Remove a sandbox, its containers and its volumes: [`crate::RuntimeEvent::SandboxRemoved`].
    /// Earlier commands that are waiting for a pull or a compilation may fail.
    RemoveSandbox(Uid),
    /// Create or replace a volume: [`crate::RuntimeEvent::VolumeWritten`].
    WriteVolume {
        pod: Uid,
        volume: String,
        source: VolumeSource,
    },
    /// Create a container: [`crate::RuntimeEvent::ContainerCreated`].
    CreateContainer(Box<ContainerSpec>),
    /// Start a created container: [`crate::RuntimeEvent::ContainerStarted`], and
    /// [`crate::RuntimeEvent::ContainerExited`] when it exits.
    StartContainer(ContainerId),
    /// Change the CPU and memory of a running container: [`crate::RuntimeEvent::ContainerResized`].
    /// A memory limit below the current usage is rejected.
    ResizeContainer(ContainerId, Limits),
    /// Ask a container to exit gracefully, as with `SIGTERM`:
    /// [`crate::RuntimeEvent::ContainerExited`] when it does.
    StopContainer(ContainerId),
    /// Kill a container immediately: [`crate::RuntimeEvent::ContainerExited`].
    KillContainer(ContainerId),
    /// Remove an exited container: [`crate::RuntimeEvent::ContainerRemoved`].
    RemoveContainer(ContainerId),
    /// Probe a container: [`crate::RuntimeEvent::Probed`].
    Probe {
        id: ProbeId,
        container: ContainerId,
        /// The pod's address.
        address: IpAddr,
        action: ProbeAction,
        timeout_millis: u64,
    },
    /// Measure the containers' resource usage: [`crate::RuntimeEvent::Stats`].
    Stats,
    /// Measure a pod's disk usage: [`crate::RuntimeEvent::StorageMeasured`].
    MeasureStorage(Uid),
    /// Measure the directories of a pod's claims: [`crate::RuntimeEvent::ClaimsMeasured`]. This is
    /// only sent to the runtime that has access to the node's files.
    MeasureClaims {
        pod: Uid,
        /// Absolute paths on the node.
        directories: Vec<std::path::PathBuf>,
    },
}
