//! Finds the clients that keep a guest waiting for the body of their request, so that a service can
//! disconnect them while others need its instances. `coracle_http::buffers` does the same for clients
//! that do not read.
//!
//! A client has some time to spare. That runs down only while the guest waits, and each byte adds to
//! it, so sending a byte now and then is not enough.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use coracle_http::buffers::Disconnect;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time that a client starts with, which is as long as one may leave a response unread.
const SPARE_FIRST: Duration = Duration::from_secs(2);
/// The most time that it can save up, or a fast start would excuse any pause.
const SPARE_MAX: Duration = Duration::from_secs(10);
/// The slowest rate at which it does not run out of time. Even a poor mobile link is faster.
const BYTES_PER_SECOND_MIN: u32 = 1 << 10;

/// The requests with a body that a service has open.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<Vec<Weak<Upload>>>);

impl Uploads {
    pub(crate) fn begin(&self, client: Disconnect) -> Arc<Upload> {
        let upload = Arc::new(Upload {
            client,
            clock: Mutex::new(Clock {
                spare: SPARE_FIRST,
                waiting_since: None,
                guest: None,
            }),
        });
        let mut uploads = self.0.lock();
        // Prune finished uploads only when the vector would otherwise grow.
        if uploads.len() == uploads.capacity() {
            uploads.retain(|upload| upload.strong_count() > 0);
        }
        uploads.push(Arc::downgrade(&upload));
        upload
    }

    pub(crate) fn disconnect_stalled(&self) {
        let uploads = self.0.lock().clone();
        for upload in uploads.iter().filter_map(Weak::upgrade) {
            if upload.clock.lock().has_run_out() {
                upload.client.0.cancel();
            }
        }
    }
}

/// The body of one request.
pub(crate) struct Upload {
    client: Disconnect,
    clock: Mutex<Clock>,
}

struct Clock {
    spare: Duration,
    waiting_since: Option<Instant>,
    guest: Option<Waker>,
}

impl Clock {
    fn has_run_out(&self) -> bool {
        self.waiting_since
            .is_some_and(|since| since.elapsed() >= self.spare)
    }

    /// Returns whether the clock was running.
    fn stop(&mut self) -> bool {
        let Some(since) = self.waiting_since.take() else {
            return false;
        };
        self.spare = self.spare.saturating_sub(since.elapsed());
        true
    }
}

impl Upload {
    /// Polls the body. The clock runs until that wakes the guest, which may be too busy to read.
    pub(crate) fn poll<T>(
        self: &Arc<Self>,
        cx: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let mut clock = self.clock.lock();
        clock.waiting_since.get_or_insert_with(Instant::now);
        clock.guest = Some(cx.waker().clone());
        drop(clock);
        let waker = Waker::from(Arc::clone(self));
        let polled = poll(&mut Context::from_waker(&waker));
        if polled.is_ready() {
            self.stop_waiting();
        }
        polled
    }

    /// Returns the waker of the guest, if that was waiting.
    pub(crate) fn stop_waiting(&self) -> Option<Waker> {
        let mut clock = self.clock.lock();
        clock.stop();
        clock.guest.take()
    }

    /// Counts bytes of the request or of its response, since a stream may be busy in one direction.
    pub(crate) fn record(&self, length: usize) {
        let mut clock = self.clock.lock();
        if clock.stop() {
            clock.waiting_since = Some(Instant::now());
        }
        let earned = Duration::from_secs(length as u64) / BYTES_PER_SECOND_MIN;
        clock.spare = SPARE_MAX.min(clock.spare + earned);
    }
}

impl Wake for Upload {
    fn wake(self: Arc<Self>) {
        if let Some(guest) = self.stop_waiting() {
            guest.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a client that sends this many bytes once a second is disconnected.
    async fn is_disconnected(length: usize) -> bool {
        let uploads = Uploads::default();
        let client = Disconnect::default();
        let upload = uploads.begin(client.clone());
        for _ in 0..60 {
            let _ = upload.poll(&Context::from_waker(Waker::noop()), |_| Poll::<()>::Pending);
            tokio::time::advance(Duration::from_secs(1)).await;
            uploads.disconnect_stalled();
            Arc::clone(&upload).wake();
            // The guest is busy, which is not the client's fault.
            tokio::time::advance(SPARE_MAX).await;
            uploads.disconnect_stalled();
            upload.record(length);
        }
        client.0.is_cancelled()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_goes_on_but_a_byte_a_second_is_not_enough() {
        assert!(!is_disconnected(2_000).await);
        assert!(is_disconnected(1).await);
    }
}
