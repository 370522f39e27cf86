//! Balances the CPU between spinning guests and services.
//!
//! Spinning guests have a lower priority than services, which keeps responses fast. Services that
//! are never idle would starve them, so in that case their priority rises step by step until they
//! get half the services' share, weighted by requests. A service that waits for clients keeps its
//! priority, however many guests spin.
//!
//! The machine's other programs can starve them too. The guests are then favored (`priority.rs`).
//!
//! This module schedules nothing. It only computes a thread's niceness.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The change in niceness per adjustment. Three levels roughly double or halve a thread's CPU
/// share.
const STEP: i32 = 3;
/// The maximum boost. Even with it, a spinning thread never outranks the threads that handle
/// requests.
const BOOST_MAX: i32 = 18;

/// The guests are starved once they together get less than this part of one CPU, or of their demand
/// if that is less.
const STARVED_BELOW: f64 = 0.125;
/// They stay so until they get more than a favored guest does beside a busy thread.
const RECOVERED_ABOVE: f64 = 0.75;

/// The measurements since the last adjustment, and the current boost.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// The number of spinning threads. Without any, services need no measuring.
    spinning: AtomicUsize,
    service_usage: CpuUsage,
    spun: CpuUsage,
    /// The CPU time that the spinning guests would have had with a core each.
    demand: AtomicU64,
    /// The amount subtracted from the niceness of spinning guests.
    boost: AtomicI32,
    is_starved: AtomicBool,
}

/// The CPU time used by one class of guests.
#[derive(Debug, Default)]
struct CpuUsage {
    nanos: AtomicU64,
    /// The sum of each measurement times its container's CPU request in millicores.
    weighted_nanos: AtomicU64,
}

impl CpuUsage {
    fn add(&self, nanos: u64, weight: u64) {
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
        self.weighted_nanos
            .fetch_add(nanos.saturating_mul(weight), Ordering::Relaxed);
    }

    /// Returns the total CPU time and the average request, and resets both.
    fn take(&self) -> (f64, f64) {
        let [nanos, weighted_nanos] =
            [&self.nanos, &self.weighted_nanos].map(|seen| seen.swap(0, Ordering::Relaxed) as f64);
        (nanos, weighted_nanos / nanos.max(1.0))
    }
}

/// A guard that counts a thread as spinning.
pub(crate) struct SpinGuard<'a>(&'a Shares);

