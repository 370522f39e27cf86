//! The contract between a node and its container runtimes: the [`Runtime`] trait, its commands and
//! events, byte streams, and image names.
//!
//! The control half is plain, serializable data. A runtime has no policy and never sleeps to wait
//! for something: restart policy, back-off, probes, pull policy and phases are decided in the
//! agent. The streams half (attach, exec, port) carries bytes that never pass through the agent.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use coracle_api::Uid;
use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

mod image;
mod image_name;
mod key_value;
mod open_error;
mod open_port;
mod responder;
mod session;
mod spec;
mod storage;

pub use image::{DiskUse, ImageError, ImageInfo, Login, PullId, PullPolicy, StoredImage};
pub use image_name::{canonical_image_name, image_id, repository_of};
pub use key_value::{KeyValueAnswer, KeyValueAnswering, KeyValueCall, KeyValueError};
pub use open_error::{OpenError, OpenErrorKind};
pub use open_port::OpenPort;
pub use responder::{HttpBody, Responder};
pub use session::{
    ByteReader, ByteWriter, Opening, Resize, Session, SessionExit, SessionKind, SessionSpec,
    TerminalSize,
};
pub use spec::{
    ContainerSpec, Course, FsGroupChangePolicy, HostAlias, HostPort, Limits, Mount, Namespaces,
    PodMetadata, Profile, Propagation, Resolver, RuntimeKind, Sandbox, Security, SharedLimits,
    Terminal, VolumeFile, VolumeSource, check_memory_limit,
};
pub use storage::{ClaimsUse, Footprint, GUEST_ROOT_BYTES_MAX, StorageLimits, StorageUse};

/// The annotation in which a Node lists its host's functions: their canonical image names,
/// separated by commas.
pub const FUNCTIONS_ANNOTATION: &str = "coracle.dev/functions";

/// With a Service's name, the label of the Nodes whose host has that service.
pub const HOST_SERVICE_LABEL: &str = "service.coracle.dev/";

/// Which instance of which container of which pod. A restarted container is another instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ContainerId {
    /// The pod's uid.
    pub pod: Uid,
    /// The container's name in the pod (init containers included: names are unique in a pod).
    pub container: String,
    /// The instance: 0 for the first, one more at each creation.
    pub instance: u32,
}

/// `<pod uid>/<container>/<instance>`.
impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.pod, self.container, self.instance)
    }
}

/// The action of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeAction {
    /// An HTTP GET; success is a status from 200 to 399.
    Http {
        /// The host to connect to instead of the pod's address.
        host: Option<String>,
        /// The port.
        port: u16,
        /// The path with its query.
        path: String,
        /// Whether to speak TLS (certificates are not checked).
        https: bool,
        /// Headers to send.
        headers: Vec<(String, String)>,
    },
    /// A TCP connection that opens.
    Tcp {
        /// The host to connect to instead of the pod's address.
        host: Option<String>,
        /// The port.
        port: u16,
    },
    /// A gRPC health check.
    Grpc {
        /// The port.
        port: u16,
        /// The service name.
        service: String,
    },
    /// A command in the container; success is exit code 0.
    Exec {
        /// The command.
        command: Vec<String>,
    },
}

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    /// It succeeded.
    Success,
    /// It failed; the text follows `Readiness probe failed: ` in the Event.
    Failure(String),
    /// It could not be made at all; it counts as neither.
    Error(String),
}

/// Which probe an answer belongs to; chosen by the agent, never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProbeId(pub u64);

