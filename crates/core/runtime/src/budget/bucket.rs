//! A token bucket that can go into debt. Work that overruns its quota pays the debt off by
//! waiting before its next slice.

use std::time::{Duration, Instant};

/// A token bucket that refills at a fixed rate.
#[derive(Debug)]
pub struct Bucket {
    per_second: u64,
    /// The maximum number of tokens that accumulate while nothing runs: one period's worth.
    capacity: i128,
    /// The number of tokens times [`SCALE`], which avoids rounding errors.
    level: i128,
    filled: Instant,
}

/// Nanoseconds in a second: the scale of `level` and `capacity`.
const SCALE: i128 = 1_000_000_000;

impl Bucket {
    /// Creates a full bucket.
    pub fn new(per_second: u64, period: Duration, now: Instant) -> Self {
        let capacity = i128::from(per_second) * period.as_nanos() as i128;
        Self {
            per_second,
            capacity,
            level: capacity,
            filled: now,
        }
    }

    /// Changes the rate. The level is kept, so that resizing a container does not cancel its debt.
    pub fn set_rate(&mut self, per_second: u64, period: Duration) {
        *self = Self {
            level: self.level,
            ..Self::new(per_second, period, self.filled)
        };
    }

    pub fn spend(&mut self, units: u64) {
        self.level -= i128::from(units) * SCALE;
    }

    /// Refills the bucket and, if it is still empty, returns how long it needs to become half full.
    ///
    /// The target is half rather than full so that a late timer does not overflow the bucket, which
    /// would lower the long-run rate.
    pub fn pause(&mut self, now: Instant) -> Option<Duration> {
        let elapsed = now.saturating_duration_since(self.filled).as_nanos() as i128;
        self.filled = now;
        self.level = (self.level + elapsed * i128::from(self.per_second)).min(self.capacity);
        if self.level > 0 {
            return None;
        }
        let missing = self.capacity / 2 - self.level;
        let nanos = (missing / i128::from(self.per_second)).max(1);
        Some(Duration::from_nanos(
            u64::try_from(nanos).unwrap_or(u64::MAX),
        ))
    }
}

#[cfg(test)]
#[expect(
    clippy::disallowed_methods,
    reason = "only the clock creates an `Instant`"
)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn half_a_core_runs_half_of_the_time_however_late_its_timers_fire() {
        let mut now = Instant::now();
        let start = now;
        let mut bucket = Bucket::new(500_000_000, 20 * MS, now);
        let mut ran = Duration::ZERO;
        while now < start + 1_000 * MS {
            if let Some(pause) = bucket.pause(now) {
                now += pause + 2 * MS;
            } else {
                bucket.spend(1_000_000);
                ran += MS;
                now += MS;
            }
        }
        let share = ran.as_secs_f64() / now.duration_since(start).as_secs_f64();
        assert!((0.485..0.515).contains(&share), "{share}");
    }

    #[test]
    fn idle_time_accumulates_at_most_one_period() {
        let now = Instant::now();
        let mut bucket = Bucket::new(1_000_000_000, 20 * MS, now);
        let later = now + 10_000 * MS;
        assert_eq!(bucket.pause(later), None);
        bucket.spend(20_000_000);
        assert_eq!(bucket.pause(later), Some(10 * MS));
    }
}
