//! The settings of the backend connections that the requests of all clients share.

use std::sync::Arc;
use std::time::Duration;

use coracle_http::client::{Http1Builder, Http2Builder};
use coracle_http::pool::{self, Route, STREAMS_MAX, Settings};
use coracle_runtime::{EndpointConnection as _, EndpointKey};
use hyper_util::rt::{TokioExecutor, TokioTimer};

use crate::dialer::Connection;

/// How long an idle connection is kept.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(30);
/// The idle limit for reuse by an HTTP/1.1 request that cannot be retried. A server may close the
/// connection just as the request arrives, and common servers wait at least two seconds before they
/// do.
pub(super) const IDLE_UNREPEATABLE_MAX: Duration = Duration::from_secs(1);
/// The maximum number of pooled connections per endpoint, and in total.
const POOLED_PER_ENDPOINT_MAX: usize = 64;
const POOLED_MAX: usize = 1024;
/// The bytes of a response that the proxy reads ahead of its client, and charges to the Service.
pub(super) const WINDOW_BYTES: u32 = 256 << 10;
/// The largest read from an HTTP/1.1 backend, and so the largest head. A response holds about three
/// such buffers, which fit in the window.
const READ_BYTES_MAX: usize = 64 << 10;
/// The maximum number of fields in such a head. Some sites set more cookies than hyper's 100.
const HEADERS_MAX: usize = 1_000;
/// How long an HTTP/2 connection with a request may be silent before a ping. gRPC servers close a
/// connection that pings more often.
const PING_AFTER: Duration = Duration::from_mins(6);

pub(super) type Pool = pool::Pool<Connection>;

impl Route for Connection {
    type Key = EndpointKey;

    fn key(&self) -> Option<&EndpointKey> {
        self.endpoint_key()
    }

    fn is_expired(&self, idle: Duration) -> bool {
        idle >= IDLE_MAX || self.is_ending()
    }
}

pub(super) fn pool() -> Arc<Pool> {
    let mut http1 = Http1Builder::new();
    http1.max_buf_size(READ_BYTES_MAX).max_headers(HEADERS_MAX);
    let mut http2 = Http2Builder::new(TokioExecutor::new());
    http2
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_AFTER)
        .initial_stream_window_size(WINDOW_BYTES)
        // Leave room for every stream's full window, so that a slow client cannot stall the others.
        .initial_connection_window_size(WINDOW_BYTES * STREAMS_MAX as u32);
    Pool::new(Settings {
        per_key_max: POOLED_PER_ENDPOINT_MAX,
        total_max: POOLED_MAX,
        http1,
        http2,
    })
}