/// A command from the agent to a runtime. Every command is answered by the event that its docs
/// name, at some time. Commands about one pod are carried out in order; a command about something
/// that is not there is answered all the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuntimeCommand {
    /// List the containers from before this start: [`RuntimeEvent::Existing`].
    ListExisting,
    /// Look an image up in the node's store, or fetch it: [`RuntimeEvent::ImageReady`], and before
    /// it [`RuntimeEvent::ImagePulling`] when it has to be fetched. A pull makes progress or fails:
    /// a minute without a byte is a failure.
    PullImage {
        /// Which pull.
        pull: PullId,
        /// The image as the pod names it.
        image: String,
        /// Whether the node's own copy will do; fetch otherwise.
        policy: PullPolicy,
        /// The logins to try in order. The runtime then tries those of [`RuntimeHost::logins`], and
        /// finally pulls anonymously.
        logins: Vec<Login>,
        /// The target runtime; `None`: the image decides, and the answer names the runtime.
        runtime: Option<RuntimeKind>,
    },
    /// List the images and the free disk space: [`RuntimeEvent::Images`].
    ListImages,
    /// Remove an image by its [`ImageInfo::id`], which no container has:
    /// [`RuntimeEvent::ImageRemoved`].
    RemoveImage(String),
    /// Create the pod's sandbox: [`RuntimeEvent::SandboxCreated`].
    CreateSandbox(Sandbox),
    /// Remove a sandbox, its containers and its volumes: [`RuntimeEvent::SandboxRemoved`].
    RemoveSandbox(Uid),
    /// Make or replace a volume: [`RuntimeEvent::VolumeWritten`].
    WriteVolume {
        /// The pod.
        pod: Uid,
        /// The volume's name.
        volume: String,
        /// The volume's contents.
        source: VolumeSource,
    },
    /// Create a container: [`RuntimeEvent::ContainerCreated`].
    CreateContainer(Box<ContainerSpec>),
    /// Start a created container: [`RuntimeEvent::ContainerStarted`], and
    /// [`RuntimeEvent::ContainerExited`] when it ends.
    StartContainer(ContainerId),
    /// Change the CPU and memory of a running container: [`RuntimeEvent::ContainerResized`]. A
    /// memory limit below the use is refused.
    ResizeContainer(ContainerId, Limits),
    /// Ask a container to end (SIGTERM's counterpart); it may take its time:
    /// [`RuntimeEvent::ContainerExited`] when it ends.
    StopContainer(ContainerId),
    /// End a container now: [`RuntimeEvent::ContainerExited`].
    KillContainer(ContainerId),
    /// Forget an ended container: [`RuntimeEvent::ContainerRemoved`].
    RemoveContainer(ContainerId),
    /// Probe a container: [`RuntimeEvent::Probed`].
    Probe {
        /// Which probe.
        id: ProbeId,
        /// The container.
        container: ContainerId,
        /// The pod's address.
        address: IpAddr,
        /// The action.
        action: ProbeAction,
        /// How long it may take.
        timeout_millis: u64,
    },
    /// Measure use: [`RuntimeEvent::Stats`].
    Stats,
    /// Measure a pod's disk usage: [`RuntimeEvent::StorageMeasured`].
    MeasureStorage(Uid),
    /// Measure the folders of a pod's claims: [`RuntimeEvent::ClaimsMeasured`]. Only the runtime
    /// with the node's own files gets this.
    MeasureClaims {
        /// The pod.
        pod: Uid,
        /// Absolute paths of the node.
        folders: Vec<std::path::PathBuf>,
    },
}

/// Why a container could not be created or started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerError {
    /// A `subPath` cannot be mounted, as when it leads out of its volume:
    /// `CreateContainerConfigError`.
    Config(String),
    /// The container cannot be made as its spec says: `CreateContainerError`.
    Create(String),
    /// It was made and cannot be run: `RunContainerError`.
    Run(String),
}

impl ContainerError {
    /// The error of a mount that failed, with the reason that a kubelet gives it.
    pub fn of_mount(mount: &Mount, message: String) -> Self {
        if mount.sub_path.is_some() {
            Self::Config(message)
        } else {
            Self::Create(message)
        }
    }

    /// The error's message.
    pub fn message(&self) -> &str {
        match self {
            Self::Config(message) | Self::Create(message) | Self::Run(message) => message,
        }
    }
}

