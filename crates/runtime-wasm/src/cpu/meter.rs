//! Measures what a single call uses. The container's totals are in `account.rs`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The usage of one call so far. It outlives the call's instance, so it can still be read after a
/// trap or a timeout.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    cpu_nanos: AtomicU64,
    fuel: AtomicU64,
    peak_memory: AtomicU64,
}

impl Meter {
    pub(crate) fn add_cpu(&self, nanos: u64) {
        self.cpu_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    pub(crate) fn add_fuel(&self, units: u64) {
        self.fuel.fetch_add(units, Ordering::Relaxed);
    }

    pub(crate) fn record_memory(&self, bytes: u64) {
        self.peak_memory.fetch_max(bytes, Ordering::Relaxed);
    }

    pub(crate) fn cpu_time(&self) -> Duration {
        Duration::from_nanos(self.cpu_nanos.load(Ordering::Relaxed))
    }

    pub(crate) fn fuel(&self) -> u64 {
        self.fuel.load(Ordering::Relaxed)
    }

    pub(crate) fn peak_memory(&self) -> u64 {
        self.peak_memory.load(Ordering::Relaxed)
    }
}