impl Drop for SpinGuard<'_> {
    fn drop(&mut self) {
        self.0.spinning.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Shares {
    /// Records the CPU time of a service that requests `weight` millicores.
    pub(crate) fn record_service(&self, nanos: u64, weight: u64) {
        if self.is_spinning() {
            self.service_usage.add(nanos, weight);
        }
    }

    /// Counts the current thread as spinning until the guard is dropped.
    pub(crate) fn spins(&self) -> SpinGuard<'_> {
        self.spinning.fetch_add(1, Ordering::SeqCst);
        SpinGuard(self)
    }

    /// Whether any thread spins, or pauses between two slices.
    pub(crate) fn is_spinning(&self) -> bool {
        self.spinning() > 0
    }

    /// Returns the number of such threads.
    pub(crate) fn spinning(&self) -> usize {
        self.spinning.load(Ordering::SeqCst)
    }

    /// Whether something other than guests takes the CPU from the spinning ones.
    pub(crate) fn is_starved(&self) -> bool {
        self.is_starved.load(Ordering::Relaxed)
    }

    /// Records the CPU time that a spinning guest used over the wall time `took`. The guest
    /// requests `weight` millicores.
    pub(crate) fn spun(&self, nanos: u64, weight: u64, took: Duration) {
        self.spun.add(nanos, weight);
        self.demand.fetch_add(
            u64::try_from(took.as_nanos()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }

    /// Adjusts the boost from the measurements of the last `period`, and resets them.
    pub(crate) fn adjust(&self, period: Duration) {
        let demand = self.demand.swap(0, Ordering::Relaxed) as f64;
        let (service_usage, service_request) = self.service_usage.take();
        let (spun, request) = self.spun.take();
        if demand > 0.0 {
            let enough = if self.is_starved() {
                RECOVERED_ABOVE
            } else {
                STARVED_BELOW
            };
            let wanted = demand.min(period.as_nanos() as f64);
            self.is_starved
                .store(spun + service_usage < enough * wanted, Ordering::Relaxed);
        }
        // The services' share, scaled to the spinning guests' requests.
        let service_share = service_usage * request / service_request.max(1.0);
        let boost = self.boost.load(Ordering::Relaxed);
        // Capping at `demand` avoids boosting guests that could not use more CPU time anyway.
        let next = if spun < service_share.min(demand) / 2.0 {
            (boost + STEP).min(BOOST_MAX)
        } else if spun > service_share {
            (boost - STEP).max(0)
        } else {
            // This includes a period without measurements, because a slice may outlast it.
            boost
        };
        self.boost.store(next, Ordering::Relaxed);
    }

    /// Applies the current boost to a spinning guest's own niceness.
    pub(crate) fn niceness(&self, own: i32) -> i32 {
        (own - self.boost.load(Ordering::Relaxed)).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: i32 = 19;

    /// Returns the niceness after `periods` adjustments. Each period has the given nanoseconds of
    /// service time, spinning time and wanted spinning time, with the given requests.
    fn after(
        shares: &Shares,
        periods: u32,
        [service_usage, spun, demand]: [u64; 3],
        [service_request, request]: [u64; 2],
    ) -> i32 {
        let _spins = shares.spins();
        for _ in 0..periods {
            shares.record_service(service_usage, service_request);
            shares.spun(spun, request, Duration::from_nanos(demand));
            shares.adjust(Duration::from_micros(1));
        }
        shares.niceness(OWN)
    }

    #[test]
    fn spinning_guests_are_boosted_while_services_starve_them() {
        let shares = Shares::default();
        let alike = [100, 100];
        assert_eq!(after(&shares, 5, [300, 900, 1_000], alike), OWN);
        assert_eq!(
            after(&shares, 20, [1_000, 10, 1_000], alike),
            OWN - BOOST_MAX
        );
        assert_eq!(
            after(&shares, 20, [1_000, 700, 1_000], alike),
            OWN - BOOST_MAX
        );
        assert_eq!(after(&shares, 20, [300, 900, 1_000], alike), OWN);
    }

    #[test]
    fn guests_are_starved_while_other_programs_take_the_cpu() {
        let shares = Shares::default();
        let is_starved_after = |measurements| {
            after(&shares, 1, measurements, [100, 100]);
            shares.is_starved()
        };
        assert!(!is_starved_after([0, 2_000, 100_000]));
        assert!(!is_starved_after([1_000, 15, 1_000]));
        assert!(is_starved_after([0, 15, 1_000]));
        assert!(is_starved_after([0, 450, 1_000]));
        assert!(!is_starved_after([0, 990, 1_000]));
    }

    #[test]
    fn the_fair_share_is_weighted_by_cpu_requests() {
        let shares = Shares::default();
        assert_eq!(after(&shares, 20, [1_000, 100, 1_000], [1_000, 100]), OWN);
        assert_eq!(
            after(&shares, 20, [1_000, 20, 1_000], [1_000, 100]),
            OWN - BOOST_MAX
        );
        assert_eq!(
            after(&Shares::default(), 20, [100, 400, 1_000], [100, 1_000]),
            OWN - BOOST_MAX
        );
    }

    #[test]
    fn a_guest_that_gets_all_the_cpu_it_can_use_is_not_boosted() {
        assert_eq!(
            after(&Shares::default(), 20, [1_000, 10, 11], [100, 100]),
            OWN
        );
    }
}
