//! Limits the unacknowledged bytes on a connection to what it has recently delivered.
//!
//! If a round trip is shorter than [`PERIOD`], the window grows with each one, like TCP's slow
//! start. Once the link is saturated, queues build up until a round trip takes that long, and the
//! window stops growing. An idle connection falls back to the minimum, because a wireless link may
//! be much slower the next time.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::Instant;

/// The round-trip time of a saturated link. It is below the default election timeout.
const PERIOD: Duration = Duration::from_millis(400);
/// The smallest window, which is about TCP's initial one (RFC 6928).
const WINDOW_BYTES_MIN: usize = 16 << 10;
/// A window has several fragments, so that the link stays busy while one is acknowledged.
const FRAGMENTS_PER_WINDOW: usize = 4;
/// How many acknowledgments are requested per window once it is large. More would gain nothing, and
/// each costs both sides a wake-up.
const ACKNOWLEDGMENTS_PER_WINDOW: usize = 16;
/// The most bytes between two requests for an acknowledgment. The receiver pauses at each request
/// to send its own messages.
const UNREQUESTED_BYTES_MAX: usize = 1 << 20;
/// The range of the sizes into which messages are split.
pub(super) const FRAGMENT_BYTES_MIN: usize = WINDOW_BYTES_MIN / FRAGMENTS_PER_WINDOW;
pub(super) const FRAGMENT_BYTES_MAX: usize = 60 << 10;

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The bytes sent since the last request for an acknowledgment. They do not count against the
    /// window: no acknowledgment is due for them, so nothing would open it again.
    unrequested: usize,
    /// The bytes that each outstanding acknowledgment covers, and their sum.
    awaited: VecDeque<usize>,
    in_flight: usize,
    /// The acknowledgments of the last period, and the sum of their bytes.
    recent: VecDeque<Delivery>,
    delivered: usize,
}

#[derive(Debug)]
struct Delivery {
    at: Instant,
    bytes: usize,
}

impl Window {
    /// Forgets the acknowledgments that are older than a period.
    pub(super) fn advance(&mut self, now: Instant) {
        while let Some(old) = self.recent.pop_front_if(|it| it.at + PERIOD <= now) {
            self.delivered -= old.bytes;
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.in_flight < self.delivered.max(WINDOW_BYTES_MIN)
    }

    pub(super) fn fragment_bytes(&self) -> usize {
        (self.delivered / FRAGMENTS_PER_WINDOW).clamp(FRAGMENT_BYTES_MIN, FRAGMENT_BYTES_MAX)
    }

    /// Records a sent fragment, and returns whether it must be acknowledged. Short fragments share
    /// an acknowledgment, so that most small writes cost no additional packet.
    pub(super) fn send(&mut self, bytes: usize) -> bool {
        self.unrequested += bytes;
        let interval = self.delivered / ACKNOWLEDGMENTS_PER_WINDOW;
        if self.unrequested < interval.clamp(self.fragment_bytes(), UNREQUESTED_BYTES_MAX) {
            return false;
        }
        let covered = std::mem::take(&mut self.unrequested);
        self.in_flight += covered;
        self.awaited.push_back(covered);
        true
    }

    pub(super) fn acknowledge(&mut self, now: Instant) {
        if let Some(bytes) = self.awaited.pop_front() {
            self.in_flight -= bytes;
            self.delivered += bytes;
            self.recent.push_back(Delivery { at: now, bytes });
        }
    }
}
