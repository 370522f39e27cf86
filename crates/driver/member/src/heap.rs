//! Returns free heap memory to the system after the control plane has shrunk, and while the
//! machine is short of memory.
//!
//! glibc's allocator keeps what a program frees, so an embedding host would otherwise stay at the
//! size of its busiest moment. The node would take that memory for used, and withhold it from pods.

use std::sync::Once;
use std::time::{Duration, Instant};

use coracle_os::machine;
use coracle_os::process::{set_trim_threshold, trim_heap};
use coracle_os::task::spawn_blocking;

/// Trimming walks the whole heap, so it is not worth it for fewer bytes than this.
const FREED_BYTES_MIN: usize = 4 << 20;
/// How long other tasks get to drop their older views first.
const DELAY: Duration = Duration::from_secs(1);
/// A smaller control plane leaves the allocator's settings alone, because they are also the host's.
const LARGE_BYTES: usize = 64 << 20;
/// The free memory that may then remain at the end of each arena.
const TRIM_THRESHOLD_BYTES: i32 = 512 << 10;
/// A machine with less available memory cannot spare 64 MiB at the end of each arena.
const SCARCE_BYTES: u64 = 1 << 30;
/// The shortest and the longest time between two checks of the available memory.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// In between, the pause is this many times as long as the last trim, which blocks allocations.
const PAUSE_FACTOR: u32 = 50;

/// Lowers the allocator's trim threshold once the control plane is large. That has to happen
/// before it shrinks, because the allocator applies the threshold only when memory is freed.
pub(crate) fn lower_trim_threshold_if_large(bytes: usize) {
    if bytes >= LARGE_BYTES {
        lower_trim_threshold();
    }
}

fn lower_trim_threshold() {
    static LOWERED: Once = Once::new();
    LOWERED.call_once(|| set_trim_threshold(TRIM_THRESHOLD_BYTES));
}

/// Trims the heap whenever the machine has little memory available. Never returns.
///
/// This polls, because whatever works for a pod may have freed memory: a statement, an upload or
/// the buffers of its clients.
pub(crate) async fn trim_while_scarce() {
    loop {
        let mut pause = PAUSE_MIN;
        if machine::memory().is_some_and(|memory| memory.available < SCARCE_BYTES) {
            lower_trim_threshold();
            let began = Instant::now();
            trim().await;
            pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        }
        tokio::time::sleep(pause).await;
    }
}

/// The largest size of the control plane since the heap was last trimmed.
#[derive(Debug, Default)]
pub(crate) struct Peak {
    bytes: usize,
}

impl Peak {
    /// Records the current size, and returns whether it is far enough below the peak to trim.
    pub(crate) fn has_fallen_to(&mut self, bytes: usize) -> bool {
        let freed = self.bytes.saturating_sub(bytes);
        let has_fallen = freed >= FREED_BYTES_MIN.max(self.bytes / 4);
        if has_fallen || bytes > self.bytes {
            self.bytes = bytes;
        }
        has_fallen
    }
}

pub(crate) async fn trim_soon() {
    tokio::time::sleep(DELAY).await;
    trim().await;
}

async fn trim() {
    // This fails only if the runtime is shutting down.
    let _ = spawn_blocking(trim_heap).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_is_trimmed_once_for_each_large_drop() {
        let mut peak = Peak::default();
        let mebibytes = [3, 0, 100, 80, 75, 75, 60, 56];
        let trims = mebibytes.map(|size| peak.has_fallen_to(size << 20));
        assert_eq!(
            trims,
            [false, false, false, false, true, false, false, true]
        );
    }
}
