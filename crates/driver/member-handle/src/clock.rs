//! The clocks that a driver can use: the machine's, or tokio's paused clock for virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use coracle_base::{Instant, Now, Timestamp};

/// The source of `Now`. Everything in the process that needs the time asks the cluster's clock.
#[derive(Clone, Debug)]
pub struct Clock {
    origin: tokio::time::Instant,
    /// Under virtual time, the wall time at `origin` in nanoseconds, which a test may change.
    /// `None` means that the operating system's clock is used.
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

    /// Uses tokio's clock, paused or not, starting from a wall time that is the same in every run.
    pub fn virtual_from(wall: Timestamp) -> Self {
        Self {
            origin: tokio::time::Instant::now(),
            wall_at_origin: Some(Arc::new(wall.as_nanos().into())),
        }
    }

    /// Returns whether time is virtual, in which case nothing may depend on measurements of the
    /// machine.
    pub fn is_virtual(&self) -> bool {
        self.wall_at_origin.is_some()
    }

    /// Returns the current monotonic and wall time.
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

    /// Sets the wall time of a virtual clock and its clones. Returns `false` for the machine's
    /// clock.
    pub fn set_wall(&self, wall: Timestamp) -> bool {
        let at_origin = (wall - self.origin.elapsed()).as_nanos();
        self.wall_at_origin
            .as_ref()
            .map(|stored| stored.store(at_origin, Ordering::Relaxed))
            .is_some()
    }

    /// Waits for a state machine's next wakeup, or forever if it has none.
    pub async fn wake_at(&self, due: Option<Instant>) {
        match due {
            // The state machine has more work right away, so just let other tasks run first. A
            // tokio timer would wait a whole millisecond.
            Some(due) if due <= self.now().mono => tokio::task::yield_now().await,
            Some(due) => tokio::time::sleep_until(self.on_tokio(due)).await,
            None => std::future::pending().await,
        }
    }

    /// Runs a future until a monotonic deadline. Returns `None` if it has not completed by then.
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
