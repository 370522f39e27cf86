//! The errors of the runtime's commands, and of commands in containers.

use std::io;

use coracle_runtime::ContainerId;
use coracle_sandbox::pod_files::PathError;
use coracle_sandbox::volume::VolumeError;
use tokio::task::JoinError;

/// The reason for refusing a pod that has both functions and other images.
pub(crate) const MIXED: &str =
    "a pod cannot mix the host's functions with WebAssembly or containers: use two pods";

/// Why a command from the node agent failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error("create the pod's directory: {0}")]
    CreatePodDir(io::Error),
    #[error(transparent)]
    RemovePodDir(io::Error),
    #[error("a pod of functions cannot mount an image")]
    ImageVolume,
    #[error("{}", MIXED)]
    MixedPod,
    #[error("container {0} is not there")]
    ContainerNotFound(ContainerId),
    #[error("container {0} was already started")]
    AlreadyStarted(ContainerId),
    #[error("the runtime failed: {0}")]
    Task(#[from] JoinError),
}

/// Why a command in a container failed. The message is the command's error output.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ExecError {
    /// The function's handler returned an error with this message.
    #[error("{0}")]
    Handler(String),
    #[error(transparent)]
    Panicked(Panicked),
    #[error("the container has exited")]
    ContainerExited,
}

/// A panic in a function's code, with its message.
#[derive(Clone, Debug, thiserror::Error)]
#[error("panicked: {0}")]
pub(crate) struct Panicked(pub(crate) String);
