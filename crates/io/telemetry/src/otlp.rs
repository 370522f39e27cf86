//! The tracer that exports spans over OTLP/HTTP, with OpenTelemetry's SDK.
//!
//! Ended spans wait in a bounded queue, and the SDK's thread sends them in batches. A slow or absent
//! receiver therefore loses spans, and never delays a request.
//!
//! The tracer uses neither the SDK's global provider nor its current context, because both belong
//! to the embedding program.

mod client;
mod settings;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanBuilder, Status, TraceContextExt as _, Tracer as _, TracerProvider as _,
};
use opentelemetry::{Context, Key, KeyValue};
use opentelemetry_http::{HeaderExtractor, HeaderInjector};
use opentelemetry_otlp::{Protocol, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, SpanData, SpanExporter,
};

use self::client::Client;
use self::settings::{Error, Settings};
use crate::{Span, SpanKind, SpanRecorder, TraceContext, Tracer};

/// The name of the service, unless the environment gives one, and of the instrumentation scope.
const NAME: &str = "coracle";

/// Starts a tracer as the `OTEL_*` environment variables say. Returns `None` if they name no
/// endpoint, or turn tracing off.
///
/// A variable that cannot be honored causes a warning, as OpenTelemetry's specification asks.
pub fn from_env() -> Option<Arc<dyn Tracer>> {
    start().unwrap_or_else(|error| {
        tracing::warn!("no traces are exported: {error}");
        None
    })
}

fn start() -> Result<Option<Arc<dyn Tracer>>, Error> {
    let Some(settings) = Settings::read(&|name| std::env::var(name).ok())? else {
        return Ok(None);
    };
    for error in &settings.ignored {
        tracing::warn!("a setting for traces is ignored: {error}");
    }
    // The rest of the URL may hold credentials.
    let receiver = settings.endpoint.origin().ascii_serialization();
    let queue_max = settings.queue_max;
    let batches = BatchConfigBuilder::default()
        .with_max_queue_size(queue_max)
        .with_max_export_batch_size(settings.batch_max)
        .with_scheduled_delay(settings.delay);
    let otlp = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(settings.endpoint.as_str())
        .with_timeout(settings.timeout)
        .with_headers(settings.headers.clone())
        .with_http_client(Client::new(settings))
        .build()?;
    let waiting = Arc::<AtomicUsize>::default();
    let exporter = Exporter {
        otlp,
        waiting: Arc::clone(&waiting),
        queue_max,
        has_warned: AtomicBool::new(false),
    };
    let provider = SdkTracerProvider::builder()
        .with_span_processor(BatchSpanProcessor::new(exporter, batches.build()))
        .with_resource(resource())
        .build();
    tracing::info!(receiver, "traces are exported");
    Ok(Some(Arc::new(OtlpTracer {
        tracer: provider.tracer(NAME),
        provider,
        waiting,
    })))
}

/// Describes this process, from `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES`.
fn resource() -> Resource {
    let detected = Resource::builder().build();
    let name = detected.get(&Key::from_static_str("service.name"));
    // The SDK's default name begins like this.
    if name.is_some_and(|name| !name.as_str().starts_with("unknown_service")) {
        return detected;
    }
    Resource::builder().with_service_name(NAME).build()
}

#[derive(Debug)]
struct OtlpTracer {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    /// The number of spans that have ended, but have not reached the exporter.
    waiting: Arc<AtomicUsize>,
}

impl Tracer for OtlpTracer {
    fn start(&self, name: String, kind: SpanKind, parent: Option<&TraceContext>) -> Span {
        let mut headers = HeaderMap::new();
        if let Some(parent) = parent {
            parent.write(&mut headers);
        }
        let parent = TraceContextPropagator::new()
            .extract_with_context(&Context::new(), &HeaderExtractor(&headers));
        let builder = SpanBuilder::from_name(name).with_kind(match kind {
            SpanKind::Server => opentelemetry::trace::SpanKind::Server,
            SpanKind::Client => opentelemetry::trace::SpanKind::Client,
        });
        let recorder = Recorder {
            span: self.tracer.build_with_context(builder, &parent),
            waiting: Arc::clone(&self.waiting),
        };
        Span::new(Box::new(recorder), kind)
    }

    fn shutdown(&self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::debug!(%error, "the last spans may not have been exported");
        }
    }
}

#[derive(Debug)]
struct Recorder {
    span: opentelemetry_sdk::trace::Span,
    waiting: Arc<AtomicUsize>,
}

impl SpanRecorder for Recorder {
    fn context(&self) -> Option<TraceContext> {
        let context = Context::new().with_remote_span_context(self.span.span_context().clone());
        let mut headers = HeaderMap::new();
        TraceContextPropagator::new().inject_context(&context, &mut HeaderInjector(&mut headers));
        TraceContext::read(&headers)
    }

    fn set_text(&mut self, key: &'static str, value: &str) {
        self.span
            .set_attribute(KeyValue::new(key, value.to_owned()));
    }

    fn set_number(&mut self, key: &'static str, value: i64) {
        self.span.set_attribute(KeyValue::new(key, value));
    }

    fn set_failed(&mut self) {
        self.span.set_status(Status::error(""));
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        // The SDK's span ends and enters the queue when it is dropped, right after this.
        if self.span.is_recording() {
            self.waiting.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Wraps the SDK's exporter to warn of a full queue, which the SDK drops spans from silently.
#[derive(Debug)]
struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    waiting: Arc<AtomicUsize>,
    queue_max: usize,
    has_warned: AtomicBool,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let waiting = self.waiting.fetch_sub(batch.len(), Ordering::Relaxed);
        if waiting > self.queue_max && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "spans end faster than they are exported, so some are dropped; \
                 record fewer with OTEL_TRACES_SAMPLER"
            );
        }
        self.otlp.export(batch).await
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
