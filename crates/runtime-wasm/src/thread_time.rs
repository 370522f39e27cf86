//! CPU time of a guest's turns on this thread, or of the thread that it has for itself. It tells time and decides nothing.

/// All CPU time of this thread, including the cost of sleeping and waking.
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
    use std::time::Instant;

    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Keeps the thread busy for `nanos`.
    fn work(nanos: u64) {
        let until = thread_cpu_nanos() + nanos;
        while thread_cpu_nanos() < until {}
    }

    #[test]
    fn a_turn_that_waited_for_the_core_is_told_without_the_wait() {
        let mut time = Whole::begin();
        work(3_000_000);
        std::thread::sleep(Duration::from_millis(30));
        let told = time.look();
        assert!((3_000_000..6_000_000).contains(&told), "{told}");
    }
}
