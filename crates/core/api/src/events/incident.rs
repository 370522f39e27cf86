//! Incidents: the Events that record a pod's crashes, evictions and failovers for a day.
//!
//! A pod's status holds only its last exit, and disappears with the pod. So that an incident
//! outlasts the pod, its subject is the pod's workload, and it names the pod in `related`.

use std::time::Duration;

use crate::Object;

/// How long an incident is kept after it last occurred.
pub const LIFETIME: Duration = Duration::from_hours(24);
/// Begins every incident's name, so that they can be listed without the other Events.
pub const NAME_PREFIX: &str = "incident.";
/// The label of every incident. A worker cannot label its Events, so it cannot forge an incident.
pub const LABEL: &str = "coracle.dev/incident";
/// The annotation with the name of the pod's node.
pub const NODE: &str = "coracle.dev/node";
/// The annotation with the UID of the pod's own controller, such as a ReplicaSet or a Job.
pub const OWNER: &str = "coracle.dev/owner";

/// The reason if a container exited, or was killed for its memory or a probe.
pub const CRASHED: &str = "PodCrashed";
/// The reason if the cluster took a pod off its node.
pub const EVICTED: &str = "PodEvicted";
/// The reason if a pod was replaced because its node lost a replicated claim.
pub const FAILED_OVER: &str = "PodFailedOver";
/// The reason if a container ended with its node.
pub const NODE_RESTARTED: &str = "NodeRestarted";
/// The reason if a container with data was killed while its node stopped. The node also uses it for
/// an ordinary Event, because a pod that moves away reports no further status.
pub const SAVE_CUT_SHORT: &str = "SaveCutShort";

/// Returns whether an Event is an incident.
pub fn is_incident(event: &Object) -> bool {
    event.key().name.starts_with(NAME_PREFIX) && event.metadata().labels.contains_key(LABEL)
}
