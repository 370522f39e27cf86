//! What the cluster knows about the end of a pod.
//!
//! Only a pod's own node can confirm that it has stopped. So "deleted" does not mean "stopped", and
//! everything that waits for a pod's end, or promises one pod at a time, asks [`PodEnd::of`].

use super::pod::DISRUPTION_TARGET;
use crate::typed::{Node, Pod};

/// The reason of [`DISRUPTION_TARGET`] for a pod that has outlasted its toleration of a taint.
pub const TAINT_EVICTION: &str = "DeletionByTaintManager";
/// The reason of [`DISRUPTION_TARGET`] for a pod whose replicated claim has failed over.
pub const VOLUME_FAILOVER: &str = "VolumeFailover";

/// Whether a pod may still be running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodEnd {
    /// It has ended, or has no node.
    Ended,
    /// Its node responds, and will confirm its end.
    Awaited,
    /// It may be running, but its replicated claims refuse its writes.
    Fenced,
    /// Nobody knows, because its machine is silent.
    Unknown,
    /// Nobody knows, and the cluster's patience with its machine has run out. A replica is then
    /// replaced, but whatever must run only once still has to wait.
    GivenUp,
}

impl PodEnd {
    /// `node` is the pod's Node. It does not exist any more if the owner has removed its machine.
    pub fn of(pod: Pod<'_>, node: Node<'_>) -> Self {
        let disruption = pod.status().conditions().of_type(DISRUPTION_TARGET);
        let is_lost = node.is_lost();
        if disruption.reason() == VOLUME_FAILOVER {
            Self::Fenced
        } else if pod.is_terminal() || pod.spec().node_name().is_empty() {
            Self::Ended
        } else if is_lost && disruption.reason() == TAINT_EVICTION {
            Self::GivenUp
        } else if is_lost {
            Self::Unknown
        } else {
            Self::Awaited
        }
    }

    /// Whether the pod's machine would have to return before anybody knows.
    pub fn is_unknown(self) -> bool {
        matches!(self, Self::Unknown | Self::GivenUp)
    }
}
