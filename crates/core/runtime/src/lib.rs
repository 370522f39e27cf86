//! The contract between a node and its container runtimes: the [`Runtime`] trait, its commands and
//! events, byte streams, and image names.
//!
//! Commands and events are plain data, except for the owner of a pull, which the agent can end. A
//! runtime has no policy and never sleeps to wait for something: the agent decides on restarts,
//! backoff, probes, pulls and phases. Streams (attach, exec and ports) carry bytes that never pass
//! through the agent.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use coracle_api::Uid;
use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::barrier::Barrier;

pub mod activity;
pub mod barrier;
pub mod budget;
mod database;
mod error;
mod fault;
mod http_usage;
mod image;
mod image_access;
mod image_name;
pub mod image_volumes;
mod key_value;
mod open_error;
mod open_port;
mod pause;
mod request_route;
mod reset;
mod responder;
mod session;
mod spec;
mod storage;
mod test_host;

pub use database::{
    DatabaseConnection, DatabaseError, DatabaseFuture, DatabaseHost, SqlCounters, SqlRows,
    SqlValue, StreamDriver,
};
pub use error::RuntimeError;
pub use fault::{
    FaultId, FaultScope, FaultTarget, InvalidFault, Link, ParseFaultError, StoreMishap,
    WorkloadFault,
};
pub use http_usage::HttpUsage;
pub use image::{DiskUsage, ImageError, ImageInfo, Login, PullId, PullPolicy, StoredImage};
pub use image_access::ImageAccess;
pub use image_name::{ImageNameError, canonical_image_name, image_id, repository_of};
pub use key_value::{KeyValueCall, KeyValueError, KeyValueFuture, KeyValueResponse};
pub use open_error::{OpenError, OpenErrorKind};
pub use open_port::OpenPort;
pub use pause::{Entered, Gate, Paused, Pausing};
pub use request_route::{
    CallGuard, EndpointConnection, EndpointKey, RequestRoute, ReservePooled, RoutingRequest,
};
pub use reset::ResetFlag;
pub use responder::{HttpBody, Responder};
pub use session::{
    ByteReader, ByteWriter, Opening, Resize, Session, SessionExit, SessionKind, SessionSpec,
    TerminalSize,
};
pub use spec::{
    ContainerSpec, FsGroupChangePolicy, HostAlias, HostPort, Limits, MemoryLimitError, Mount,
    Namespaces, PodMetadata, Profile, Propagation, Resolver, RunMode, RuntimeKind, Sandbox,
    Security, SharedLimits, Terminal, VolumeFile, VolumeSource, check_memory_limit,
};
pub use storage::{ClaimsUsage, Footprint, GUEST_ROOT_BYTES_MAX, StorageLimits, StorageUsage};
#[doc(hidden)]
pub use test_host::TestHost;

/// The reason of the Event about [`RuntimeEvent::PortsUnreachable`].
pub const PORTS_UNREACHABLE: &str = "PortsUnreachable";

/// The Node annotation that lists the host's functions, as comma-separated canonical image names.
pub const FUNCTIONS_ANNOTATION: &str = "coracle.dev/functions";

/// The prefix of the label on Nodes whose host provides a service. The Service's name is appended.
pub const HOST_SERVICE_LABEL: &str = "services.coracle.dev/";

/// Identifies one instance of a pod's container. Every restart creates a new instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ContainerId {
    pub pod: Uid,
    /// The container's name, which is unique within the pod, including among init containers.
    pub container: String,
    /// The instance number, which starts at 0 and increases each time the container is created.
    pub instance: u32,
}

/// Formats as `<pod uid>/<container>/<instance>`.
impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.pod, self.container, self.instance)
    }
}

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

/// Matches a result to its probe. The agent chooses the ID and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProbeId(pub u64);

