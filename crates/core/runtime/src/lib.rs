//! The contract between a node and its container runtimes: the [`Runtime`] trait, its commands and
//! events, byte streams, and image names.
//!
//! Commands and events are plain data, except for the owner of a pull, which the agent can end. A
//! runtime has no policy and never sleeps to wait for something: the agent decides on restarts,
//! backoff, probes, pulls and phases. Streams (attach, exec and ports) carry bytes that never pass
//! through the agent.

pub mod activity;
pub mod barrier;
pub mod budget;
mod command;
mod container;
mod database;
mod error;
mod event;
mod fault;
mod host;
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
mod runtime;
mod session;
mod spec;
mod storage;
mod stream;
mod test_host;

pub use command::{ProbeAction, ProbeId, RuntimeCommand};
pub use container::{
    ContainerId, EXIT_STATUS_UNKNOWN, Exit, LOG_TAIL_BYTES, LOG_TAIL_LINES, LogStream,
};
pub use database::{
    DatabaseConnection, DatabaseError, DatabaseFuture, DatabaseHost, SqlCounters, SqlRows,
    SqlValue, StreamDriver,
};
pub use error::RuntimeError;
pub use event::{
    ContainerError, ExistingContainer, LOOPBACK_PORTS_MAX, Overload, PORTS_UNREACHABLE,
    ProbeResult, RuntimeEvent, Usage,
};
pub use fault::{
    FaultId, FaultScope, FaultTarget, InvalidFault, Link, ParseFaultError, StoreMishap,
    WorkloadFault,
};
pub use host::{FaultChange, LOOKUPS_MAX, LoginsFuture, Resolving, RuntimeHost};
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
pub use runtime::Runtime;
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
pub use stream::{
    ByteStream, Connecting, ConnectingHttp, ConnectingStream, Destination, Drained, Duplex,
    HttpConnectError, HttpConnection, Serving, StreamSpec, Unserved,
};
#[doc(hidden)]
pub use test_host::TestHost;

/// The Node annotation that lists the host's functions, as comma-separated canonical image names.
pub const FUNCTIONS_ANNOTATION: &str = "coracle.dev/functions";

/// The prefix of the label on Nodes whose host provides a service. The Service's name is appended.
pub const HOST_SERVICE_LABEL: &str = "services.coracle.dev/";
