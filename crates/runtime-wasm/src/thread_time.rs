//! CPU time of a guest's turns on this thread, or of the thread that it has for itself. It tells time and decides nothing.
//!
//! The clock of a thread's CPU time takes a call of the kernel, and a guest that answers requests has turns of microseconds. So the
//! machine's clock measures short turns. That is exact unless the thread was preempted, and then the turn was not short.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Turns up to this long are short. It is also how old the last look at the thread's clock may be when a turn begins.
const SHORT: Duration = Duration::from_millis(1);

thread_local! {
    static LOOK: Cell<Option<Look>> = const { Cell::new(None) };
}

/// The last look at the thread's clock.
#[derive(Clone, Copy)]
struct Look {
    at: Instant,
    cpu_nanos: u64,
    /// The time reported for turns since then.
    told: u64,
}

impl Look {
    fn now(at: Instant) -> Self {
        Self { at, cpu_nanos: thread_cpu_nanos(), told: 0 }
    }
}

/// A guest's turn on this thread.
pub(crate) struct Turn(Instant);

impl Turn {
    pub(crate) fn begin() -> Self {
        let now = Instant::now();
        if LOOK.get().is_none_or(|look| now.duration_since(look.at) > SHORT) {
            LOOK.set(Some(Look::now(now)));
        }
        Self(now)
    }

    pub(crate) fn began(&self) -> Instant {
        self.0
    }

    /// The turn's CPU time in nanoseconds. It may include the thread's other work in the preceding millisecond.
    pub(crate) fn end(self) -> u64 {
        let now = Instant::now();
        let took = now.duration_since(self.0);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let Some(look) = LOOK.get() else { return nanos };
        if took <= SHORT {
            LOOK.set(Some(Look { told: look.told + nanos, ..look }));
            return nanos;
        }
        let new = Look::now(now);
        LOOK.set(Some(new));
        nanos.min(new.cpu_nanos.saturating_sub(look.cpu_nanos).saturating_sub(look.told))
    }
}

/// The CPU time of a thread that one guest has for itself: including the cost of sleeping and waking.
pub(crate) struct Whole(u64);

impl Whole {
    pub(crate) fn begin() -> Self {
        Self(thread_cpu_nanos())
    }

    /// The nanoseconds since the last look.
    pub(crate) fn look(&mut self) -> u64 {
        let now = thread_cpu_nanos();
        now.saturating_sub(std::mem::replace(&mut self.0, now))
    }
}

/// CPU time of this thread, in nanoseconds.
#[cfg(unix)]
fn thread_cpu_nanos() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[expect(unsafe_code, reason = "the standard library has no clock of a thread's CPU time")]
    // SAFETY: `time` is a valid place for the answer, and the clock exists on every Unix that wasmtime runs on.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    if result == 0 { time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64 } else { 0 }
}

/// Where a thread's CPU time cannot be asked for, the time it was scheduled for stands in.
#[cfg(not(unix))]
fn thread_cpu_nanos() -> u64 {
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps the thread busy for `nanos`.
    fn work(nanos: u64) {
        let until = thread_cpu_nanos() + nanos;
        while thread_cpu_nanos() < until {}
    }

    #[test]
    fn a_turn_that_waited_for_the_core_is_told_without_the_wait() {
        let turn = Turn::begin();
        work(3_000_000);
        std::thread::sleep(Duration::from_millis(30));
        let told = turn.end();
        assert!((3_000_000..6_000_000).contains(&told), "{told}");
    }

    #[test]
    fn short_turns_are_told_and_are_not_told_again_with_a_long_one() {
        let began = thread_cpu_nanos();
        let mut told = 0;
        for nanos in [200_000, 200_000, 5_000_000, 200_000] {
            let turn = Turn::begin();
            work(nanos);
            told += turn.end();
        }
        let took = thread_cpu_nanos() - began;
        assert!(told >= 5_000_000, "{told}");
        // Where the machine is busy a short turn may have been interrupted for less than it may take.
        assert!(told <= took + 3_000_000, "{told} of {took}");
    }
}