/// A command from the agent to a runtime. The runtime eventually responds to every command with the
/// event named in its documentation, even if the command's target does not exist. Commands for the
/// same pod are executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuntimeCommand {
    /// List the containers from before this start: [`RuntimeEvent::Existing`].
    ListExisting,
    /// Look up an image in the node's store, or pull it: [`RuntimeEvent::ImageReady`], preceded by
    /// [`RuntimeEvent::ImagePulling`] if a pull is needed. A pull fails if it receives nothing for
    /// a minute.
    PullImage {
        pull: PullId,
        /// The owner to which the pull is charged, which is the first pod that asked for it. The
        /// agent ends the owner when no pod waits for the pull anymore.
        owner: budget::Owner,
        /// The image as the pod names it.
        image: String,
        /// Decides whether the node's own copy is sufficient. A copy whose [`ImageAccess`] does not
        /// admit `logins` counts as missing.
        policy: PullPolicy,
        /// The logins to try in order. The runtime then tries those of [`RuntimeHost::logins`], and
        /// finally pulls anonymously.
        logins: Vec<Login>,
        /// The target runtime. If `None`, the image decides and the response names the runtime.
        runtime: Option<RuntimeKind>,
    },
    /// List the images and the free disk space: [`RuntimeEvent::Images`].
    ListImages,
    /// Remove an unused image by its [`ImageInfo::id`]: [`RuntimeEvent::ImageRemoved`].
    RemoveImage(String),
    /// Delete all core dumps, because the disk is short of space. There is no response.
    RemoveCoreDumps,
    /// Create the pod's sandbox: [`RuntimeEvent::SandboxCreated`].
    CreateSandbox(Sandbox),
    /// Remove a sandbox, its containers and its volumes: [`RuntimeEvent::SandboxRemoved`]. Earlier
    /// commands that are waiting for a pull or a compilation may fail.
    RemoveSandbox(Uid),
    /// Create or replace a volume: [`RuntimeEvent::VolumeWritten`].
    WriteVolume {
        pod: Uid,
        volume: String,
        source: VolumeSource,
    },
    /// Create a container: [`RuntimeEvent::ContainerCreated`].
    CreateContainer(Box<ContainerSpec>),
    /// Start a created container: [`RuntimeEvent::ContainerStarted`], and
    /// [`RuntimeEvent::ContainerExited`] when it exits.
    StartContainer(ContainerId),
    /// Change the CPU and memory of a running container: [`RuntimeEvent::ContainerResized`]. A
    /// memory limit below the current usage is rejected.
    ResizeContainer(ContainerId, Limits),
    /// Ask a container to exit gracefully, as with `SIGTERM`: [`RuntimeEvent::ContainerExited`]
    /// when it does.
    StopContainer(ContainerId),
    /// Kill a container immediately: [`RuntimeEvent::ContainerExited`].
    KillContainer(ContainerId),
    /// Remove an exited container: [`RuntimeEvent::ContainerRemoved`].
    RemoveContainer(ContainerId),
    /// Probe a container: [`RuntimeEvent::Probed`].
    Probe {
        id: ProbeId,
        container: ContainerId,
        /// The pod's address.
        address: IpAddr,
        action: ProbeAction,
        timeout_millis: u64,
    },
    /// Measure the containers' resource usage: [`RuntimeEvent::Stats`].
    Stats,
    /// Measure a pod's disk usage: [`RuntimeEvent::StorageMeasured`].
    MeasureStorage(Uid),
    /// Measure the directories of a pod's claims: [`RuntimeEvent::ClaimsMeasured`]. This is only
    /// sent to the runtime that has access to the node's files.
    MeasureClaims {
        pod: Uid,
        /// Absolute paths on the node.
        directories: Vec<std::path::PathBuf>,
    },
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

/// A container's exit status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, which is 137 if the container was killed.
    pub code: i32,
    /// The signal that killed the container, if any.
    pub signal: Option<i32>,
    /// A more specific reason than the exit code, such as `OOMKilled` or `FuelExhausted`.
    pub reason: Option<String>,
    /// The contents of the termination message file, or a trap's message. At most 4,096 bytes.
    pub message: Option<String>,
    /// The end of the container's output, limited to [`LOG_TAIL_BYTES`] and [`LOG_TAIL_LINES`].
    /// Runtimes leave this empty. The driver fills it in, and the agent uses it if
    /// `terminationMessagePolicy` says so.
    #[serde(default)]
    pub log_tail: Option<String>,
}