/// How a container ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code; 137 when it was killed.
    pub code: i32,
    /// The signal, where one ended it.
    pub signal: Option<i32>,
    /// Why, where the runtime knows better than the code: `OOMKilled`, `FuelExhausted`.
    pub reason: Option<String>,
    /// The content of its termination message file, or a trap's message; at most 4,096 bytes.
    pub message: Option<String>,
    /// The end of its output, at most [`LOG_TAIL_BYTES`] and [`LOG_TAIL_LINES`]. A runtime leaves
    /// it empty: the driver fills it in, and the agent uses it where `terminationMessagePolicy`
    /// asks for it.
    #[serde(default)]
    pub log_tail: Option<String>,
}

impl Exit {
    /// The code of a killed container: 128 and SIGKILL.
    pub const KILLED: i32 = 137;
    /// The code of a container that was asked to stop and has no handler for that: 128 and SIGTERM.
    pub const TERMINATED: i32 = 143;

    /// An end with this code, and nothing else to say.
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

/// The [`Exit::message`] of a WebAssembly component whose status was lost. `FallbackToLogsOnError`
/// prefers the log to it.
pub const EXIT_STATUS_UNKNOWN: &str =
    "the program reported a failure without a status: WASI's `exit` knows only success and failure";

/// How much of a log a termination message holds at most, as in Kubernetes.
pub const LOG_TAIL_BYTES: usize = 2048;
/// How many lines of it.
pub const LOG_TAIL_LINES: usize = 80;

/// A container that a runtime found from before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExistingContainer {
    /// Which instance.
    pub id: ContainerId,
    /// When it started.
    pub started_at: Option<Timestamp>,
    /// How it ended; `None`: it runs.
    pub exit: Option<Exit>,
    /// The runtime that has it.
    pub runtime: RuntimeKind,
    /// That runtime's own id of it, where it has one.
    pub runtime_id: Option<String>,
}

/// The use of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time since it started, in nanoseconds.
    pub cpu_nanos: u64,
    /// Bytes of memory now.
    pub memory_bytes: u64,
    /// Its processes and threads now; a WebAssembly guest has none.
    pub processes: u64,
    /// Instructions since it started, where they are counted.
    pub fuel: Option<u64>,
    /// A guest's HTTP requests and calls since it started. `None`: the container is no guest.
    pub requests: Option<u64>,
    /// The instances of a guest that failed in a request or a call: by a trap, a limit or a
    /// timeout.
    pub traps: Option<u64>,
}

