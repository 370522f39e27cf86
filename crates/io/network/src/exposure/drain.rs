//! Ends the connections to the shared address before a stopping member gives it up.
//!
//! A TCP connection cannot move to another machine, and once the address is gone, its client would
//! hear nothing. But new clients wait until then. So a connection is kept only while a recent
//! request may need it.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use coracle_os::watch;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::Holding;
use crate::accept::Activity;

/// How long a request may take from its start, and how long any connection outlasts the start of
/// the drain.
pub const DRAIN_GRACE: Duration = Duration::from_millis(1500);
/// How long a new HTTP connection stays open for its first request.
const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(250);
/// How long an HTTP server has to end its watches and to tell its client.
const CLOSING_WAIT: Duration = Duration::from_millis(100);
/// In an unknown protocol, a response counts as complete after a pause of this length.
const RESPONSE_PAUSE: Duration = Duration::from_millis(20);

/// Tells one connection when to end. Its futures never complete for a client of another address.
#[derive(Debug)]
pub struct Drain {
    holding: watch::Receiver<Holding>,
    /// The address that the client has connected to.
    own: Option<IpAddr>,
    last_request: Mutex<Instant>,
}

impl Drain {
    pub(super) fn new(holding: watch::Receiver<Holding>, own: Option<IpAddr>) -> Self {
        Self {
            holding,
            own: own.as_ref().map(IpAddr::to_canonical),
            last_request: Mutex::new(Instant::now()),
        }
    }

    /// Notes the start of an HTTP request.
    pub fn note_request(&self) {
        *self.last_request.lock() = Instant::now();
    }

    /// Completes when an HTTP server should tell the client to use another connection. The server
    /// must begin to await this when it begins to read requests.
    pub async fn closing(&self) {
        let first_request = Instant::now() + FIRST_REQUEST_WAIT;
        self.begun().await;
        sleep_until(first_request).await;
    }

    /// Completes when the last request of an HTTP connection has had its time.
    pub async fn requests_expired(&self) {
        self.begun().await;
        let closed = Instant::now() + CLOSING_WAIT;
        wait_until(|| closed.max(*self.last_request.lock() + DRAIN_GRACE)).await;
    }

    /// Completes when a connection of an unknown protocol seems to be between two requests.
    pub(crate) async fn paused(&self, activity: &Activity) {
        let end = || {
            let answered = if activity.last_received() > activity.last_sent() {
                activity.last_received() + DRAIN_GRACE
            } else {
                activity.last_sent() + RESPONSE_PAUSE
            };
            // The first request may follow a handshake, which looks like a response.
            answered.max(activity.start() + DRAIN_GRACE)
        };
        self.begun().await;
        wait_until(end).await;
    }

    /// Completes when the connection must end, whatever it is doing.
    pub(super) async fn expired(&self) {
        self.begun().await;
        sleep(DRAIN_GRACE).await;
    }

    async fn begun(&self) {
        let address = drained_address(self.holding.clone()).await;
        if self.own != Some(address.into()) {
            pending::<()>().await;
        }
    }
}

/// Waits for a time that may still change, but no longer than the drain lasts.
async fn wait_until(end: impl Fn() -> Instant) {
    let latest = Instant::now() + DRAIN_GRACE;
    while Instant::now() < end().min(latest) {
        sleep(RESPONSE_PAUSE).await;
    }
}

/// Waits until this member begins to give up the shared address.
pub(super) async fn drained_address(mut holding: watch::Receiver<Holding>) -> Ipv4Addr {
    loop {
        if let Holding::Draining(address) = *holding.borrow_and_update() {
            return address;
        }
        if holding.changed().await.is_err() {
            return pending().await;
        }
    }
}
