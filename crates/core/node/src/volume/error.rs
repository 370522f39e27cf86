//! The errors that keep a pod's volume from being mounted.

use coracle_volume::placement::Pause;

use crate::pod_worker::tokens::TokenError;
use crate::spec::budget::LimitError;
use crate::spec::downward::DownwardError;

/// Why a volume cannot be set up. The message becomes the end of the `FailedMount` Event's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("volumes of type {0} are not supported by this node")]
    UnsupportedType(String),
    #[error(
        "a source of the projected volume is not supported by this node; use configMap, secret, downwardAPI or serviceAccountToken"
    )]
    UnsupportedProjection,
    #[error("the volume must stay in memory, but {0}")]
    NotInMemory(&'static str),
    #[error("the token has not been issued yet")]
    TokenPending,
    #[error("{kind} {name:?} not found")]
    ObjectNotFound { kind: &'static str, name: String },
    #[error("references non-existent {kind} key: {key}")]
    KeyNotFound { kind: &'static str, key: String },
    #[error("the file {path} has no source")]
    FileWithoutSource { path: String },
    #[error("the path {path:?} is outside the volume")]
    EscapingPath { path: String },
    #[error("the volume references no claim")]
    NoClaim,
    #[error("persistentvolumeclaim {0:?} not found")]
    ClaimNotFound(String),
    #[error("persistentvolumeclaim {0:?} was not created for this pod's ephemeral volume")]
    ClaimNotOwned(String),
    #[error("persistentvolumeclaim {0:?} is not bound")]
    ClaimNotBound(String),
    #[error("a node under virtual time mounts only the volumes of Coracle's own provisioners")]
    VirtualTime,
    /// The PersistentVolume is being moved or is waiting to be restored, as `state` describes.
    #[error("the volume {state}")]
    Unavailable { state: String },
    /// The node is about to create the volume's directory. This is not reported as an Event.
    #[error("the node has not created the directory yet")]
    DirectoryPending,
    /// The directory could not be created. The message is from the PersistentVolume's status.
    #[error("{message}")]
    DirectoryFailed { message: String },
    /// The control plane has not made this node the writer. This is not reported as an Event,
    /// because the controller knows whether and why the pod has to wait.
    #[error("this node is not the volume's writer")]
    NotWriter,
    #[error("the claim has no majority until a machine that was shut down is back")]
    Paused(Pause),
    #[error(
        "this node cannot give the pod a replicated volume: {} for that, and workers hold no copies",
        coracle_api::phrases::NEEDS_FUSE
    )]
    ReplicatedUnsupported,
    #[error("persistentvolumeclaim {0:?} holds a database, which pods cannot mount")]
    Database(String),
    #[error("the volume is on node {0:?}")]
    OnOtherNode(String),
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    UnknownDriver(String),
    #[error("this node mounts only PersistentVolumes of type local or hostPath")]
    UnsupportedPersistentVolume,
    #[error("this node supports neither volumeMode: Block nor mountOptions")]
    UnsupportedMountMode,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Downward(#[from] DownwardError),
    #[error(transparent)]
    Limit(#[from] LimitError),
}
