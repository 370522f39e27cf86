//! What a node records about the requests of its workloads: metrics, and the spans of traces.
//!
//! - An [`HttpMonitor`] counts requests, and notices when many of them fail. It is always on.
//! - A [`Tracer`] starts [`Span`]s. The feature `otlp` adds the one that exports them with
//!   OpenTelemetry's SDK, so no other crate depends on that SDK.
//! - A trace moves between the Ingress, pods and members in the `traceparent` header. Inside a
//!   guest, it is a value of the guest's task ([`in_trace`]).
//!
//! Nothing here is global: each cluster has its own tracer, and an embedding program keeps its own.

mod context;
mod current;
mod monitor;
#[cfg(feature = "otlp")]
pub mod otlp;
pub mod prometheus;
mod span;

pub use context::TraceContext;
pub use current::{Parent, current_context, host_span, in_trace, outgoing_span, set_parent};
pub use monitor::{HttpMonitor, PendingRequest, ServerErrors};
pub use span::{Span, SpanKind, SpanRecorder, TracedBody, Tracer};