/// An event from a runtime to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuntimeEvent {
    /// The containers that existed when the runtime started.
    Existing(Vec<ExistingContainer>),
    /// An image is not there, or may be old, and is being fetched.
    ImagePulling {
        /// Which pull.
        pull: PullId,
    },
    /// The images whose removal loses nothing, and the room that is left. Of an imported image,
    /// only the compiled code goes.
    Images {
        /// Where they lie.
        disk: DiskUse,
        /// The images.
        images: Vec<StoredImage>,
    },
    /// An image was removed, or the sentence that says why not.
    ImageRemoved {
        /// As it was named.
        id: String,
        /// The freed bytes, or the error.
        result: Result<u64, String>,
    },
    /// The result of a pull.
    ImageReady {
        /// Which pull.
        pull: PullId,
        /// The image as the pod names it.
        image: String,
        /// The image, or the error.
        result: Result<ImageInfo, ImageError>,
    },
    /// The result of creating a sandbox.
    SandboxCreated {
        /// The pod.
        pod: Uid,
        /// Success, or the error message.
        result: Result<(), String>,
    },
    /// A sandbox is gone, with all that was in it.
    SandboxRemoved {
        /// The pod.
        pod: Uid,
    },
    /// The result of writing a volume.
    VolumeWritten {
        /// The pod.
        pod: Uid,
        /// The volume's name.
        volume: String,
        /// Success, or the error message.
        result: Result<(), String>,
    },
    /// The creation of a container waits for the compilation of a large image.
    /// [`RuntimeEvent::ContainerCreated`] follows.
    Compiling {
        /// Which instance.
        id: ContainerId,
        /// A sentence for the pod's status and an Event, with the image and its size.
        message: String,
    },
    /// The program of a new container has imports that the runtime lacks. It starts, and a call of
    /// one fails.
    MissingImports {
        /// Which instance.
        id: ContainerId,
        /// A sentence for an Event, with the image and the imports.
        message: String,
    },
    /// The runtime ignores a setting of a new container or of its image. The container starts
    /// without it.
    SettingIgnored {
        /// Which instance.
        id: ContainerId,
        /// A sentence for an Event, with the setting and the consequence.
        message: String,
    },
    /// A guest failed in a request or a call, and its container runs on. A runtime limits the rate
    /// of these reports.
    HandlerFailed {
        /// Which instance.
        id: ContainerId,
        /// The trap or the other cause, for an Event. It has nothing from the container's log,
        /// which needs another permission.
        message: String,
    },
    /// A container was created, or why not.
    ContainerCreated {
        /// Which instance.
        id: ContainerId,
        /// The runtime's own id of the container if it has one, or the error.
        result: Result<Option<String>, ContainerError>,
    },
    /// A container runs, or why not.
    ContainerStarted {
        /// Which instance.
        id: ContainerId,
        /// Success, or the error.
        result: Result<(), ContainerError>,
    },
    /// A container has its new limits, or keeps the old ones.
    ContainerResized {
        /// Which instance.
        id: ContainerId,
        /// The error is a sentence for the condition `PodResizeInProgress`.
        result: Result<(), String>,
    },
    /// A container ended.
    ContainerExited {
        /// Which instance.
        id: ContainerId,
        /// How.
        exit: Exit,
    },
    /// A running container listens on one of the TCP ports that its spec names, or answers HTTP as
    /// a component. Without a readiness probe it is ready from then on. A runtime that cannot see
    /// this says nothing: its containers are ready after a second.
    Listening {
        /// Which instance.
        id: ContainerId,
    },
    /// The program of a running container says whether it is ready. Its last report applies in
    /// addition to its probes. Before any report it counts as ready.
    ReadinessSaid {
        /// Which instance.
        id: ContainerId,
        /// Whether the program is ready.
        ready: bool,
    },
    /// A container is forgotten.
    ContainerRemoved {
        /// Which instance.
        id: ContainerId,
    },
    /// A probe was made.
    Probed {
        /// Which probe.
        id: ProbeId,
        /// The probe's result.
        result: ProbeResult,
    },
    /// A guest's call failed at the pod's key-value server. The node records an Event.
    KeyValueFailed {
        /// The pod.
        pod: Uid,
        /// A sentence that names the server's Secret and the cause.
        message: String,
    },
    /// The usage of the running containers.
    Stats(BTreeMap<String, Usage>),
    /// The health of an external runtime, sent at the start and on each change. The node shows a
    /// failure as a condition, and pods of other runtimes continue.
    Health {
        /// Which runtime.
        runtime: RuntimeKind,
        /// `docker://20.10.24`, or why it cannot be used.
        result: Result<String, String>,
    },
    /// The disk usage of a pod's claims.
    ClaimsMeasured {
        /// The pod.
        pod: Uid,
        /// The usage of all its claims together.
        used: ClaimsUse,
    },
    /// A pod's disk usage.
    StorageMeasured {
        /// The pod.
        pod: Uid,
        /// The usage.
        used: StorageUse,
    },
    /// The interfaces of host programs that the runtime's images import. The node publishes the
    /// latest report for the scheduler.
    ImageImports(coracle_api::annotations::interfaces::ImageImports),
}

/// A two-way stream of bytes on bounded queues, of no particular async runtime.
pub type ByteStream = Pin<Box<dyn Duplex>>;

