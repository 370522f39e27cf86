//! The counts of the HTTP requests that a container or a Service has handled.

use http::StatusCode;
use serde::{Deserialize, Serialize};

/// Request counts since some start. Its size is fixed, whatever the requests' paths and methods.
///
/// A request's latency is the time until the head of its response, or until its client leaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpUsage {
    /// The number of requests for each of [`Self::OUTCOMES`].
    pub outcomes: [u64; HttpUsage::OUTCOMES.len()],
    /// The number of requests in each bucket of [`Self::BOUNDS_MICROS`], followed by the slower
    /// ones. Each request is in one bucket.
    pub latencies: [u64; HttpUsage::BUCKETS],
    /// The sum of all latencies, in microseconds.
    pub latency_micros: u64,
}

impl HttpUsage {
    /// The class of a response's status, or `canceled` if the client left before the response.
    pub const OUTCOMES: [&'static str; 6] = ["1xx", "2xx", "3xx", "4xx", "5xx", "canceled"];
    /// The index of `5xx` in [`Self::OUTCOMES`].
    pub const SERVER_ERROR: usize = 4;
    /// The index of `canceled` in [`Self::OUTCOMES`].
    pub const CANCELED: usize = 5;

    /// The inclusive upper bounds of the latency buckets, in microseconds.
    pub const BOUNDS_MICROS: [u64; 14] = [
        500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
        2_500_000, 5_000_000, 10_000_000,
    ];
    /// The number of latency buckets. The last one has no bound.
    pub const BUCKETS: usize = Self::BOUNDS_MICROS.len() + 1;

    /// Returns a status's index in [`Self::OUTCOMES`]. A status above 599 counts as `5xx`.
    pub fn outcome_of(status: StatusCode) -> usize {
        usize::from(status.as_u16() / 100 - 1).min(Self::SERVER_ERROR)
    }

    /// Returns the index of a latency's bucket.
    pub fn bucket_of(micros: u64) -> usize {
        Self::BOUNDS_MICROS.partition_point(|bound| *bound < micros)
    }

    /// The number of all requests.
    pub fn requests(&self) -> u64 {
        self.outcomes.into_iter().fold(0, u64::saturating_add)
    }
}
