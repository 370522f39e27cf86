//! The priority of the threads that run spinning guests. It is low, so the kernel prefers services
//! and the rest of the node.
//!
//! A thread keeps the priority that it starts with, because raising a lowered priority again would
//! require privileges.

use std::ops::RangeInclusive;
use std::time::Duration;

pub(crate) use coracle_os::thread::lower_priority as for_spinning;

/// The niceness range of spinning guests, relative to the process. It applies as long as services
/// leave them enough CPU time (see `shares.rs`).
const SPINNING: RangeInclusive<i32> = 5..=19;
/// The ratio between the CPU shares of two threads that are one niceness level apart (see the
/// kernel's sched-nice-design.rst).
const STEP: f64 = 1.25;

/// The CPU time for which a call keeps the priority of the process.
const CALL_AT_FULL_PRIORITY: Duration = Duration::from_millis(100);

/// Returns the niceness of a spinning guest that handles a call, and has used `cpu_time` for it.
///
/// The host is waiting for the result, so other programs on the machine must not take precedence.
/// A call that takes long may be stuck in a loop, so it gives way to the host and to shorter calls,
/// but only as far as the most favored spinning guest does.
pub(crate) fn during_call(cpu_time: Duration) -> i32 {
    if cpu_time < CALL_AT_FULL_PRIORITY {
        0
    } else {
        *SPINNING.start()
    }
}

/// The CPU time for which a request is [favored].
pub(crate) const FAVORED_REQUEST_MAX: Duration = Duration::from_secs(1);

/// Returns the highest niceness of a guest that must not give way to the machine's other programs,
/// while `others` guests spin too.
///
/// Three levels halve a thread's share. However many guests spin, they therefore weigh less than
/// two ordinary threads for each CPU, which leaves enough time for consensus.
pub(crate) fn favored(others: usize, cpus: usize) -> i32 {
    1 + 3 * (others / cpus.max(1) + 1).ilog2() as i32
}

/// Returns the effective weight of a CPU request, in millicores. A small or absent request gets the
/// lowest weight that [`SPINNING`] can express.
pub(crate) fn weight(cpu_weight: u64) -> u64 {
    let least = 1_000.0 / STEP.powi(SPINNING.end() - SPINNING.start());
    cpu_weight.max(least.round() as u64)
}

/// Returns the niceness of a spinning guest whose container requests `cpu_weight` millicores.
///
/// CPU shares are proportional to requests between the minimum weight and one core, which is the
/// most that one guest can use.
pub(crate) fn while_spinning(cpu_weight: u64) -> i32 {
    let steps = (1_000.0 / weight(cpu_weight) as f64).log(STEP);
    (SPINNING.start() + steps.round() as i32).clamp(*SPINNING.start(), *SPINNING.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn favored_guests_weigh_less_than_two_ordinary_threads_for_each_cpu() {
        for count in 1..=128 {
            let together = count as f64 / STEP.powi(favored(count - 1, 2));
            assert!(together < 4.0, "{count}: {together}");
        }
    }

    #[test]
    fn a_smaller_cpu_request_gives_a_spinning_guest_a_higher_niceness() {
        assert_eq!(
            [0, 10, 100, 200, 1_000, 8_000].map(while_spinning),
            [19, 19, 15, 12, 5, 5]
        );
        assert_eq!([0, 100].map(weight), [44, 100]);
    }
}
