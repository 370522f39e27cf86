//! The errors of image replication.

use coracle_api::Status;
use coracle_api::phrases::NOT_WEBASSEMBLY;
use coracle_engine::member_controller::ImageError;
use coracle_peers::transfer::TransferError;
use coracle_runtime::budget::{Ended, TakeError};
use tokio::task::JoinError;

/// Why an imported image cannot be read, fetched or listed.
#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error("it does not run")]
    NodeNotRunning,
    #[error("{0}")]
    InvalidName(coracle_runtime::ImageNameError),
    #[error("it is a worker, and only full members send container images")]
    UntrustedSource,
    #[error("it no longer has the image")]
    NotOnNode,
    #[error("it lacks the image")]
    NotInBackup,
    #[error("it has too little free disk space")]
    LowDisk,
    #[error("{0}")]
    Pull(String),
    #[error("the image was removed")]
    Removed,
    #[error("the copy does not have the digest {expected}")]
    DigestMismatch { expected: String },
    #[error(
        "the imported image is a container image, {NOT_WEBASSEMBLY}, and this node has no Docker Engine"
    )]
    NoDocker,
    #[error("cannot access the node's note of a fetched image: {0}")]
    FetchNote(std::io::Error),
    #[error("cannot access the node's archives of images: {0}")]
    Archive(std::io::Error),
    #[error(transparent)]
    Api(#[from] Status),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Task(#[from] ImageError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Slot(#[from] TakeError),
    #[error(transparent)]
    Ended(#[from] Ended),
    #[cfg(feature = "wasm")]
    #[error("{}", with_cause(.0))]
    Store(coracle_images::Error),
    #[cfg(feature = "docker")]
    #[error(transparent)]
    Docker(#[from] coracle_runtime_docker::DockerError),
}

/// Why an image that was just imported would not survive the loss of its machine, or a prune.
#[derive(Debug, thiserror::Error)]
pub enum ImportWarning {
    #[error("only node {node} has the image, and the others do not know it yet: {error}")]
    Unlisted {
        node: String,
        error: ReplicationError,
    },
    #[error(
        "only node {node} has the image so far: `coracle image list` shows when another has a copy"
    )]
    CopyIsLate { node: String },
    #[error("only node {node} has the image so far: no other node that answers can run it")]
    NoOtherNode { node: String },
    #[error("only Docker Engine has the image, so `docker system prune --all` would lose it: {0}")]
    NoArchive(ReplicationError),
}

#[cfg(feature = "wasm")]
fn with_cause(error: &coracle_images::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
