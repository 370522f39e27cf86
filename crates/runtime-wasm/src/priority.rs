//! How the kernel schedules the guests' threads. Services come first, then other waiting guests, then the rest of the node, and spinning guests
//! last. So the kernel runs a service as soon as a request arrives.
//!
//! A thread has its priority from its start: lowering one takes no privilege, raising it again would.

use std::ops::RangeInclusive;
use std::time::Duration;

#[cfg(target_os = "linux")]
pub(crate) use self::linux::{for_answering, for_spinning};

/// The time slice of a thread that runs services. Linux keeps it for a thread from 6.12 on (see EEVDF). A waking thread preempts one with a
/// longer slice. An answer takes up to 200 us: with a shorter slice than that it would be interrupted itself.
pub(crate) const SERVICES: Duration = Duration::from_micros(300);
/// The time slice of a thread that runs other guests, which mostly wait. The usual one is longer still.
pub(crate) const OTHERS: Duration = Duration::from_micros(600);

/// Elsewhere niceness belongs to the whole process: guests run at its own.
#[cfg(not(target_os = "linux"))]
pub(crate) fn for_answering(_slice: Duration) {}
#[cfg(not(target_os = "linux"))]
pub(crate) fn for_spinning(_niceness: i32) {}

/// The niceness that guests that spin have, beside the process's own, where services leave them enough (`shares.rs`).
const SPINNING: RangeInclusive<i32> = 5..=19;
/// How much more of the processor a thread has than one that is a step nicer (the kernel's sched-nice-design.rst).
const STEP: f64 = 1.25;

/// The effective weight of a CPU request, in thousandths of a core. A small or absent request gets the least weight of the range above.
pub(crate) fn weight(cpu_weight: u64) -> u64 {
    let least = 1_000.0 / STEP.powi(SPINNING.end() - SPINNING.start());
    cpu_weight.max(least.round() as u64)
}

/// The niceness of a guest that spins, by the thousandths of a core that its container asks for.
///
/// From the least that counts to a core, which is as much as one guest uses, the shares of two are as their requests.
pub(crate) fn while_spinning(cpu_weight: u64) -> i32 {
    let steps = (1_000.0 / weight(cpu_weight) as f64).log(STEP);
    (SPINNING.start() + steps.round() as i32).clamp(*SPINNING.start(), *SPINNING.end())
}

#[cfg(target_os = "linux")]
mod linux {
    use std::time::Duration;

    use libc::sched_attr;

    use super::SPINNING;

    /// Zero selects the kernel's default slice.
    const USUAL: Duration = Duration::ZERO;

    /// Gives this thread, which begins, a niceness beside the one that it was started with, and a time slice.
    fn change(niceness: i32, slice: Duration) {
        let mut attributes = sched_attr {
            size: size_of::<sched_attr>() as u32,
            sched_policy: 0,
            sched_flags: 0,
            sched_nice: 0,
            sched_priority: 0,
            sched_runtime: 0,
            sched_deadline: 0,
            sched_period: 0,
        };
        #[expect(unsafe_code, reason = "the standard library cannot say how a thread is scheduled")]
        // SAFETY: `attributes` is as long as it says, a valid place for an answer and then only read; 0 means the calling thread.
        unsafe {
            if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, attributes.size, 0) == 0 {
                attributes.sched_nice = (attributes.sched_nice + niceness).min(*SPINNING.end());
                attributes.sched_runtime = slice.as_nanos() as u64;
                // Where the kernel refuses, the thread has its process's own priority.
                libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
            }
        }
    }

    /// For a thread that begins, and will run guests that answer.
    pub(crate) fn for_answering(slice: Duration) {
        change(0, slice);
    }

    /// For a thread that begins, and will run guests that spin.
    pub(crate) fn for_spinning(niceness: i32) {
        change(niceness, USUAL);
    }
}

#[cfg(test)]
mod tests {
    use super::{weight, while_spinning};

    #[test]
    fn a_guest_that_spins_is_the_nicer_the_less_it_asks_for() {
        assert_eq!([0, 10, 100, 200, 1_000, 8_000].map(while_spinning), [19, 19, 15, 12, 5, 5]);
        assert_eq!([0, 100].map(weight), [44, 100]);
    }
}
