//! Measures a guest's CPU time, either per turn on a shared thread or for a whole dedicated thread.

use std::cell::Cell;
use std::time::{Duration, Instant};

use coracle_os::thread::{CPU_LAG_NANOS, cpu_nanos};

/// The maximum amount by which [`Turn`] overstates a turn that was preempted.
const ERROR_MAX: Duration = Duration::from_micros(100);

thread_local! {
    /// The last reading of this thread's CPU clock, and when it was taken.
    static READING: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
}

/// Measures the CPU time of one turn. Reading the thread's CPU clock is a system call that costs as
/// much as a short turn, so consecutive turns share a reading.
pub(crate) struct Turn {
    began: Instant,
    /// A reading of the thread's CPU clock from at most [`ERROR_MAX`] before the turn.
    before: u64,
}

impl Turn {
    pub(crate) fn begin(now: Instant) -> Self {
        let recent = READING
            .get()
            .filter(|(at, _)| now.duration_since(*at) < ERROR_MAX);
        Self {
            began: now,
            before: recent.map_or_else(|| read(now), |(_, nanos)| nanos),
        }
    }

    /// Returns the turn's CPU time, in nanoseconds.
    pub(crate) fn end(self, now: Instant) -> u64 {
        let lasted = now.duration_since(self.began);
        let nanos = lasted.as_nanos() as u64;
        // For a short turn, wall time is accurate enough and saves the system call.
        if lasted < ERROR_MAX {
            nanos
        } else {
            nanos.min(read(now).saturating_sub(self.before) + CPU_LAG_NANOS)
        }
    }
}

fn read(now: Instant) -> u64 {
    let nanos = cpu_nanos();
    READING.set(Some((now, nanos)));
    nanos
}

/// All CPU time of this thread, including the cost of sleeping and waking.
pub(crate) struct ThreadClock(u64);

impl ThreadClock {
    pub(crate) fn begin() -> Self {
        Self(cpu_nanos())
    }

    /// Returns the nanoseconds of CPU time since the last call.
    pub(crate) fn lap(&mut self) -> u64 {
        let now = cpu_nanos();
        now.saturating_sub(std::mem::replace(&mut self.0, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps the thread busy for `nanos`.
    fn work(nanos: u64) {
        let until = cpu_nanos() + nanos;
        while cpu_nanos() < until {}
    }

    #[test]
    fn a_turn_is_not_charged_for_waiting_for_a_core() {
        let mut whole = ThreadClock::begin();
        let turn = Turn::begin(Instant::now());
        work(3_000_000);
        std::thread::sleep(Duration::from_millis(30));
        for told in [turn.end(Instant::now()), whole.lap()] {
            assert!((3_000_000..6_000_000).contains(&told), "{told}");
        }
    }

    #[test]
    fn a_turn_does_not_pay_for_earlier_work_of_its_thread() {
        Turn::begin(Instant::now()).end(Instant::now());
        work(5_000_000);
        let turn = Turn::begin(Instant::now());
        std::thread::sleep(Duration::from_millis(10));
        let told = turn.end(Instant::now());
        assert!(told < 3_000_000, "{told}");
    }
}
