//! The monotonic clock of guests on the system's time.

use std::time::{Duration, Instant, SystemTime};

use wasmtime_wasi::HostMonotonicClock;

/// A clock that starts at the time since 1970, and then ignores changes to the system's time.
///
/// wasmtime's starts at zero in each instance. A snapshot keeps the instants that its guest has
/// read, so they must mean the same in later instances, on other members and after restarts.
#[derive(Debug)]
pub(crate) struct MonotonicClock {
    started_at: Instant,
    first_reading: Duration,
}

impl MonotonicClock {
    pub(crate) fn start() -> Self {
        Self {
            started_at: Instant::now(),
            first_reading: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        }
    }
}

impl HostMonotonicClock for MonotonicClock {
    fn resolution(&self) -> u64 {
        wasmtime_wasi::clocks::MonotonicClock::default().resolution()
    }

    fn now(&self) -> u64 {
        let reading = self.first_reading + self.started_at.elapsed();
        u64::try_from(reading.as_nanos()).unwrap_or(u64::MAX)
    }
}
