//! Limits that keep one client from starving the others.

use std::time::Duration;

/// A client gets at most half of [`Limits::body_bytes`], and a member sends a snapshot in bodies of
/// 4 MiB.
const BODY_BYTES_MIN: usize = 16 << 20;

/// Bounds on the clients of each member. In-process clients are not counted.
///
/// A client is a user with all its connections. All ServiceAccounts of a namespace are one client,
/// because its admin can create any number of them. The group `system:masters` and the members have
/// a second set of these bounds, so no other client takes their room.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// let mut limits = coracle::Limits::default();
/// limits.rate_per_client = 100;
/// Cluster::builder().nodes(0).limits(limits).start().await?.shutdown().await;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// How many requests run at one time; further ones wait. Watches, logs and tunnels count only
    /// until their answer begins.
    pub requests: usize,
    /// How many requests of one client run at one time. Keep it below `requests`, so that other
    /// clients have room.
    pub requests_per_client: usize,
    /// How many more requests of one client wait. Beyond it the answer is 429 with `Retry-After`.
    pub waiting_per_client: usize,
    /// How long a request waits for its turn before the answer is 429.
    pub wait: Duration,
    /// How many requests one client may make in a second, on average over two. Beyond it the answer
    /// is 429.
    pub rate_per_client: u32,
    /// How many watches, logs and tunnels are open at one time.
    pub streams: usize,
    /// How many streams one client may have. A client also gets no new stream while it holds as
    /// many as remain free.
    pub streams_per_client: usize,
    /// How many bytes the bodies of all requests in flight have, at least 16 MiB. A client may have
    /// as many bytes as remain free. Beyond that the answer is 429.
    pub body_bytes: usize,
    /// How many connections are open at one time. With the feature `wasm`, a quarter of the
    /// process's descriptors is the most. Further ones serve only `system:masters`, members and
    /// health checks.
    pub connections: usize,
    /// How many connections may come from one address.
    pub connections_per_address: usize,
    /// How long a client may stop reading a response or sending a request before the server closes
    /// its connection.
    pub stall: Duration,
}

impl Default for Limits {
    /// Far more than kubectl and controllers use, and within the capacity of a small machine.
    fn default() -> Self {
        Self {
            requests: 256,
            requests_per_client: 192,
            waiting_per_client: 2_048,
            wait: Duration::from_secs(15),
            rate_per_client: 20_000,
            streams: 20_000,
            streams_per_client: 10_000,
            body_bytes: 128 << 20,
            connections: 4_096,
            connections_per_address: 3_072,
            stall: Duration::from_mins(1),
        }
    }
}

impl Limits {
    /// Checks that the limits are usable.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), String> {
        let counts = [
            self.requests,
            self.requests_per_client,
            self.streams,
            self.streams_per_client,
            self.connections,
            self.connections_per_address,
            self.rate_per_client as usize,
        ];
        if counts.contains(&0) || self.stall.is_zero() {
            return Err("a limit of zero would refuse every client".into());
        }
        if self.body_bytes < BODY_BYTES_MIN {
            return Err(
                "`body_bytes` must be at least 16 MiB, so that the largest request fits".into(),
            );
        }
        Ok(())
    }
}
