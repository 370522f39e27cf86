//! HTTP for guests: serves `wasi:http` components, and sends their outgoing requests.

pub(crate) mod application;
pub(crate) mod body_stream;
pub(crate) mod exchange;
pub(crate) mod http2;
pub(crate) mod membership;
pub(crate) mod outgoing;
pub(crate) mod progress;
pub(crate) mod read_ahead;
pub(crate) mod reuse;
pub(crate) mod router;
pub(crate) mod service;
pub(crate) mod trigger;
pub(crate) mod uploads;
