//! Logs a request's path whenever its handler fails to finish the response.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use wasmtime_wasi_http::WasiBody;

use super::{Service, plain};

/// The maximum number of characters of a path in the log.
const PATH_MAX: usize = 256;

/// Tracks a request while its handler runs.
pub(super) struct Outcome {
    service: Arc<Service>,
    method: Method,
    uri: Uri,
    /// Whether the response has completed, or its failure has been logged.
    is_accounted_for: bool,
}

impl Outcome {
    pub(super) fn of<B>(service: &Arc<Service>, request: &Request<B>) -> Self {
        let method = request.method().clone();
        let uri = request.uri().clone();
        Self {
            service: Arc::clone(service),
            method,
            uri,
            is_accounted_for: false,
        }
    }

    /// Builds the client's response. `result` is `None` if the handler exited without responding.
    pub(super) fn respond(
        mut self,
        result: Option<Result<Response<WasiBody>, impl fmt::Display>>,
    ) -> Response<WasiBody> {
        match result {
            Some(Ok(response)) => {
                let length = response.headers().get(http::header::CONTENT_LENGTH);
                let missing = length
                    .and_then(|length| length.to_str().ok()?.parse().ok())
                    .unwrap_or(0);
                response.map(|body| {
                    LoggedBody {
                        body,
                        missing,
                        outcome: self,
                    }
                    .boxed_unsync()
                })
            }
            Some(Err(code)) => {
                self.fail(&format!("the guest responded with an error: {code}"));
                plain(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the guest responded with an error\n",
                )
            }
            None => {
                self.fail("the guest exited without a response");
                plain(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the guest exited without a response\n",
                )
            }
        }
    }

    /// Logs the failure, once. The query string is omitted because it may contain secrets.
    fn fail(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.is_accounted_for, true) {
            let line = format!(
                "{:.PATH_MAX$} {:.PATH_MAX$}: {reason}",
                self.method.as_str(),
                self.uri.path()
            );
            self.service.container.stderr().line(&line);
        }
    }
}

impl Drop for Outcome {
    fn drop(&mut self) {
        if !self.is_accounted_for && self.service.fatal.borrow().is_some() {
            self.fail("the response was truncated: the container exceeded a limit");
        }
    }
}

/// A response body that logs if it is cut short.
struct LoggedBody {
    body: WasiBody,
    /// The bytes of `content-length` that have not arrived yet.
    missing: usize,
    outcome: Outcome,
}

impl Body for LoggedBody {
    type Data = Bytes;
    type Error = <WasiBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                self.missing = self
                    .missing
                    .saturating_sub(frame.data_ref().map_or(0, Bytes::len));
            }
            None if self.missing == 0 => self.outcome.is_accounted_for = true,
            Some(Err(_)) | None => self
                .outcome
                .fail("the response was truncated: the guest did not finish the body"),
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
