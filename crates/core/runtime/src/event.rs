//! The events that a runtime reports to its node agent.

use std::collections::BTreeMap;

use coracle_api::Uid;
use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    ClaimsUsage, ContainerId, DiskUsage, Exit, HttpUsage, ImageError, ImageInfo, Mount, ProbeId,
    PullId, RuntimeError, RuntimeKind, StorageUsage, StoredImage,
};

/// The reason of the Event about [`RuntimeEvent::PortsUnreachable`].
pub const PORTS_UNREACHABLE: &str = "PortsUnreachable";

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    /// The probe succeeded.
    Success,
    /// The probe failed. The message follows `Readiness probe failed: ` in the Event.
    Failure(String),
    /// The probe could not be run, which counts as neither success nor failure.
    Error(String),
}

/// Why a container could not be created or started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerError {
    /// A `subPath` cannot be mounted, for example because it escapes its volume
    /// (`CreateContainerConfigError`).
    Config(String),
    /// The container cannot be created as specified (`CreateContainerError`).
    Create(String),
    /// The container was created but cannot be started (`RunContainerError`).
    Run(String),
}

impl ContainerError {
    /// Returns the error for a failed mount, classified as the kubelet does.
    pub fn of_mount(mount: &Mount, message: String) -> Self {
        if mount.sub_path.is_some() {
            Self::Config(message)
        } else {
            Self::Create(message)
        }
    }

    /// Returns the error's message.
    pub fn message(&self) -> &str {
        match self {
            Self::Config(message) | Self::Create(message) | Self::Run(message) => message,
        }
    }
}

/// The most ports in [`RuntimeEvent::LoopbackPorts`]. They become part of the pod's status.
pub const LOOPBACK_PORTS_MAX: usize = 16;

/// A container that already existed when the runtime started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExistingContainer {
    pub id: ContainerId,
    pub started_at: Option<Timestamp>,
    /// The exit status, or `None` if the container is still running.
    pub exit: Option<Exit>,
    pub runtime: RuntimeKind,
    /// The runtime's own ID for the container, if it assigns one.
    pub runtime_id: Option<String>,
}

/// The resource usage of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time since the container started, in nanoseconds.
    pub cpu_nanos: u64,
    /// Current memory usage in bytes.
    pub memory_bytes: u64,
    /// The current number of processes and threads. A WebAssembly guest has none.
    pub processes: u64,
    /// The instructions executed since the container started, if they are counted.
    pub fuel: Option<u64>,
    /// The HTTP requests and calls that a guest has handled, or `None` if the container is not a
    /// guest.
    pub requests: Option<u64>,
    /// The number of guest instances that failed in a request or call because of a trap, a limit or
    /// a timeout.
    pub traps: Option<u64>,
    /// The outcomes and latencies of a `wasi:http` guest's requests, once it has had one.
    pub http: Option<Box<HttpUsage>>,
    /// The requests and calls that are waiting for an instance of a guest.
    pub queued: Option<u64>,
    /// The requests and calls that a guest's container has refused for lack of capacity.
    pub shed: Option<u64>,
}

/// How a service copes with more requests than it has instances for. The variants are ordered from
/// less to more severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Overload {
    /// Requests wait for an instance.
    Queueing,
    /// Requests are refused.
    Shedding,
}

