//! The annotations of a Deployment that stops while no client calls it.

use std::time::Duration;

/// The user's annotation: the time without a connection after which the Deployment stops. [`idle_time`] reads it.
pub const ANNOTATION: &str = "coracle.dev/scale-to-zero";
/// Coracle's annotation on a stopped Deployment: the replicas that the next connection restores.
pub const STOPPED_REPLICAS: &str = "coracle.dev/stopped-replicas";

/// Reads the value of [`ANNOTATION`].
///
/// # Errors
///
/// The rule, as a validation message, for any text but a duration from one second to one day.
pub fn idle_time(text: &str) -> Result<Duration, &'static str> {
    let time = text.parse::<jiff::SignedDuration>().ok().and_then(|time| Duration::try_from(time).ok());
    time.filter(|time| (Duration::from_secs(1)..=Duration::from_hours(24)).contains(time))
        .ok_or("must be a duration from 1s to 24h, such as 30s or 5m")
}
