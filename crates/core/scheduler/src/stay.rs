//! The reasons why a pod stays on its node.
//!
//! `coracle_controllers::mobility` decides which of them applies. They are defined in this crate
//! because [`crate::Forecast`] returns some of them too.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::kind_of;
use coracle_base::human_duration;

/// Why a pod does not continue on another node. Each message is a sentence about the pod.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stay {
    // Its data would not follow it.
    #[error("Its claim {0} is local to that machine.")]
    LocalClaim(Arc<str>),
    #[error("It mounts {0} from that machine.")]
    HostPath(String),
    #[error("Its claim {0} is on shared storage, where nothing would keep two pods from writing.")]
    Unfenced(Arc<str>),
    #[error("Its claim {0} would have no majority of copies.")]
    TooFewCopies(Arc<str>),
    #[error("It shares claim {0} with a pod that cannot move.")]
    SharedClaim(Arc<str>),

    // Nothing would create a replacement.
    #[error("The pod has no controller.")]
    NoController,
    #[error("The pod's template names its node.")]
    NamedNode,
    #[error("The pod's Job has no retry left.")]
    LastAttempt,
    #[error("The pod's controller replaces it only after it has stopped.")]
    MustStopFirst,
    #[error("The pod tolerates a lost node without a time limit.")]
    NeverEvicted,
    #[error("The pod tolerates a lost node for {}.", human_duration(*.0))]
    LongToleration(Duration),
    #[error("The cluster would have no majority, so no pod would be replaced.")]
    NoMajority,
    #[error("Only one node is ready, and it may be the one that is cut off.")]
    Isolation,

    // The replacement would not start.
    #[error("A replacement needs {}, which does not exist.", title(.0))]
    MissingObject(ObjectKey),
    #[error("A replacement needs the key {key} of {}, which does not exist.", title(.object))]
    MissingKey { object: ObjectKey, key: String },
    #[error("No other node has its image {0}.")]
    Image(String),
    /// Holds the scheduler's message.
    #[error("It fits nowhere else: {0}")]
    Unschedulable(String),
    #[error("A pod of higher priority would take its place.")]
    Preempted,

    // The occasion does not justify a move.
    /// The pod stops with its machine. It is then treated like the pod of a lost one.
    #[error("The pod is replaced only once its node is lost.")]
    NotHandedOver,
    #[error("The pod has files.")]
    HasFiles,
    #[error("The pod is the only replica, and may keep state of its own.")]
    MayHaveState,
    #[error("The pod does not belong to a Deployment that may start an extra pod now.")]
    NoSurge,
    #[error("A PodDisruptionBudget allows no disruption.")]
    Budget,
    #[error("A ResourceQuota has no room for an extra pod.")]
    Quota,
}

/// Names an object as in `Secret password`.
fn title(object: &ObjectKey) -> String {
    match kind_of(&object.resource) {
        Some(gvk) => format!("{} {}", gvk.kind, object.name),
        None => object.to_string(),
    }
}
