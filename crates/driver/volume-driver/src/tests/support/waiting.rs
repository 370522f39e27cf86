//! Polls for a condition. Nothing signals a change of a copy's files, so there is no event to wait
//! for.

use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_mins(1);
const POLL: Duration = Duration::from_millis(5);

/// Returns what `look` finds, or `None` if it finds nothing in time.
pub(super) fn poll<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = look();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        std::thread::sleep(POLL);
    }
}
