//! Limits that keep one client from starving the others.

use std::time::Duration;

/// The minimum for [`Limits::body_bytes`]. A client gets at most half of it, and a member sends
/// snapshots in bodies of 4 MiB.
const BODY_BYTES_MIN: usize = 16 << 20;

/// Limits on the clients of each member. In-process clients are exempt.
///
/// A client is one user, across all of its connections. All ServiceAccounts in a namespace count as
/// one client, because the namespace's admin can create any number of them. The `system:masters`
/// group and the members get a second set of these limits, so other clients cannot crowd them out.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// let mut limits = coracle::Limits::default();
/// limits.rate_per_client = 100;
/// Cluster::builder().nodes(0).limits(limits).start().await?.shutdown().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The maximum number of concurrent requests. Further requests wait. Watches, logs and tunnels
    /// count only until their response starts.
    pub requests: usize,
    /// The maximum number of concurrent requests per client. Keep it below `requests` to leave room
    /// for other clients.
    pub requests_per_client: usize,
    /// The maximum number of waiting requests per client. Further requests get 429 with
    /// `Retry-After`.
    pub waiting_per_client: usize,
    /// How long a request may wait for its turn before it gets 429.
    pub wait: Duration,
    /// The maximum number of requests per second per client, averaged over two seconds. Further
    /// requests get 429.
    pub rate_per_client: u32,
    /// The maximum number of open watches, logs and tunnels.
    pub streams: usize,
    /// The maximum number of streams per client. A client also cannot open a new stream while it
    /// holds as many as remain free.
    pub streams_per_client: usize,
    /// The maximum total size of all request bodies in flight, in bytes. It must be at least 16
    /// MiB. A client may hold only as many bytes as remain free, and gets 429 beyond that.
    pub body_bytes: usize,
    /// The maximum number of open connections. On Unix, it is also capped at a quarter of the
    /// process's file descriptor limit. Further connections serve only `system:masters`, members
    /// and health checks.
    pub connections: usize,
    /// The maximum number of connections from one address.
    pub connections_per_address: usize,
    /// How long a client may stop reading a response or sending a request before the server closes
    /// its connection.
    pub stall: Duration,
}

impl Default for Limits {
    /// Returns limits far above what kubectl and controllers use, but within the capacity of a
    /// small machine.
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

/// The reason why [`Limits`] are unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    #[error("a limit of zero would refuse every client")]
    Zero,
    #[error("`body_bytes` must be at least 16 MiB, so that the largest request fits")]
    BodyBytesTooSmall,
}

impl Limits {
    /// How many requests one manifest may have in flight. It leaves most slots to the client's
    /// other requests, and after a 429, the next second's rate lets all of them through.
    pub(crate) fn requests_per_manifest(&self) -> usize {
        const PARTS: usize = 4;
        (self.requests_per_client.min(self.rate_per_client as usize) / PARTS).max(1)
    }

    /// Checks that the limits are usable.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), LimitsError> {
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
            return Err(LimitsError::Zero);
        }
        if self.body_bytes < BODY_BYTES_MIN {
            return Err(LimitsError::BodyBytesTooSmall);
        }
        Ok(())
    }
}
