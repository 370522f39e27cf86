//! The clocks that a driver may have: the machine's, or tokio's paused one for virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use coracle_base::{Instant, Now, Timestamp};

/// Where `Now` comes from. Everything in the process that needs time asks the cluster's clock.
#[derive(Clone, Debug)]
pub struct Clock {
    origin: tokio::time::Instant,
    /// With virtual time: the wall time at the origin in nanoseconds, which a test may move.
    /// Otherwise the operating system is asked.
    wall_at_origin: Option<Arc<AtomicI64>>,
}

impl Clock {
    /// The machine's clocks.
    pub fn system() -> Self {
        Self {
            origin: tokio::time::Instant::now(),
            wall_at_origin: None,
        }
    }

    /// tokio's clock, paused or not, from a wall time that is the same in every run.
    pub fn virtual_from(wall: Timestamp) -> Self {
        Self {
            origin: tokio::time::Instant::now(),
            wall_at_origin: Some(Arc::new(wall.as_nanos().into())),
        }
    }

    /// Whether time is made up, so that nothing may be measured of the machine.
    pub fn is_virtual(&self) -> bool {
        self.wall_at_origin.is_some()
    }

    /// Both readings.
    pub fn now(&self) -> Now {
        let elapsed = self.origin.elapsed();
        let mono = Instant::ZERO + elapsed;
        let wall = self
            .wall_at_origin
            .as_ref()
            .map_or_else(system_wall, |wall| {
                Timestamp::from_nanos(wall.load(Ordering::Relaxed)) + elapsed
            });
        Now { mono, wall }
    }

    /// Sets the wall time of a virtual clock and of its clones. False for the machine's clock.
    pub fn set_wall(&self, wall: Timestamp) -> bool {
        let at_origin = (wall - self.origin.elapsed()).as_nanos();
        self.wall_at_origin
            .as_ref()
            .map(|stored| stored.store(at_origin, Ordering::Relaxed))
            .is_some()
    }

    /// Waits for the next wake-up of a state machine; for ever where it has none.
    pub async fn wake_at(&self, due: Option<Instant>) {
        match due {
            // The work was sliced, so other tasks get their turn first. A timer of the runtime
            // would wait a millisecond.
            Some(due) if due <= self.now().mono => tokio::task::yield_now().await,
            Some(due) => tokio::time::sleep_until(self.on_tokio(due)).await,
            None => std::future::pending().await,
        }
    }

    /// Runs a future until a monotonic reading; `None` when it has not ended by then.
    pub(crate) async fn timeout_at<T>(
        &self,
        instant: Instant,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::time::timeout_at(self.on_tokio(instant), future)
            .await
            .ok()
    }

    fn on_tokio(&self, instant: Instant) -> tokio::time::Instant {
        self.origin + Duration::from_nanos(instant.as_nanos())
    }
}

fn system_wall() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp::EPOCH + since
}
