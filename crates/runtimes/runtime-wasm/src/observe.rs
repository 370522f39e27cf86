//! What a user can see of a container's guests: request metrics, spans, backtraces, profiles and
//! core dumps. The last two need the feature `diagnostics`.

pub(crate) mod backlog;
pub(crate) mod backtrace;
#[cfg(feature = "diagnostics")]
pub(crate) mod core_dump;
pub(crate) mod dwarf;
#[cfg(feature = "diagnostics")]
pub(crate) mod profile;
pub(crate) mod symbolizer;

use std::net::SocketAddr;
use std::sync::Arc;

use coracle_http::headers::FORWARDED_FOR;
use coracle_runtime::{ContainerSpec, Sandbox};
use coracle_telemetry::{
    HttpMonitor, Parent, PendingRequest, Span, SpanKind, TraceContext, Tracer,
};
use http::header::USER_AGENT;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use wasmtime_wasi_http::WasiBody;

/// Observes one container. The components of an application share it.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    pub(crate) requests: HttpMonitor,
    pub(crate) backlog: backlog::Backlog,
    /// The tasks that each log a failure once its lines have been looked up.
    pub(crate) pending_logs: Mutex<Vec<JoinHandle<()>>>,
    /// `None` if tracing is off.
    tracer: Option<Box<ContainerTracer>>,
    #[cfg(feature = "diagnostics")]
    pub(crate) profiler: profile::Profiler,
    /// `None` unless the pod asks for core dumps.
    #[cfg(feature = "diagnostics")]
    pub(crate) core_dumper: Option<core_dump::CoreDumper>,
}

/// The cluster's tracer, with the names that a container's spans carry.
#[derive(Debug)]
struct ContainerTracer {
    tracer: Arc<dyn Tracer>,
    node: String,
    namespace: String,
    pod: String,
    container: String,
}

impl ContainerTracer {
    fn describe(&self, span: Span) -> Span {
        span.with("k8s.node.name", &self.node)
            .with("k8s.namespace.name", &self.namespace)
            .with("k8s.pod.name", &self.pod)
            .with("k8s.container.name", &self.container)
    }
}

/// A client's request while the container handles it.
#[derive(Debug)]
pub(crate) struct ObservedRequest<'a> {
    pending: PendingRequest<'a>,
    span: Span,
}

impl ObservedRequest<'_> {
    pub(crate) fn finish(self, response: Response<WasiBody>) -> Response<WasiBody> {
        self.pending.finish(response.status());
        self.span.end_with(response, BodyExt::boxed_unsync)
    }
}

impl Observer {
    /// Gives the container's requests and calls spans from now on.
    pub(crate) fn trace(&mut self, tracer: Arc<dyn Tracer>, pod: &Sandbox, spec: &ContainerSpec) {
        self.tracer = Some(Box::new(ContainerTracer {
            tracer,
            node: spec.pod.node.clone(),
            namespace: pod.namespace.clone(),
            pod: pod.name.clone(),
            container: spec.id.container.clone(),
        }));
    }

    pub(crate) fn is_tracing(&self) -> bool {
        self.tracer.is_some()
    }

    /// Starts timing and tracing a request, whose `traceparent` then names the container's span.
    ///
    /// Returns `None` for a probe. Probes would fill the metrics of a quiet service, and one that
    /// fails has its own Event.
    pub(crate) fn begin<B>(
        &self,
        request: &mut Request<B>,
        from: Option<SocketAddr>,
    ) -> Option<ObservedRequest<'_>> {
        if from.is_none() && is_probe(request.headers()) {
            return None;
        }
        let span = match &self.tracer {
            Some(own) => own.describe(Span::incoming(&*own.tracer, &own.container, request)),
            None => Span::default(),
        };
        let pending = self.requests.begin();
        Some(ObservedRequest { pending, span })
    }

    /// Starts the span of a call to a library. A call only joins its caller's trace: most calls take
    /// microseconds, and a trace for each would cost more than the call.
    pub(crate) fn begin_call(&self, caller: Option<&TraceContext>) -> Span {
        let Some(own) = self.tracer.as_ref().filter(|_| caller.is_some()) else {
            return Span::default();
        };
        let name = format!("{} call", own.container);
        own.describe(own.tracer.start(name, SpanKind::Server, caller))
    }

    /// Returns the parent for the host calls of an instance that handles a request with these
    /// headers. The request may come from a client or from another component.
    pub(crate) fn parent_in(&self, headers: &HeaderMap) -> Option<Parent> {
        self.parent(|| TraceContext::read(headers))
    }

    /// Returns the parent for the host calls within a span of [`Self::begin_call`].
    pub(crate) fn parent_of(&self, span: &Span) -> Option<Parent> {
        self.parent(|| span.context())
    }

    fn parent(&self, context: impl FnOnce() -> Option<TraceContext>) -> Option<Parent> {
        let own = self.tracer.as_ref()?;
        Some(Parent {
            context: context()?,
            tracer: Arc::clone(&own.tracer),
        })
    }
}

/// A request from the Ingress has no client address either, and its client chooses the user agent.
/// But the Ingress always adds `X-Forwarded-For`.
fn is_probe(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"kube-probe/"))
        && !headers.contains_key(FORWARDED_FOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_of_the_ingress_is_observed_even_if_it_claims_to_be_a_probe() {
        let observer = Observer::default();
        let probe = || Request::get("/").header(USER_AGENT, "kube-probe/1.36");
        let mut direct = probe().body(()).unwrap();
        assert!(observer.begin(&mut direct, None).is_none());
        let forwarded = probe().header("x-forwarded-for", "192.0.2.1");
        let mut forwarded = forwarded.body(()).unwrap();
        assert!(observer.begin(&mut forwarded, None).is_some());
    }
}
