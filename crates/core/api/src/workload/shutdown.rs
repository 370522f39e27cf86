//! How long pods have to exit when their node stops.
//!
//! The node enforces these times. Whoever waits for a stop, such as another member, `coracle down`
//! or a service manager, derives its timeout from them, so that it never gives up on a pod that is
//! still saving.

use std::time::Duration;

use crate::typed::{Pod, seconds};

/// The most time that a node spends on its pods with data. Each gets its own grace period within
/// that time. It covers what databases ask for, and keeps a tenant from blocking a stop for ever.
pub const SHUTDOWN_GRACE_MAX: Duration = Duration::from_mins(30);

/// The longest grace period of a pod without data. It is enough to finish a request or to return a
/// job, and many programs ignore the signal and use all the time that they get.
pub const GRACE_WITHOUT_DATA_MAX: Duration = Duration::from_secs(10);

/// How long a stopping node keeps a Compose service running for pods on other nodes that depend on
/// it.
///
/// The hold expires unless the request is repeated, because the member that stops the cluster may
/// itself be killed before it releases the service.
pub const HOLD_TIME: Duration = Duration::from_secs(30);

/// The most time that a node spends on the remaining pods.
pub const REMAINING_PODS_TIME_MAX: Duration = Duration::from_secs(30);

/// The most time that a member's whole stop takes. Besides the time for pods with data, it allows
/// five minutes, which is more than the limits of all other steps add up to.
pub const STOP_TIME_MAX: Duration = SHUTDOWN_GRACE_MAX.saturating_add(Duration::from_mins(5));

/// Returns how long a pod with data has to exit when its node stops or leaves the cluster.
pub fn grace_with_data(pod: Pod<'_>) -> Duration {
    let grace = pod.spec().termination_grace_period_seconds();
    seconds(grace.unwrap_or_default()).min(SHUTDOWN_GRACE_MAX)
}