/// A stream that can be read and written.
pub trait Duplex: futures_io::AsyncRead + futures_io::AsyncWrite + Send {}

impl<T: futures_io::AsyncRead + futures_io::AsyncWrite + Send> Duplex for T {}

/// The target of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamSpec {
    /// A connection to a port of a pod's address.
    Port {
        /// The pod.
        pod: Uid,
        /// The port.
        port: u16,
        /// The client's address, if known; port 0 is any. A loopback address stands for the inside
        /// of the pod.
        from: Option<SocketAddr>,
    },
    /// A two-way channel for UDP datagrams to a pod's port. Each datagram has a two-byte,
    /// big-endian length prefix.
    Datagrams {
        /// The pod.
        pod: Uid,
        /// The port.
        port: u16,
        /// The sender's address, as above.
        from: Option<SocketAddr>,
    },
}

/// The error of a stream whose service ended between requests. The service has not begun any bytes
/// sent since its last response. The caller may send those bytes to another endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the service ends, and has not begun with what was sent")]
pub struct Drained;

impl Drained {
    /// Whether it is why a stream failed.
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

/// A client that a runtime serves itself, until its connection is over. A returned client needs
/// another endpoint.
pub type Serving = Pin<Box<dyn Future<Output = Option<Unserved>> + Send>>;

/// A client whose service ended before it began the client's next request, if there was one.
pub struct Unserved {
    /// The client.
    pub client: ByteStream,
    /// The bytes read from the client that the service has not begun.
    pub sent: Vec<u8>,
}

impl fmt::Debug for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unserved")
            .field("sent", &self.sent.len())
            .finish_non_exhaustive()
    }
}

/// A container runtime. It takes commands without waiting, and reports their results to the
/// [`RuntimeHost`].
pub trait Runtime: fmt::Debug + Send + Sync {
    /// Takes a command.
    fn command(&self, command: RuntimeCommand);

    /// Opens a stream. Its reads and writes may fail with [`Drained`].
    fn open(&self, spec: StreamSpec) -> Connecting;

    /// Serves a client at a port itself, where it can: that spares a stream between the two and the
    /// threads that carry it. `Err`: the client comes back, and is to be joined with a stream.
    fn serve(&self, spec: &StreamSpec, client: ByteStream) -> Result<Serving, ByteStream> {
        let _ = spec;
        Err(client)
    }

    /// Admits one HTTP request to a port whose server is the runtime itself. `None`: the caller
    /// opens a stream instead.
    fn responder(&self, spec: &StreamSpec) -> Option<Responder> {
        let _ = spec;
        None
    }

    /// Opens a session in a container, as [`Session`] says.
    fn session(&self, spec: SessionSpec) -> Opening;

    /// Stops and removes everything that would outlive the node. No command follows.
    fn shutdown(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }
}

/// Which of a container's outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Where a guest's connection goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// A name or an address, as the guest gave it.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// A connection that is being opened.
pub type Connecting = Pin<Box<dyn Future<Output = Result<ByteStream, OpenError>> + Send>>;

/// A connection for a guest's HTTP requests.
pub struct HttpConnection {
    /// The bytes, after TLS where the request asked for it.
    pub stream: ByteStream,
    /// Whether the TLS handshake chose HTTP/2.
    pub is_http2: bool,
    /// Whether the same container may send further requests on it.
    pub is_reusable: bool,
}

impl fmt::Debug for HttpConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpConnection")
            .field("is_http2", &self.is_http2)
            .finish_non_exhaustive()
    }
}

/// Why a guest has no connection for an HTTP request. Each text is a sentence for the container's
/// log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpConnectError {
    /// The dial failed.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The pod names an authority or a client certificate that the host cannot read, or the host's
    /// proxy gives no connection.
    #[error("{0}")]
    Configuration(String),
    /// The host refused the server's certificate.
    #[error("{0}")]
    Certificate(String),
    /// The TLS handshake failed for another reason.
    #[error("{0}")]
    Handshake(String),
}