impl Exit {
    /// The exit code of a killed container: 128 plus `SIGKILL`.
    pub const KILLED: i32 = 137;
    /// The exit code of a container that has no handler for the stop signal: 128 plus `SIGTERM`.
    pub const TERMINATED: i32 = 143;

    /// Creates an exit status with this code and no other details.
    pub fn of(code: i32) -> Self {
        Self {
            code,
            signal: None,
            reason: None,
            message: None,
            log_tail: None,
        }
    }
}

/// The [`Exit::message`] of a WebAssembly component that failed without passing on its exit code.
/// It says little, so `FallbackToLogsOnError` shows the end of the log instead.
pub const EXIT_STATUS_UNKNOWN: &str =
    "the program reported a failure without a status: WASI's `exit` knows only success and failure";

/// The most ports in [`RuntimeEvent::LoopbackPorts`]. They become part of the pod's status.
pub const LOOPBACK_PORTS_MAX: usize = 16;

/// The maximum number of log bytes in a termination message, as in Kubernetes.
pub const LOG_TAIL_BYTES: usize = 2048;
/// The maximum number of log lines in a termination message.
pub const LOG_TAIL_LINES: usize = 80;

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

/// A bidirectional byte stream with backpressure, independent of any async runtime.
pub type ByteStream = Pin<Box<dyn Duplex>>;

/// A stream that can be read and written.
pub trait Duplex: futures_io::AsyncRead + futures_io::AsyncWrite + Send {}

impl<T: futures_io::AsyncRead + futures_io::AsyncWrite + Send> Duplex for T {}

/// The target of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamSpec {
    /// A TCP connection to one of a pod's ports.
    Port {
        pod: Uid,
        port: u16,
        /// The client's address, if known. Port 0 means any port. A loopback address means that the
        /// client is inside the pod.
        from: Option<SocketAddr>,
    },
    /// A bidirectional channel for UDP datagrams to a pod's port. Each datagram has a two-byte,
    /// big-endian length prefix.
    Datagrams {
        pod: Uid,
        port: u16,
        /// The sender's address, with the same meaning as for `Port`.
        from: Option<SocketAddr>,
    },
}

/// The error of a stream whose service stopped between requests. The service has not processed any
/// bytes sent since its last response, so the caller may resend them to another endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the service is shutting down, and has not started on the request")]
pub struct Drained;

impl Drained {
    /// Returns whether a stream error was caused by draining.
    pub fn is_cause_of(error: &std::io::Error) -> bool {
        error
            .get_ref()
            .and_then(|cause| cause.downcast_ref::<Self>())
            .is_some()
    }
}

impl From<Drained> for std::io::Error {
    fn from(drained: Drained) -> Self {
        Self::new(std::io::ErrorKind::ConnectionAborted, drained)
    }
}

/// A future in which a runtime serves a client until the connection closes. If it returns the
/// client, the caller must find another endpoint for it.
pub type Serving = Pin<Box<dyn Future<Output = Option<Unserved>> + Send>>;

/// A client whose service stopped before starting on its next request, if there was one.
pub struct Unserved {
    pub client: ByteStream,
    /// The bytes read from the client that the service has not processed.
    pub sent: Vec<u8>,
}

impl fmt::Debug for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unserved")
            .field("sent", &self.sent.len())
            .finish_non_exhaustive()
    }
}

/// A container runtime. It accepts commands without blocking, and reports their results to the
/// [`RuntimeHost`].
pub trait Runtime: fmt::Debug + Send + Sync {
    /// Submits a command.
    fn command(&self, command: RuntimeCommand);

    /// Opens a stream. Its reads and writes may fail with [`Drained`].
    fn open(&self, spec: StreamSpec) -> Connecting;

    /// Like [`Self::open`], but a program that accepts the connection reads an error instead of EOF
    /// if the caller sets `reset` before it drops the stream. Injected faults use this, so only a
    /// runtime that works under virtual time has to implement it.
    fn open_resettable(&self, spec: StreamSpec, reset: ResetFlag) -> Connecting {
        let _ = reset;
        self.open(spec)
    }