/// An event from a runtime to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuntimeEvent {
    /// The containers that existed when the runtime started.
    Existing(Vec<ExistingContainer>),
    /// An image is missing or may be outdated, and is being pulled.
    ImagePulling { pull: PullId },
    /// A pull has joined a queue, or has left it.
    ImageQueued {
        pull: PullId,
        /// A description of the queue and of who is holding it up, or `None` once the pull
        /// continues.
        queue: Option<String>,
    },
    /// The images that can be removed without losing anything, and the free disk space. For an
    /// imported image, only the compiled code is removed.
    Images {
        /// The file system that holds the images.
        disk: DiskUsage,
        images: Vec<StoredImage>,
    },
    /// The same for the container images that the node has pulled, which may be on another disk.
    /// It also follows each pull of one.
    ContainerImages {
        disk: DiskUsage,
        images: Vec<StoredImage>,
    },
    /// The result of removing an image.
    ImageRemoved {
        /// The ID from the command.
        id: String,
        /// The freed bytes, or the error.
        result: Result<u64, RuntimeError>,
    },
    /// The result of a pull.
    ImageReady {
        pull: PullId,
        /// The image as the pod names it.
        image: String,
        result: Result<ImageInfo, ImageError>,
    },
    /// The result of creating a sandbox.
    SandboxCreated {
        pod: Uid,
        result: Result<(), RuntimeError>,
    },
    /// A sandbox has been removed, along with everything in it.
    SandboxRemoved { pod: Uid },
    /// The result of writing a volume.
    VolumeWritten {
        pod: Uid,
        volume: String,
        result: Result<(), RuntimeError>,
    },
    /// Creating a container is waiting for a large image to compile, or for the compiler.
    /// [`RuntimeEvent::ContainerCreated`] follows.
    Compiling {
        id: ContainerId,
        /// A message for the pod's status and an Event, which names the image and its size.
        message: String,
    },
    /// A new container's program has imports that the runtime does not provide. The container
    /// starts, but calls to those imports fail.
    MissingImports {
        id: ContainerId,
        /// A message for an Event, which names the image and the imports.
        message: String,
    },
    /// The runtime ignores a setting of a new container or of its image. The container starts
    /// without it.
    SettingIgnored {
        id: ContainerId,
        /// A message for an Event, which names the setting and the consequence.
        message: String,
    },
    /// No client can reach the ports of a new container. The container starts anyway, because it
    /// declares no ports. The Event has the reason [`PORTS_UNREACHABLE`].
    PortsUnreachable {
        id: ContainerId,
        /// A message for an Event, which names the cause.
        message: String,
    },
    /// The kernel has killed one of a container's processes for lack of memory. The container keeps
    /// running, unless that was its first process.
    OutOfMemory { id: ContainerId },
    /// The runtime runs code of its own in place of one of an application's programs.
    ProgramReplaced {
        id: ContainerId,
        /// A message for an Event, which names the program.
        message: String,
    },
    /// A guest failed in a request or call, but its container keeps running. Runtimes rate-limit
    /// these reports.
    HandlerFailed {
        id: ContainerId,
        /// The trap or other cause, for an Event. It never quotes the container's log, which
        /// requires a separate permission to read.
        message: String,
        /// Whether the guest's own code has trapped or exited, as opposed to a timeout or a failure
        /// around it. A container's first trap is always reported.
        is_trap: bool,
    },
    /// A guest answers many of its HTTP requests with server errors. Runtimes rate-limit these
    /// reports.
    ServerErrors {
        id: ContainerId,
        /// A message for an Event, with the counts and the last status.
        message: String,
    },
    /// A guest was refused a new, empty bucket or database. Runtimes rate-limit these reports.
    StoreRefused {
        id: ContainerId,
        /// The guest's error, which has the remedies.
        message: String,
    },
    /// A container was killed while its guests were working.
    WorkInterrupted {
        id: ContainerId,
        /// A message for an Event, which says how much was running.
        message: String,
    },
    /// The result of creating a container.
    ContainerCreated {
        id: ContainerId,
        /// On success, the runtime's own ID for the container, if it assigns one.
        result: Result<Option<String>, ContainerError>,
    },
    /// The result of starting a container.
    ContainerStarted {
        id: ContainerId,
        result: Result<(), ContainerError>,
    },
    /// The result of resizing a container. On failure, it keeps its old limits.
    ContainerResized {
        id: ContainerId,
        /// The error is the message for the `PodResizeInProgress` condition.
        result: Result<(), RuntimeError>,
    },
    /// A container has exited.
    ContainerExited { id: ContainerId, exit: Exit },
    /// A running container is listening on one of the TCP ports in its spec, or is serving HTTP as
    /// a component. Without a readiness probe, it is ready from now on. A runtime that cannot
    /// detect this never sends the event, and its containers become ready after a second.
    Listening { id: ContainerId },
    /// The TCP ports that a running container can reach on the pod's loopback interface, but that
    /// nothing listens on at the pod's address. It replaces the container's earlier report, and has
    /// at most [`LOOPBACK_PORTS_MAX`] ports.
    LoopbackPorts { id: ContainerId, ports: Vec<u16> },
    /// A running container's program has reported whether it is ready. The latest report applies in
    /// addition to the probes. Before the first report, the program counts as ready.
    ReadinessReported { id: ContainerId, ready: bool },
    /// A running service has become overloaded, or has recovered. This replaces the container's
    /// earlier report.
    LoadReported {
        id: ContainerId,
        overload: Option<Overload>,
    },
    /// Whether a container is stateless: it only answers requests or calls, in instances that the
    /// runtime may discard at any time, and has created no file. A container counts as stateless
    /// once it is reported so, unless any of its reports says otherwise.
    StateReported { id: ContainerId, is_stateless: bool },
    /// A container has been removed.
    ContainerRemoved { id: ContainerId },
    /// The result of a probe.
    Probed { id: ProbeId, result: ProbeResult },
    /// A guest's call failed at the pod's key-value server. The node records an Event.
    KeyValueFailed {
        pod: Uid,
        /// A message that names the server's Secret and the cause.
        message: String,
    },
    /// The usage of the running containers.
    Stats(BTreeMap<String, Usage>),
    /// The health of an external runtime, sent at startup and on each change. The node reports a
    /// failure as a condition, and pods on other runtimes are unaffected.
    Health {
        runtime: RuntimeKind,
        /// The version, such as `docker://20.10.24`, or the reason why the runtime is unavailable.
        result: Result<String, RuntimeError>,
    },
    /// Whether Linux containers can mount replicated volumes, sent at startup and on each change.
    Fuse(Result<(), RuntimeError>),
    /// Whether the kernel can limit the memory of Linux containers, sent at each connection to
    /// their runtime.
    MemoryLimits { are_enforced: bool },
    /// The disk usage of a pod's claims.
    ClaimsMeasured {
        pod: Uid,
        /// The combined usage of all the pod's claims.
        used: ClaimsUsage,
    },
    /// A pod's disk usage.
    StorageMeasured { pod: Uid, used: StorageUsage },
    /// The host interfaces that the runtime's images import. The node publishes the latest report
    /// for the scheduler.
    ImageImports(coracle_api::annotations::interfaces::ImageImports),
}
