//! The deadline of a request, and whether its client is still there.
//!
//! A stream may last for days, so the deadline moves whenever the request makes progress: the guest
//! reads a part of the request's body, or the client gets a part of the response.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

/// How long a guest may run to clean up after a client has left in the middle of its response.
pub(crate) const CLEANUP_MAX: Duration = Duration::from_secs(10);
/// The instance's side waits this much longer, so that the client's side reports a stall first.
const REPORT_LEAD: Duration = Duration::from_secs(1);

/// A handler has exceeded its deadline.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the handler made no progress for {0:?}")]
pub(crate) struct Stalled(pub(crate) Duration);

/// The node has terminated an instance that was running without a client.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "coracle: the node terminates an instance that is still running {0:?} after it last served a client"
)]
pub(crate) struct Lingering(pub(crate) Duration);

/// What a request's client and its instance share.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) limit: Duration,
    last: Mutex<Instant>,
    has_response: AtomicBool,
    left: Notify,
}

impl Progress {
    pub(crate) fn new(limit: Duration) -> Self {
        Self {
            limit,
            last: Mutex::new(Instant::now()),
            has_response: AtomicBool::new(false),
            left: Notify::new(),
        }
    }

    pub(crate) fn advance(&self) {
        *self.last.lock() = Instant::now();
    }

    pub(crate) fn deadline(&self) -> Instant {
        *self.last.lock() + self.limit
    }

    /// Records that the client has the head of its response.
    pub(crate) fn begin_response(&self) {
        self.has_response.store(true, Ordering::Release);
        self.advance();
    }

    /// Records that the client has gone without the whole response.
    pub(crate) fn leave(&self) {
        self.left.notify_one();
    }

    /// Completes when an instance that has only this request must be terminated. Returns a line for
    /// the log if the guest has responded, because it may then be doing other work.
    pub(crate) async fn abandoned(&self) -> Option<Lingering> {
        let stalled = async {
            while Instant::now() < self.deadline() + REPORT_LEAD {
                sleep_until(self.deadline() + REPORT_LEAD).await;
            }
        };
        tokio::select! {
            biased;
            () = self.left.notified() => {}
            () = stalled => return Some(Lingering(self.limit)),
        }
        if !self.has_response.load(Ordering::Acquire) {
            return None;
        }
        let patience = CLEANUP_MAX.min(self.limit);
        sleep(patience).await;
        Some(Lingering(patience))
    }
}
