//! The errors of the Docker runtime.

use std::io;
use std::path::PathBuf;

use bollard::errors::Error;
use coracle_api::phrases::CONTAINERS_FAIL;
use coracle_runtime::{MemoryLimitError, RuntimeError};
use coracle_sandbox::pod_files::{HostPathMismatch, PathError};
use coracle_sandbox::replicated::MountError;
use tokio::task::JoinError;

/// Why an operation of the Docker runtime failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DockerError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Io(io::Error),
    /// A request to Docker Engine failed.
    #[error("{}", describe(.0))]
    Api(Box<Error>),
    #[error("the runtime failed: {0}")]
    Task(JoinError),
    #[error("a container has started during the pause")]
    StartedDuringPause,
    #[error("the node is stopping")]
    Stopping,

    #[error("the pod is deleted")]
    PodDeleted,
    #[error("the pod has no sandbox")]
    NoSandbox,
    #[error("the container is not there")]
    ContainerNotFound,
    #[error("Docker refused to remove a container")]
    RemovalRefused,
    #[error("the seccomp profile {} cannot be read: {cause}", .path.display())]
    SeccompProfile { path: PathBuf, cause: io::Error },
    #[error("failed to exec in container: {}", describe(.0))]
    Exec(Box<Error>),
    #[error("the command did not start: {reason}")]
    ExecNotStarted { reason: String },

    #[error(
        "spec.resources.limits over several containers requires a node that runs as root beside Docker Engine"
    )]
    CgroupUnavailable,
    #[error("cannot limit the cgroup {name}: {cause}")]
    CgroupLimit { name: String, cause: io::Error },
    #[error("the container started before its pod had limits, and gets them at its next start")]
    NotInPodCgroup,
    #[error("the container's memory usage is unknown")]
    MemoryUsageUnknown,
    #[error(transparent)]
    MemoryLimit(MemoryLimitError),

    #[error("the pod's sandbox has no network")]
    NoNetwork,
    #[error(
        "{action} {path}: {cause}: it requires a node that runs as root beside its Docker Engine"
    )]
    NetworkNamespace {
        action: &'static str,
        path: String,
        cause: io::Error,
    },
    #[error(
        "the range {range} of the node's pods is in use on this Engine by {holder}: stop that one, or delete the Node \
         {node:?} and start it again, for another range"
    )]
    RangeHeldByCluster {
        range: String,
        holder: String,
        node: String,
    },
    #[error("the range {range} of the node's pods is in use: {reply}")]
    RangeInUse { range: String, reply: String },

    #[error(
        "the Engine has its own network, as with rootless Docker, Docker Desktop and Colima; use a system-wide Engine \
         (`coracle up --docker /var/run/docker.sock`), or run the member in a container (`docker compose up -d` in examples/in-docker)"
    )]
    OtherNetwork,
    #[error(transparent)]
    CheckFailed(RuntimeError),
    #[error("the node is still checking that containers work")]
    CheckPending,

    #[error("cannot start a helper: {0}")]
    HelperTask(JoinError),
    #[error("cannot find the path of this binary: {0}")]
    CurrentExe(io::Error),
    /// The command in a utility container exited with an error.
    #[error("{output}")]
    CommandFailed { output: String },

    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("Docker Engine cannot pull from a mirror whose path is not below /v2")]
    MirrorPath,
    #[error("the pull made no progress for {seconds} seconds")]
    PullStalled { seconds: u64 },
    #[error(transparent)]
    VolumeImage(RuntimeError),
    #[error("the sandbox image cannot be loaded: {}", describe(.0))]
    SandboxImage(Box<Error>),
    #[error("invalid image name {name:?}: {reason}")]
    InvalidImageName {
        name: String,
        reason: coracle_runtime::ImageNameError,
    },
    #[error("image {name:?} cannot be given a digest: name it by a tag")]
    DigestInName { name: String },
    #[error("the archive has several images, and none is {name:?}: they have their own names now")]
    AmbiguousArchive { name: String },
    #[error("the archive has more than {limit} images")]
    TooManyImages { limit: usize },
    #[error("Docker cannot unpack the archive: {}", describe(.0))]
    NotUnpacked(Box<bollard::errors::Error>),
    #[error("Docker found no image in the archive")]
    EmptyArchive,
    #[error("image {name:?} was loaded, and removed at once")]
    ImageRemoved { name: String },
    #[error("the copy does not have the digest {checksum}")]
    ChecksumMismatch { checksum: String },
}

