//! Byte streams between API clients and pods: exec and attach ([`session`]), port forwarding
//! ([`port_forward`]) and proxied requests ([`proxy`]).
//!
//! Each handles a request that the API server has already authorized, over WebSocket, SPDY/3.1 or
//! HTTP.

use std::any::Any;
use std::sync::Arc;

pub mod port_forward;
pub mod proxy;
pub mod session;
mod spdy;
mod upgrade;

pub use upgrade::{agree, send_messages};

/// The client's slot in the driver's stream limit. Dropping it when the stream closes frees the
/// slot.
pub type StreamPermit = Option<Arc<dyn Any + Send + Sync>>;
