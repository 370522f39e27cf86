//! Sends the exporter's requests through `coracle-outbound`, so that they follow the same proxy and
//! TLS rules as all others.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_outbound::{AddressScope, HttpClient, HttpError};
use http::{Request, Response};
use opentelemetry_http::Bytes;

use super::settings::Settings;

/// The largest response of a receiver, which holds at most a count and a message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Why an export got no response.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error("cannot start an async runtime: {0}")]
    Runtime(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
}

#[derive(Debug)]
pub(super) struct Client {
    settings: Settings,
    /// Whether the last export failed. Only changes are logged.
    is_failing: AtomicBool,
}

impl Client {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            is_failing: AtomicBool::new(false),
        }
    }

    /// Blocks the SDK's thread, which has no async runtime. Each batch gets its own, so that the
    /// last export does not depend on a runtime that is shutting down.
    fn post(&self, request: Request<Bytes>) -> Result<Response<Bytes>, ExportError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let exchange =
            async { tokio::time::timeout(self.settings.timeout, self.exchange(request)).await };
        let outcome = runtime.block_on(exchange);
        // Dropping the runtime would wait for a name lookup that hangs.
        runtime.shutdown_background();
        Ok(outcome.map_err(|_| HttpError::Timeout)??)
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = request.into_parts();
        let request = coracle_outbound::Request {
            method: head.method,
            url: self.settings.endpoint.clone(),
            headers: head.headers,
            body,
        };
        let client = HttpClient::new(self.settings.tls.clone());
        let received = client.send(request, AddressScope::Administrator).await?;
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = received.status;
        // The exporter reads `Retry-After`.
        response.headers_mut().clone_from(&received.headers);
        *response.body_mut() = received.bytes(RESPONSE_BYTES_MAX).await?.into();
        Ok(response)
    }

    fn log_change(&self, outcome: &Result<Response<Bytes>, ExportError>) {
        let cause = match outcome {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the receiver answers {}", response.status())),
            Err(error) => Some(error.to_string()),
        };
        let was_failing = self.is_failing.swap(cause.is_some(), Ordering::Relaxed);
        match cause {
            Some(cause) if !was_failing => tracing::warn!(
                cause,
                "cannot export spans; the receiver must accept OTLP over HTTP, usually on port 4318"
            ),
            None if was_failing => tracing::info!("spans are exported again"),
            Some(_) | None => {}
        }
    }
}

#[async_trait::async_trait]
impl opentelemetry_http::HttpClient for Client {
    async fn send_bytes(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, opentelemetry_http::HttpError> {
        let outcome = self.post(request);
        self.log_change(&outcome);
        Ok(outcome?)
    }
}
