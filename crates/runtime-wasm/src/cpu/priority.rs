//! The priority of spinning guests' threads. It is low, so the kernel prefers services and the rest
//! of the node.
//!
//! A thread has its priority from its start: lowering one takes no privilege, raising it again
//! would.

use std::ops::RangeInclusive;

pub(crate) use coracle_os::thread::lower_priority as for_spinning;

/// The niceness that guests that spin have, beside the process's own, where services leave them
/// enough (`shares.rs`).
const SPINNING: RangeInclusive<i32> = 5..=19;
/// How much more of the processor a thread has than one that is a step nicer (the kernel's
/// sched-nice-design.rst).
const STEP: f64 = 1.25;

/// The effective weight of a CPU request, in thousandths of a core. A small or absent request gets
/// the least weight of the range above.
pub(crate) fn weight(cpu_weight: u64) -> u64 {
    let least = 1_000.0 / STEP.powi(SPINNING.end() - SPINNING.start());
    cpu_weight.max(least.round() as u64)
}

/// The niceness of a guest that spins, by the thousandths of a core that its container asks for.
///
/// From the least that counts to a core, which is as much as one guest uses, the shares of two are
/// as their requests.
pub(crate) fn while_spinning(cpu_weight: u64) -> i32 {
    let steps = (1_000.0 / weight(cpu_weight) as f64).log(STEP);
    (SPINNING.start() + steps.round() as i32).clamp(*SPINNING.start(), *SPINNING.end())
}

#[cfg(test)]
mod tests {
    use super::{weight, while_spinning};

    #[test]
    fn a_guest_that_spins_is_the_nicer_the_less_it_asks_for() {
        assert_eq!(
            [0, 10, 100, 200, 1_000, 8_000].map(while_spinning),
            [19, 19, 15, 12, 5, 5]
        );
        assert_eq!([0, 100].map(weight), [44, 100]);
    }
}
