//! How long a search waits, and how long its faults last. Virtual time is nearly free, so there the
//! search can afford waits that would make it useless on the real clock.

use std::time::Duration;

use coracle_member::config::ClusterClock;

use super::quiet::QUIET_WAIT;

/// Like [`QUIET_WAIT`], on the real clock.
const REAL_QUIET_WAIT: Duration = Duration::from_mins(2);

/// The durations of a search.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub(crate) clock: ClusterClock,
    /// How long the cluster must stay unchanged before the search checks its state.
    pub quiet_period: Duration,
    /// How much longer a wrong state may take to become right.
    pub patience: Duration,
    short_quiet: Duration,
    /// How long the cluster may take to become quiet, beyond three periods.
    pub(crate) quiet_wait: Duration,
    pub(crate) slow_read: Duration,
    pub(crate) outage: Duration,
}

impl Pace {
    pub const VIRTUAL: Self = Self {
        clock: ClusterClock::Virtual,
        // This exceeds the five minutes after which many controllers retry a failed reconcile.
        quiet_period: Duration::from_mins(6),
        patience: Duration::ZERO,
        short_quiet: Duration::from_secs(10),
        quiet_wait: QUIET_WAIT,
        slow_read: Duration::from_secs(30),
        outage: Duration::from_mins(5),
    };

    pub const REAL: Self = Self {
        clock: ClusterClock::System,
        quiet_period: Duration::from_secs(5),
        // This exceeds the minute after which kopf retries a failed handler.
        patience: Duration::from_secs(90),
        short_quiet: Duration::from_secs(1),
        quiet_wait: REAL_QUIET_WAIT,
        slow_read: Duration::from_secs(3),
        outage: Duration::from_secs(10),
    };

    pub(crate) fn is_virtual(&self) -> bool {
        self.clock == ClusterClock::Virtual
    }

    /// How long a run must be quiet before it moves to the next step, provided that its state is as
    /// expected.
    pub(crate) fn short_quiet(&self) -> Duration {
        self.short_quiet.min(self.quiet_period)
    }
}
