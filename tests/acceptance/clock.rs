//! Measures what virtual time costs without looking at the machine's clock.
//!
//! A virtual hour passes quickly if few timers expire in it. Unlike the real time that it takes,
//! their number does not depend on what else the machine is doing.

use tokio::runtime::Handle;

/// Returns how often the paused clock advances while `future` runs.
pub(crate) async fn advances_during(future: impl Future<Output = ()>) -> u64 {
    // The paused clock advances once each time the runtime parks.
    let parks = || Handle::current().metrics().worker_park_count(0);
    let before = parks();
    future.await;
    parks() - before
}
