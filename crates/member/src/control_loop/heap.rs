//! Returns free heap memory to the system after the control plane has shrunk.
//!
//! glibc's allocator keeps what a program frees, so an embedding host would otherwise stay at the
//! size of its busiest moment.

use std::sync::Once;
use std::time::Duration;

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

/// Lowers the allocator's trim threshold once the control plane is large. That has to happen
/// before it shrinks, because the allocator applies the threshold only when memory is freed.
pub(super) fn lower_trim_threshold_if_large(bytes: usize) {
    static LOWERED: Once = Once::new();
    if bytes >= LARGE_BYTES {
        LOWERED.call_once(|| set_trim_threshold(TRIM_THRESHOLD_BYTES));
    }
}

/// The largest size of the control plane since the heap was last trimmed.
#[derive(Debug, Default)]
pub(super) struct Peak {
    bytes: usize,
}

impl Peak {
    /// Records the current size, and returns whether it is far enough below the peak to trim.
    pub(super) fn has_fallen_to(&mut self, bytes: usize) -> bool {
        let freed = self.bytes.saturating_sub(bytes);
        let has_fallen = freed >= FREED_BYTES_MIN.max(self.bytes / 4);
        if has_fallen || bytes > self.bytes {
            self.bytes = bytes;
        }
        has_fallen
    }
}

pub(super) async fn trim_soon() {
    tokio::time::sleep(DELAY).await;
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
