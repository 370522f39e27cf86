//! The span of the request or call that a guest is handling.
//!
//! wasmtime polls a host function inside its guest's future. A value of that future is therefore
//! visible to every host function, and none needs a parameter for it.

use std::cell::RefCell;
use std::sync::Arc;

use http::Request;

use crate::{Span, SpanKind, TraceContext, Tracer};

tokio::task_local! {
    /// Boxed, because every poll moves the value twice.
    static CURRENT: RefCell<Option<Box<Parent>>>;
}

/// The span that a guest's host calls become children of.
#[derive(Debug)]
pub struct Parent {
    pub tracer: Arc<dyn Tracer>,
    pub context: TraceContext,
}

/// Runs a guest's future with this parent for its host calls.
pub fn in_trace<F: Future>(parent: Option<Parent>, guest: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(RefCell::new(parent.map(Box::new)), guest)
}

/// Replaces the parent of the enclosing [`in_trace`], when a reused instance takes another request.
pub fn set_parent(parent: Option<Parent>) {
    let _ = CURRENT.try_with(|current| current.replace(parent.map(Box::new)));
}

fn with_parent<T>(read: impl FnOnce(&Parent) -> T) -> Option<T> {
    let found = CURRENT.try_with(|current| current.borrow().as_deref().map(read));
    found.ok().flatten()
}

/// Returns the context of the request or call that the calling guest is handling, if it is traced.
pub fn current_context() -> Option<TraceContext> {
    with_parent(|parent| parent.context.clone())
}

/// Starts a span for the work of a host function, in the trace of the request or call that the
/// guest is handling. The span ends when it is dropped.
///
/// Call this in the host function itself, not in a task or thread that it starts. The span records
/// nothing if tracing is off, or if the guest handles no traced request or call.
pub fn host_span(name: &str) -> Span {
    let start = |parent: &Parent| {
        let context = Some(&parent.context);
        parent
            .tracer
            .start(name.to_owned(), SpanKind::Client, context)
    };
    with_parent(start).unwrap_or_default()
}

/// Starts the span of a request that the calling guest sends, and names it in `traceparent`.
pub fn outgoing_span<B>(request: &mut Request<B>) -> Span {
    let start = |parent: &Parent| {
        // A guest that has its own spans names one of them.
        let own = TraceContext::read(request.headers());
        let context = own.as_ref().unwrap_or(&parent.context);
        Span::outgoing(&*parent.tracer, context, request)
    };
    with_parent(start).unwrap_or_default()
}
