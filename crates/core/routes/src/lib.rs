//! Coracle's own HTTP API, which a member serves beside the Kubernetes API.
//!
//! [`table`] has one row for each operation: its method, path, permission and limits, and the types
//! of its parameters, request and response. The server dispatches by that table, the CLI calls by
//! it, and a test generates `docs/reference/openapi.json` from it. The doc comments of the rows and
//! of the [`types`] become the descriptions in that document.
//!
//! This crate does no IO and handles no request.

mod parameters;
mod payload;
mod route;
pub mod table;
pub mod types;

pub use payload::{
    Binary, BodyError, Content, Fields, Json, LargeJson, Manifest, NoBody, OrDefault, Payload, Pem,
    RawJson, Wave,
};
pub use route::{Consistency, Found, Operation, PREFIX, Permission, Route, Rules, Slot, find};

/// The response header of a pod's log that counts the bytes that the container has written so far,
/// including those that the log has dropped.
pub const OUTPUT_BYTES_HEADER: &str = "coracle-output-bytes";
