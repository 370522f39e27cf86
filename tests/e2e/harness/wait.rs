//! Polls a condition until it holds, for at most a minute.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Far longer than anything takes on a slow machine, so that only a condition that never holds
/// fails.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The limits of the pause between polls. Within them, it lasts as long as the last poll, which may
/// have started a process.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Waits for `look` to return `Ok`. A failure shows its last `Err`.
#[track_caller]
pub(crate) fn eventually<T, E: Debug>(what: &str, look: impl FnMut() -> Result<T, E>) -> T {
    eventually_within(TIMEOUT, what, look)
}

/// Like `eventually`, but with a custom timeout for slow operations.
#[track_caller]
pub(crate) fn eventually_within<T, E: Debug>(
    timeout: Duration,
    what: &str,
    mut look: impl FnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        let began = Instant::now();
        match look() {
            Ok(found) => return found,
            Err(instead) if Instant::now() > deadline => {
                panic!("timed out waiting until {what}: {instead:#?}")
            }
            Err(_) => std::thread::sleep(began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX)),
        }
    }
}