// Not `#[from]`: the message already includes the causes, so they are not a `source` as well.
impl From<Error> for DockerError {
    fn from(error: Error) -> Self {
        Self::Api(Box::new(error))
    }
}

/// Why there is no connection to Docker Engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    #[error("Docker Engine at {} is not connected yet", .socket.display())]
    NotConnected { socket: PathBuf },
    #[error("Docker Engine cannot be reached at {}: {reason}", .socket.display())]
    Unreachable { socket: PathBuf, reason: String },
    #[error("Docker Engine at {} does not answer: {reason}", .socket.display())]
    NoResponse { socket: PathBuf, reason: String },
    #[error("Docker Engine at {} has gone away", .socket.display())]
    Lost { socket: PathBuf },
    #[error(
        "{CONTAINERS_FAIL}: process {process} runs this cluster's node {node:?} on the same Docker Engine; \
         stop it or use another machine, and start this member again. If that process is gone, first run `docker volume rm {claim}`"
    )]
    Claimed {
        node: String,
        process: u32,
        claim: String,
    },
}

/// Why a pull with a pod's logins cannot begin.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    #[error(
        "the node has {limit} private container images; remove some with `docker image prune --all`"
    )]
    Full { limit: usize },
    #[error("cannot record that the image is private: {0}")]
    Save(io::Error),
}

/// Why a volume could not be written or mounted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    HostPathMismatch(#[from] HostPathMismatch),
    #[error("cannot {action} {}: {cause}", .path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    #[error(transparent)]
    Replicated(#[from] MountError),
    #[error(
        "volume {volume:?} is replicated, and WebAssembly cannot mount it in a pod that has Linux containers"
    )]
    ReplicatedInGuest { volume: String },
    #[error("failed to prepare subPath {path:?}: {cause}")]
    ReplicatedSubPath {
        path: String,
        cause: coracle_fuse::PinError,
    },
    #[error("cannot create a volume: {0}")]
    Create(io::Error),
    #[error("volume {volume:?} is not there")]
    NotFound { volume: String },
    #[error("{} is not a volume's directory", .path.display())]
    InvalidDirectory { path: PathBuf },
    #[error("an image volume requires Docker Engine")]
    ImageVolume,
    #[error(
        "volume {volume:?} is in memory, and Docker Engine keeps it where the node does not see it"
    )]
    MemoryInaccessible { volume: String },
    #[error("hostPath {}: the node hides its data, its keys and its kubeconfig from pods", .path.display())]
    Protected { path: PathBuf },
    #[error("fsGroup would change the node's own files in {}", .path.display())]
    FsGroupOnProtected { path: PathBuf },
    #[error("failed to prepare subPath {path:?}: {cause}")]
    SubPath { path: String, cause: io::Error },
    #[error("subPath {path:?} is outside of its volume")]
    SubPathOutside { path: String },
    #[error(
        "subPath of the volume {volume:?}, which containers write to, requires Docker Engine 26 or later, or a node that runs as root beside its Engine"
    )]
    SubPathUnsupported { volume: String },
    #[error(
        "mountPropagation of a subPath is not supported (volume {volume:?}); mount the whole volume"
    )]
    SubPathPropagation { volume: String },
}

/// Formats an error, using Docker's own message if it sent one.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::DockerResponseServerError { message, .. } => {
            format!("Error response from daemon: {}", message.trim())
        }
        Error::DockerStreamError { error } => error.clone(),
        Error::RequestTimeoutError => "Docker Engine did not answer in time".into(),
        other => {
            let mut text = other.to_string();
            for cause in coracle_base::causes(other) {
                let cause_text = cause.to_string();
                if !text.contains(&cause_text) {
                    text = format!("{text}: {cause_text}");
                }
            }
            text
        }
    }
}