/// A connection for HTTP requests that is being opened.
pub type ConnectingHttp =
    Pin<Box<dyn Future<Output = Result<HttpConnection, HttpConnectError>> + Send>>;

/// A name that is being looked up: its addresses, one at least.
pub type Resolving = Pin<Box<dyn Future<Output = Result<Vec<IpAddr>, OpenError>> + Send>>;

/// A pending lookup of registry logins.
pub type FindingLogins = Pin<Box<dyn Future<Output = Vec<Login>> + Send>>;

/// The host of a runtime: the driver, which brings events to the agent, keeps logs and dials for
/// guests.
pub trait RuntimeHost: fmt::Debug + Send + Sync {
    /// Reports an event.
    fn event(&self, event: RuntimeEvent);

    /// Takes a container's output: any number of bytes, not necessarily whole lines.
    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]);

    /// The same where the runtime knows when it was written: bytes of one or more lines, the last
    /// of which may go on.
    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]) {
        let _ = at;
        self.log(container, stream, bytes);
    }

    /// The time of the last stored output of a stream. The runtime resumes an adopted container's
    /// log from there.
    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp> {
        let _ = (container, stream);
        None
    }

    /// A guest of a pod opens a TCP connection: the one Dialer decides where it goes.
    fn connect(&self, from: &Uid, to: Destination) -> Connecting;

    /// A guest of a pod opens a connection for HTTP requests. With `is_tls` the host speaks TLS and
    /// verifies the server.
    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp {
        if is_tls {
            return Box::pin(std::future::ready(Err(HttpConnectError::Configuration(
                "this host has no TLS".into(),
            ))));
        }
        let connecting = self.connect(from, to);
        Box::pin(async move {
            Ok(HttpConnection {
                stream: connecting.await?,
                is_http2: false,
                is_reusable: false,
            })
        })
    }

    /// The logins of the user that runs the node. The runtime asks only for a pull, and tries them
    /// after the pod's own.
    fn logins(&self, image: &str) -> FindingLogins {
        let _ = image;
        Box::pin(std::future::ready(Vec::new()))
    }

    /// A guest of a pod uses a bucket of the cluster's key-value store: one of those that the pod's
    /// ServiceAccount has. A read has every write that was answered before it, wherever that was.
    fn key_value(&self, from: &Uid, bucket: &str, call: KeyValueCall) -> KeyValueAnswering {
        let _ = (from, bucket, call);
        Box::pin(std::future::ready(Err(KeyValueError::Other(
            "there is no key-value store here".into(),
        ))))
    }

    /// Checks that a pod may import these interfaces of the host program, which are named with
    /// their versions.
    ///
    /// # Errors
    ///
    /// A sentence for the container's status.
    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), String> {
        let _ = (pod, interfaces);
        Err("this host grants no interfaces".into())
    }

    /// A guest of a pod opens a way for UDP datagrams from a port of its own, framed as for
    /// [`StreamSpec::Datagrams`].
    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting {
        let _ = (from, port);
        Box::pin(std::future::ready(Err(OpenError::unreachable(format!(
            "dial udp {to}: no route to host"
        )))))
    }

    /// A guest of a pod looks a name up.
    fn resolve(&self, from: &Uid, name: &str) -> Resolving;

    /// Opens a TCP or UDP port for a guest in another runtime's sandbox. The host delivers clients
    /// by [`Runtime::open`] or [`Runtime::serve`]. Port 0 is any that is free.
    ///
    /// # Errors
    ///
    /// As binding a socket fails: the port is taken, or there is no such network here.
    fn open_port(&self, pod: &Uid, at: SocketAddr, datagrams: bool) -> std::io::Result<OpenPort> {
        let _ = (pod, at, datagrams);
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// The sandbox of a pod has ended, and another runtime's containers in it have no network.
    fn network_lost(&self, pod: &Uid) {
        let _ = pod;
    }
}
