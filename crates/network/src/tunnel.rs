//! Byte streams between clients of the API server and pods: commands ([`session`]), port-forwards
//! ([`port_forward`]) and requests that are passed on ([`proxy`]).
//!
//! Each answers a request that the API server has allowed already, over WebSocket, SPDY/3.1 or
//! HTTP.

use std::any::Any;
use std::sync::Arc;

pub mod port_forward;
pub mod proxy;
pub mod session;
mod spdy;
mod upgrade;

pub use upgrade::{agree, tell};

/// The client's slot in the driver's stream limit. It is dropped when the client's stream ends, so
/// that another stream may take its place.
pub type StreamPermit = Option<Arc<dyn Any + Send + Sync>>;
