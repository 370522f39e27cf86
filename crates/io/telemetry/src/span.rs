//! Spans, and the traits that an exporter implements.
//!
//! An attribute must not hold a secret. So a span never gets a query string, a header, a body, a
//! key, a value or the text of an error.

use std::fmt::Debug;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::{Method, Request, Response};
use http_body::{Body, Frame, SizeHint};

use crate::TraceContext;

/// The longest text of an attribute, in bytes. Clients and guests choose paths and host names.
const TEXT_BYTES_MAX: usize = 256;

/// The methods that a span names. Any other is `_OTHER`, as in OpenTelemetry's conventions.
const METHODS: [&str; 9] = [
    "GET", "POST", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS", "CONNECT", "TRACE",
];

/// Starts the spans of one cluster.
pub trait Tracer: Debug + Send + Sync {
    /// Starts a span. Without a valid parent, it is the root of a new trace.
    fn start(&self, name: String, kind: SpanKind, parent: Option<&TraceContext>) -> Span;

    /// Exports the spans that have ended, and discards all later ones. This blocks for a few
    /// seconds at most.
    fn shutdown(&self);
}

/// A tracer's side of a [`Span`]. The span ends when this is dropped.
pub trait SpanRecorder: Debug + Send + Sync {
    /// The context for the span's children.
    fn context(&self) -> Option<TraceContext>;
    fn set_text(&mut self, key: &'static str, value: &str);
    fn set_number(&mut self, key: &'static str, value: i64);
    /// Gives the span the status `Error`.
    fn set_failed(&mut self);
}

/// Which side of an exchange a span describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    Server,
    Client,
}

/// An operation in a trace, which ends when this value is dropped. The default span records
/// nothing and costs nothing, so callers need not know whether tracing is on.
#[derive(Debug, Default)]
#[must_use = "a span ends when it is dropped"]
pub struct Span(Option<Active>);

#[derive(Debug)]
struct Active {
    recorder: Box<dyn SpanRecorder>,
    kind: SpanKind,
}

impl Span {
    /// Wraps a span that a [`Tracer`] has started.
    #[doc(hidden)]
    pub fn new(recorder: Box<dyn SpanRecorder>, kind: SpanKind) -> Self {
        Self(Some(Active { recorder, kind }))
    }

    /// Starts the span of a request that `handler` has received. The request's `traceparent` is the
    /// parent, and names the new span afterward.
    #[doc(hidden)]
    pub fn incoming<B>(tracer: &dyn Tracer, handler: &str, request: &mut Request<B>) -> Self {
        let name = format!("{handler} {}", method_name(request.method()));
        let parent = TraceContext::read(request.headers());
        tracer
            .start(name, SpanKind::Server, parent.as_ref())
            .with("url.path", request.uri().path())
            .attach_to(request)
    }

    /// Starts the span of a request that a guest sends. It has no path, because the URLs of webhooks
    /// and bots contain their credentials.
    pub(crate) fn outgoing<B>(
        tracer: &dyn Tracer,
        parent: &TraceContext,
        request: &mut Request<B>,
    ) -> Self {
        let name = method_name(request.method()).to_owned();
        let mut span = tracer.start(name, SpanKind::Client, Some(parent));
        if let Some(host) = request.uri().host() {
            span.set_text("server.address", host);
        }
        if let Some(port) = request.uri().port_u16() {
            span.set_number("server.port", port.into());
        }
        span.attach_to(request)
    }

    fn attach_to<B>(self, request: &mut Request<B>) -> Self {
        if let Some(context) = self.context() {
            context.write(request.headers_mut());
        }
        self.with("http.request.method", method_name(request.method()))
    }

    /// Returns whether the span belongs to a trace.
    pub fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// The context for the span's children, or `None` if it belongs to no trace.
    #[doc(hidden)]
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_ref()?.recorder.context()
    }

    /// Adds an attribute. The value is cut after 256 bytes, and must not hold a secret.
    pub fn with(mut self, key: &'static str, value: &str) -> Self {
        self.set_text(key, value);
        self
    }

    /// Marks the operation as failed. `error_type` is a short class, such as `timeout`.
    pub fn fail(&mut self, error_type: &str) {
        self.set_text("error.type", error_type);
        if let Some(active) = &mut self.0 {
            active.recorder.set_failed();
        }
    }

    /// Records a response's status, and ends the span with the response's body. `erase` boxes the
    /// new body, and is called only if the span is active.
    #[doc(hidden)]
    pub fn end_with<B>(
        mut self,
        response: Response<B>,
        erase: fn(TracedBody<B>) -> B,
    ) -> Response<B> {
        let Some(active) = &self.0 else {
            return response;
        };
        // A client's mistake is no failure of the server.
        let first_error = match active.kind {
            SpanKind::Server => 500,
            SpanKind::Client => 400,
        };
        let status = response.status();
        self.set_number("http.response.status_code", status.as_u16().into());
        if status.as_u16() >= first_error {
            self.fail(status.as_str());
        }
        response.map(|body| erase(TracedBody { body, span: self }))
    }

    fn set_text(&mut self, key: &'static str, value: &str) {
        if let Some(active) = &mut self.0 {
            let end = value.floor_char_boundary(TEXT_BYTES_MAX);
            active.recorder.set_text(key, &value[..end]);
        }
    }

    fn set_number(&mut self, key: &'static str, value: i64) {
        if let Some(active) = &mut self.0 {
            active.recorder.set_number(key, value);
        }
    }
}

fn method_name(method: &Method) -> &'static str {
    let known = METHODS.into_iter().find(|name| *name == method.as_str());
    known.unwrap_or("_OTHER")
}

/// A response body that keeps its span open until it is dropped.
#[derive(Debug)]
pub struct TracedBody<B> {
    body: B,
    span: Span,
}

impl<B: Body + Unpin> Body for TracedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if matches!(frame, Some(Err(_))) {
            self.span.fail("truncated_body");
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
