//! Makes the watches of a busy member send several events in one write.
//!
//! A write to a socket costs many times as much as encoding an event, so all watches share a leaky
//! bucket. The more of them are busy, the longer each one pauses. A watch pauses only after a
//! write, so an event that follows a quiet period is never delayed.

use std::time::Duration;

use coracle_base::Instant;
use parking_lot::Mutex;

/// The average time between two writes of a busy member. They then take about a tenth of a CPU.
const SPACING: Duration = Duration::from_micros(200);
/// How many writes at once need no pause.
const UNPACED_WRITES_MAX: u32 = 64;
/// The longest pause, however many watches are busy.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Counts the writes of a member's watches.
#[derive(Debug, Default)]
pub struct WatchPacer {
    /// When the writes so far would end if they were evenly spaced.
    busy_until: Mutex<Instant>,
}

impl WatchPacer {
    /// Counts a write. If the watch must pause after it, returns the end of the pause.
    pub(super) fn count_write(&self, now: Instant) -> Option<Instant> {
        let mut busy_until = self.busy_until.lock();
        *busy_until = (now.max(*busy_until) + SPACING).min(now + PAUSE_MAX);
        (*busy_until > now + SPACING * UNPACED_WRITES_MAX).then_some(*busy_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_begin_after_a_burst_grow_to_a_limit_and_end_with_the_load() {
        let pacer = WatchPacer::default();
        let start = Instant::ZERO;
        for _ in 0..UNPACED_WRITES_MAX {
            assert_eq!(pacer.count_write(start), None);
        }
        let ends: Vec<_> = (0..1000)
            .map(|_| pacer.count_write(start).unwrap())
            .collect();
        assert_eq!(ends[1], ends[0] + SPACING);
        assert_eq!(ends[999], start + PAUSE_MAX);
        assert_eq!(pacer.count_write(start + PAUSE_MAX), None);
    }
}
