//! The metrics and the span of a request through the Ingress. They cover every backend, including
//! containers and guests that serve HTTP on their own sockets.

use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::events::{EventRecord, EventType};
use coracle_runtime::HttpBody;
use coracle_telemetry::{HttpMonitor, PendingRequest, ServerErrors, Span};
use http::{Request, Response};

use super::routes::{Routes, Target};
use crate::DataPlane;
use crate::reporter::Reporter;

/// A request that a rule has matched.
pub(super) struct Observed<'a> {
    service: &'a ObjectKey,
    monitor: &'a HttpMonitor,
    pending: PendingRequest<'a>,
    span: Span,
}

impl<'a> Observed<'a> {
    /// Starts timing and tracing a request. Returns `None` if its backend is not a Service.
    pub(super) fn begin(
        plane: &DataPlane,
        routes: &'a Routes,
        target: &Target,
        request: &mut Request<HttpBody>,
    ) -> Option<Self> {
        let (service, monitor) = routes.monitors.get_key_value(target.service.as_ref()?)?;
        let span = match &plane.tracer {
            Some(tracer) => Span::incoming(&**tracer, "ingress", request)
                .with("k8s.node.name", &plane.node)
                .with("k8s.namespace.name", &service.namespace)
                .with("k8s.service.name", &service.name),
            None => Span::default(),
        };
        Some(Self {
            service,
            monitor,
            pending: monitor.begin(),
            span,
        })
    }

    /// Records a response that the proxy has made up, because no backend responded. This causes no
    /// Event: `coracle why` sees for itself that a Service has no ready pod.
    pub(super) fn finish(self, response: Response<HttpBody>) -> Response<HttpBody> {
        self.pending.finish(response.status());
        self.span
            .end_with(response, |body| Box::pin(body) as HttpBody)
    }

    /// Records a backend's response, and gives the Service an Event if many are server errors.
    pub(super) fn finish_from_backend(
        self,
        plane: &Arc<DataPlane>,
        response: Response<HttpBody>,
    ) -> Response<HttpBody> {
        let service = self.service;
        let monitor = self.monitor;
        let response = self.finish(response);
        if let Some(errors) = monitor.check(response.status()) {
            report(plane, service, errors);
        }
        response
    }
}

fn report(plane: &Arc<DataPlane>, service: &ObjectKey, errors: ServerErrors) {
    let view = plane.view();
    let uid = view
        .object(service)
        .and_then(|object| object.metadata().uid.as_ref());
    let message = errors.to_string();
    let record = EventRecord::new(service, uid, EventType::Warning, "ServerErrors", message);
    let mut reporter = Reporter::new(plane, super::COMPONENT);
    coracle_os::task::spawn(async move { reporter.report(&record).await });
}