    /// Serves a client on a port directly, if possible, which avoids an intermediate stream and the
    /// threads that relay it. Otherwise returns the client in `Err`, and the caller must connect it
    /// to a stream.
    fn serve(&self, spec: &StreamSpec, client: ByteStream) -> Result<Serving, ByteStream> {
        let _ = spec;
        Err(client)
    }

    /// Admits one HTTP request to a port that the runtime itself serves. If this returns `None`,
    /// the caller opens a stream instead.
    fn responder(&self, spec: &StreamSpec) -> Option<Responder> {
        let _ = spec;
        None
    }

    /// Returns the address at which the machine's kernel serves all ports of a pod, so that a client
    /// needs no stream of this runtime.
    fn kernel_address(&self, pod: &Uid) -> Option<IpAddr> {
        let _ = pod;
        None
    }

    /// Returns whether a pod is known to be working on a request, which it may do after the client
    /// has its response and has left.
    fn is_busy(&self, pod: &Uid) -> bool {
        let _ = pod;
        false
    }

    /// Opens a session in a container. See [`Session`] for the guarantees.
    fn session(&self, spec: SessionSpec) -> Opening;

    /// Suspends all running containers of a pod, without signaling them, until the result is
    /// resumed or dropped. If the pod has no running container in this runtime, the call succeeds.
    fn pause(&self, pod: &Uid) -> Pausing {
        let error = RuntimeError::new(format!("the runtime of pod {pod} pauses no pods"));
        Box::pin(std::future::ready(Err(error)))
    }

    /// Returns the pods whose processes reach a volume through a FUSE mount of this process.
    fn pods_with_fuse(&self) -> Vec<Uid> {
        Vec::new()
    }

    /// Stops and removes everything that would outlive the node. No commands are sent afterward.
    fn shutdown(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }
}

/// One of a container's output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStream {
    Stdout,
    Stderr,
}

/// The destination of a guest's connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// A name or an address, as the guest specified it.
    pub host: String,
    pub port: u16,
}

/// A future that resolves to a connection.
pub type Connecting = Pin<Box<dyn Future<Output = Result<ByteStream, OpenError>> + Send>>;

/// A future that completes when the faults of a machine change.
pub type FaultChange = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A connection for a guest's HTTP requests.
pub struct HttpConnection {
    /// The stream, with TLS already applied if the request asked for it.
    pub stream: ByteStream,
    /// Whether the TLS handshake negotiated HTTP/2.
    pub is_http2: bool,
    /// Whether the same container may send further requests on the connection.
    pub is_reusable: bool,
}

impl fmt::Debug for HttpConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpConnection")
            .field("is_http2", &self.is_http2)
            .finish_non_exhaustive()
    }
}

/// The reason why a connection for a guest's HTTP request failed. Each message is meant for the
/// container's log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpConnectError {
    /// The dial failed.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The pod names a CA or client certificate that the host cannot read, or the host's proxy did
    /// not provide a connection.
    #[error("{0}")]
    Configuration(String),
    /// The host rejected the server's certificate.
    #[error("{0}")]
    Certificate(String),
    /// The TLS handshake failed for another reason.
    #[error("{0}")]
    Handshake(String),
}

/// A future that resolves to a connection for HTTP requests.
pub type ConnectingHttp =
    Pin<Box<dyn Future<Output = Result<HttpConnection, HttpConnectError>> + Send>>;

/// A future that resolves to a connection, with TLS already applied if it was asked for.
pub type ConnectingStream =
    Pin<Box<dyn Future<Output = Result<ByteStream, HttpConnectError>> + Send>>;

/// The maximum number of concurrent name lookups that a node's pods make in the machine's resolver.
/// Each blocks a thread of the async runtime, which therefore needs this many spare threads.
pub const LOOKUPS_MAX: u64 = 64;

/// A pending name lookup, which yields at least one address on success.
pub type Resolving = Pin<Box<dyn Future<Output = Result<Vec<IpAddr>, OpenError>> + Send>>;

