//! The seeded choices that interleave guests differently in each run under virtual time.
//!
//! tokio's timers count whole milliseconds, so a fault or another guest can only come between two
//! steps of a guest where that guest stops for a millisecond or more. Most of what others can
//! observe happens soon after a guest wakes, so the first slice after a wait is usually short.

use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_base::Rng;
use parking_lot::Mutex;

use crate::cpu::virtual_core::SLICE_FUEL_MAX;

/// The instructions between two points at which a guest can be preempted. Each point costs a switch
/// of stacks. Containers differ, so that the points fall on other instructions in another run.
const FUEL_INTERVALS: RangeInclusive<u64> = 500..=4_000;
/// How often the limit on the first slice after a wait may be halved.
const HALVINGS_MAX: u64 = 7;
/// How often a runnable guest may let the other runnable tasks go first.
const YIELDS_MAX: u64 = 3;
/// One wake-up in this many is late by a millisecond. This also advances the clock for guests that
/// wake each other without ever sleeping.
const LATE_ONE_IN: u64 = 4;
/// One wake-up in this many is late by up to [`DELAY_MILLIS_MAX`].
const VERY_LATE_ONE_IN: u64 = 64;
const DELAY_MILLIS_MAX: u64 = 10;
/// The longest time that a sync takes to return once its data is durable.
const SYNC_MILLIS_MAX: u64 = 3;

/// When a runnable guest gets the CPU, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Schedule {
    pub(crate) delay: Duration,
    /// How often the guest then goes to the back of the queue of runnable tasks.
    pub(crate) yields: u64,
    /// The length of the slice, in fuel intervals. It is at least 1.
    pub(crate) intervals: u64,
}

impl Schedule {
    /// The schedule of every slice if guests are not shuffled.
    pub(crate) const REGULAR: Self = Self {
        delay: Duration::ZERO,
        yields: 0,
        intervals: 1,
    };
}

/// The choices for the guests of one container.
#[derive(Debug)]
pub(crate) struct Shuffle {
    pub(crate) fuel_interval: u64,
    rng: Mutex<Rng>,
}

impl Shuffle {
    pub(crate) fn new(mut rng: Rng) -> Self {
        Self {
            fuel_interval: draw(&mut rng, FUEL_INTERVALS),
            rng: Mutex::new(rng),
        }
    }

    /// Schedules a guest that has started or been woken.
    pub(crate) fn after_wait(&self) -> Schedule {
        let mut rng = self.rng.lock();
        let millis = if rng.below(VERY_LATE_ONE_IN) == 0 {
            draw(&mut rng, 1..=DELAY_MILLIS_MAX)
        } else {
            u64::from(rng.below(LATE_ONE_IN) == 0)
        };
        let fuel_max = SLICE_FUEL_MAX >> draw(&mut rng, 0..=HALVINGS_MAX);
        Schedule {
            delay: Duration::from_millis(millis),
            ..self.slice(&mut rng, fuel_max)
        }
    }

    /// Schedules a guest that has used up its slice. Delays and short slices would only slow down
    /// its computation.
    pub(crate) fn after_slice(&self) -> Schedule {
        self.slice(&mut self.rng.lock(), SLICE_FUEL_MAX)
    }

    fn slice(&self, rng: &mut Rng, fuel_max: u64) -> Schedule {
        let intervals_max = (fuel_max / self.fuel_interval).max(1);
        Schedule {
            delay: Duration::ZERO,
            yields: draw(rng, 0..=YIELDS_MAX),
            intervals: draw(rng, 1..=intervals_max),
        }
    }

    pub(crate) fn delay_after_sync(&self) -> Duration {
        Duration::from_millis(draw(&mut self.rng.lock(), 1..=SYNC_MILLIS_MAX))
    }
}

fn draw(rng: &mut Rng, range: RangeInclusive<u64>) -> u64 {
    range.start() + rng.below(range.end() - range.start() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedules(seed: u64) -> Vec<Schedule> {
        let shuffle = Shuffle::new(Rng::seeded(seed));
        (0..1_000).map(|_| shuffle.after_wait()).collect()
    }

    #[test]
    fn the_seed_decides_the_schedules() {
        assert_eq!(schedules(1), schedules(1));
        assert_ne!(schedules(1), schedules(2));
    }

    #[test]
    fn a_shuffled_slice_is_neither_empty_nor_longer_than_a_regular_one() {
        for seed in 0..1_000 {
            let shuffle = Shuffle::new(Rng::seeded(seed));
            for schedule in [shuffle.after_wait(), shuffle.after_slice()] {
                let fuel = schedule.intervals * shuffle.fuel_interval;
                assert!((1..=SLICE_FUEL_MAX).contains(&fuel), "{seed}: {fuel}");
            }
        }
    }
}
