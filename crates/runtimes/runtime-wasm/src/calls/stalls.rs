//! Decides whether a reused instance with a large memory may run on its caller's task.
//!
//! One instruction can write the whole memory, and no tick interrupts it. Interpreters have large
//! memories but rarely do that, so a library may stay until it has stalled a caller. It then keeps
//! away for long enough that such stalls take only a small share of the callers' time.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cpu::slices::ON_CALLER_BYTES_MAX;

/// The most memory of a reused instance on its caller's task. This limits the length of one stall.
const REUSED_ON_CALLER_BYTES_MAX: u64 = 64 << 20;
/// A slice with this much CPU time is a stall. An ordinary one ends within two ticks.
const STALL_MIN: Duration = Duration::from_millis(4);
/// Large instances keep away for this many times the length of a stall.
const ABSENCE_PER_STALL: u32 = 100;

/// The stalls that one container has caused.
#[derive(Default)]
pub(super) struct Stalls {
    absent_until: Mutex<Option<Instant>>,
}

impl Stalls {
    /// Returns whether a reused instance with this much memory may run on its caller's task.
    pub(super) fn allow(&self, memory_bytes: u64) -> bool {
        if memory_bytes <= ON_CALLER_BYTES_MAX {
            return true;
        }
        let mut absent_until = self.absent_until.lock();
        absent_until.take_if(|until| *until <= Instant::now());
        absent_until.is_none() && memory_bytes <= REUSED_ON_CALLER_BYTES_MAX
    }

    /// Notes the CPU time of a slice on a caller's task.
    pub(super) fn record(&self, slice: Duration) {
        if slice >= STALL_MIN {
            let mut absent_until = self.absent_until.lock();
            let until = Instant::now() + slice * ABSENCE_PER_STALL;
            *absent_until = absent_until.max(Some(until));
        }
    }
}
