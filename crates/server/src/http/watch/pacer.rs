//! Makes the watches of a busy member send several events in one write.
//!
//! A write to a socket costs many times as much as encoding an event. A watch pauses only after a
//! write, so an event that follows a quiet interval is never delayed.

use std::time::Duration;

use coracle_base::Instant;
use parking_lot::Mutex;

/// The length of an interval, and so the longest pause.
const INTERVAL: Duration = Duration::from_millis(10);
/// How many writes of all watches in an interval need no pause. They take about a tenth of a CPU.
const UNPACED_WRITES_MAX: usize = 64;

/// Counts the writes of a member's watches.
#[derive(Debug, Default)]
pub struct WatchPacer(Mutex<Interval>);

#[derive(Debug, Default)]
struct Interval {
    end: Instant,
    writes: usize,
}

impl WatchPacer {
    /// Counts a write. If the watch must pause after it, returns the end of the pause.
    pub(super) fn count_write(&self, now: Instant) -> Option<Instant> {
        let mut interval = self.0.lock();
        if now >= interval.end {
            *interval = Interval {
                end: now + INTERVAL,
                writes: 0,
            };
        }
        interval.writes += 1;
        (interval.writes > UNPACED_WRITES_MAX).then_some(interval.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_pause_only_for_the_rest_of_a_busy_interval() {
        let pacer = WatchPacer::default();
        let start = Instant::ZERO;
        let end = start + INTERVAL;
        for _ in 0..UNPACED_WRITES_MAX {
            assert_eq!(pacer.count_write(start), None);
        }
        assert_eq!(pacer.count_write(start + INTERVAL / 2), Some(end));
        assert_eq!(pacer.count_write(end), None);
    }
}
