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
    look: impl FnMut() -> Result<T, E>,
) -> T {
    match poll(timeout, look) {
        Ok(found) => found,
        Err(instead) => panic!("timed out waiting until {what}: {instead:#?}"),
    }
}

/// Like `eventually`, but a failure also shows what `explain` returns. That suits a condition whose
/// last `Err` does not show the cause, such as a refused connection.
#[track_caller]
pub(crate) fn eventually_or_explain<T, E: Debug>(
    what: &str,
    look: impl FnMut() -> Result<T, E>,
    explain: impl FnOnce() -> String,
) -> T {
    match poll(TIMEOUT, look) {
        Ok(found) => found,
        Err(instead) => panic!(
            "timed out waiting until {what}: {instead:#?}\n{}",
            explain()
        ),
    }
}

/// Returns the first `Ok`, or the last `Err` if the time runs out.
fn poll<T, E>(timeout: Duration, mut look: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        let began = Instant::now();
        let result = look();
        if result.is_ok() || Instant::now() > deadline {
            return result;
        }
        std::thread::sleep(began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
    }
}