/// A pending lookup of registry logins.
pub type LoginsFuture = Pin<Box<dyn Future<Output = Vec<Login>> + Send>>;

/// The host of a runtime. This is the driver, which delivers events to the agent, stores logs and
/// opens connections for guests.
pub trait RuntimeHost: fmt::Debug + Send + Sync {
    /// Reports an event.
    fn event(&self, event: RuntimeEvent);

    /// Returns the budgets that the runtime shares with the rest of the process. A runtime asks
    /// once for each budget.
    fn budgets(&self) -> budget::Budgets;

    /// Stores a container's output, which need not consist of whole lines.
    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]);

    /// Like [`Self::log`], but with the time when the output was written. The last line may be
    /// incomplete.
    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]);

    /// Reports that some of a container's output before this time may never reach the host.
    fn log_lost(&self, container: &ContainerId, before: Timestamp);

    /// Whether a client must get all output of a pod's containers.
    fn awaits_log_reader(&self, _pod: &Uid) -> bool {
        false
    }

    /// Whether a client that must get all of a container's output has room for more. Otherwise,
    /// this wakes `waker` later, and a runtime that can should make the container wait until then.
    fn has_log_room(&self, _container: &ContainerId, _waker: &std::task::Waker) -> bool {
        true
    }

    /// Returns the time of a stream's last stored output. The runtime resumes an adopted
    /// container's log from there.
    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp>;

    /// Opens a TCP connection for a pod's guest. The host's dialer decides where it goes.
    fn connect(&self, from: &Uid, to: Destination) -> Connecting;

    /// Opens a connection for a guest's HTTP requests. With `is_tls`, the host handles TLS and
    /// verifies the server.
    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp;

    /// Like [`Self::connect_http`], for one request without TLS. If the host chooses a pod of
    /// another member, it asks `reserve` for a pooled connection before it opens one.
    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest;

    /// Like [`Self::connect_http`], for another protocol. It never goes through a proxy.
    fn connect_stream(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingStream;

    /// Returns the registry logins of the user who runs the node. The runtime only asks when it has
    /// to pull, and tries them after the pod's own.
    fn logins(&self, image: &str) -> LoginsFuture;

    /// Performs a guest's call on one of the key-value buckets of the pod's ServiceAccount. A read
    /// sees every write that was acknowledged before its barrier, anywhere in the cluster.
    fn key_value(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture;

    /// Returns the node's access to SQLite databases.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the node cannot provide databases.
    fn databases(&self) -> Result<std::sync::Arc<dyn DatabaseHost>, DatabaseError>;

    /// Checks that a pod may import these host interfaces, whose names include their versions.
    ///
    /// # Errors
    ///
    /// Returns a message for the container's status.
    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), RuntimeError>;

    /// Opens a channel for a guest's UDP datagrams from its local `port`, framed as for
    /// [`StreamSpec::Datagrams`].
    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting;

    /// Resolves a name for a pod's guest.
    fn resolve(&self, from: &Uid, name: &str) -> Resolving;

    /// Opens a TCP or UDP port for a guest in another runtime's sandbox. The host delivers clients
    /// through [`Runtime::open`] or [`Runtime::serve`]. Port 0 picks a free port.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound, because the port is in use or the network does not
    /// exist here.
    fn open_port(&self, pod: &Uid, at: SocketAddr, datagrams: bool) -> std::io::Result<OpenPort>;

    /// Reports that a pod's sandbox has exited, so other runtimes' containers in it have lost their
    /// network.
    fn network_lost(&self, pod: &Uid);

    /// Returns `None` if a pod's guests may run. Otherwise a fault has paused the pod or its node,
    /// and the runtime asks again when the future completes. It only asks under virtual time.
    fn paused(&self, pod: &FaultTarget) -> Option<FaultChange>;

    /// Returns how far faults have set the wall clock of a pod's guests ahead, or back if the
    /// number is negative. The runtime only asks under virtual time.
    fn clock_skew_millis(&self, pod: &FaultTarget) -> i64;

    /// Reports that a guest has set a timer or a timeout of this length. It matters only under
    /// virtual time.
    fn timer_set(&self, length: std::time::Duration);
}
