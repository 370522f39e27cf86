//! Balances the CPU between spinning guests and services.
//!
//! Spinning guests have a lower priority than services, which keeps responses fast. Services that
//! are never idle would starve them, so in that case their priority rises step by step until they
//! get half the services' share, weighted by requests. A service that waits for clients keeps its
//! priority, however many guests spin.
//!
//! This module schedules nothing. It only computes a thread's niceness.

use std::sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The change in niceness per adjustment. Three levels roughly double or halve a thread's CPU
/// share.
const STEP: i32 = 3;
/// The maximum boost. Even with it, a spinning thread never outranks the threads that handle
/// requests.
const EARLIER_MAX: i32 = 18;

/// The measurements since the last adjustment, and the current boost.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// The number of spinning threads. Without any, services need no measuring.
    spinning: AtomicUsize,
    answered: Seen,
    spun: Seen,
    /// The CPU time that the spinning guests would have had with a core each.
    wanted: AtomicU64,
    /// The amount subtracted from the niceness of spinning guests.
    earlier: AtomicI32,
}

/// The CPU time used by one class of guests.
#[derive(Debug, Default)]
struct Seen {
    nanos: AtomicU64,
    /// The sum of each measurement times its container's CPU request in millicores.
    asked: AtomicU64,
}

impl Seen {
    fn add(&self, nanos: u64, weight: u64) {
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
        self.asked
            .fetch_add(nanos.saturating_mul(weight), Ordering::Relaxed);
    }

    /// Returns the total CPU time and the average request, and resets both.
    fn take(&self) -> (f64, f64) {
        let [nanos, asked] =
            [&self.nanos, &self.asked].map(|seen| seen.swap(0, Ordering::Relaxed) as f64);
        (nanos, asked / nanos.max(1.0))
    }
}

/// A guard that counts a thread as spinning.
pub(crate) struct Spins<'a>(&'a Shares);

impl Drop for Spins<'_> {
    fn drop(&mut self) {
        self.0.spinning.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Shares {
    /// Records the CPU time of a service that requests `weight` millicores.
    pub(crate) fn answered(&self, nanos: u64, weight: u64) {
        if self.is_spinning() {
            self.answered.add(nanos, weight);
        }
    }

    /// Counts the current thread as spinning until the guard is dropped.
    pub(crate) fn spins(&self) -> Spins<'_> {
        self.spinning.fetch_add(1, Ordering::SeqCst);
        Spins(self)
    }

    /// Whether any thread spins, or pauses between two slices.
    pub(crate) fn is_spinning(&self) -> bool {
        self.spinning.load(Ordering::SeqCst) > 0
    }

    /// Records the CPU time that a spinning guest used over the wall time `took`. The guest
    /// requests `weight` millicores.
    pub(crate) fn spun(&self, nanos: u64, weight: u64, took: Duration) {
        self.spun.add(nanos, weight);
        self.wanted.fetch_add(
            u64::try_from(took.as_nanos()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }

    /// Adjusts the boost from the latest measurements, and resets them.
    pub(crate) fn look(&self) {
        let wanted = self.wanted.swap(0, Ordering::Relaxed) as f64;
        let (answered, services_ask) = self.answered.take();
        let (spun, ask) = self.spun.take();
        // The services' share, scaled to the spinning guests' requests.
        let as_much = answered * ask / services_ask.max(1.0);
        let earlier = self.earlier.load(Ordering::Relaxed);
        // Capping at `wanted` avoids boosting guests that could not use more CPU time anyway.
        let next = if spun < as_much.min(wanted) / 2.0 {
            (earlier + STEP).min(EARLIER_MAX)
        } else if spun > as_much {
            (earlier - STEP).max(0)
        } else {
            // This includes a period without measurements, because a slice may outlast it.
            earlier
        };
        self.earlier.store(next, Ordering::Relaxed);
    }

    /// Applies the current boost to a spinning guest's own niceness.
    pub(crate) fn niceness(&self, own: i32) -> i32 {
        (own - self.earlier.load(Ordering::Relaxed)).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: i32 = 19;

    /// Returns the niceness after `looks` adjustments. Each period has the given nanoseconds of
    /// service time, spinning time and wanted spinning time, with the given requests.
    fn after(
        shares: &Shares,
        looks: u32,
        [answered, spun, wanted]: [u64; 3],
        [services_ask, ask]: [u64; 2],
    ) -> i32 {
        let _spins = shares.spins();
        for _ in 0..looks {
            shares.answered(answered, services_ask);
            shares.spun(spun, ask, Duration::from_nanos(wanted));
            shares.look();
        }
        shares.niceness(OWN)
    }

    #[test]
    fn who_spins_comes_earlier_while_services_leave_it_little() {
        let shares = Shares::default();
        let alike = [100, 100];
        assert_eq!(after(&shares, 5, [300, 900, 1_000], alike), OWN);
        assert_eq!(
            after(&shares, 20, [1_000, 10, 1_000], alike),
            OWN - EARLIER_MAX
        );
        assert_eq!(
            after(&shares, 20, [1_000, 700, 1_000], alike),
            OWN - EARLIER_MAX
        );
        assert_eq!(after(&shares, 20, [300, 900, 1_000], alike), OWN);
    }

    #[test]
    fn what_is_little_follows_from_what_both_ask_for() {
        let shares = Shares::default();
        assert_eq!(after(&shares, 20, [1_000, 100, 1_000], [1_000, 100]), OWN);
        assert_eq!(
            after(&shares, 20, [1_000, 20, 1_000], [1_000, 100]),
            OWN - EARLIER_MAX
        );
        assert_eq!(
            after(&Shares::default(), 20, [100, 400, 1_000], [100, 1_000]),
            OWN - EARLIER_MAX
        );
    }

    #[test]
    fn who_has_all_that_it_wants_does_not_come_earlier_however_little_that_is() {
        assert_eq!(
            after(&Shares::default(), 20, [1_000, 10, 11], [100, 100]),
            OWN
        );
    }
}
