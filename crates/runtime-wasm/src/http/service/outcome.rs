//! Writes a line with the request's path to the container's log whenever a handler does not finish
//! its answer.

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

/// The characters of a path that the log shows.
const PATH_MAX: usize = 256;

/// A request that a handler works on.
pub(super) struct Outcome {
    service: Arc<Service>,
    method: Method,
    uri: Uri,
    /// The answer is complete, or the log has its line.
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

    /// The response for the client. `None`: the handler ended without an answer.
    pub(super) fn answer(
        mut self,
        answer: Option<Result<Response<WasiBody>, impl fmt::Display>>,
    ) -> Response<WasiBody> {
        match answer {
            Some(Ok(response)) => {
                let length = response.headers().get(http::header::CONTENT_LENGTH);
                let missing = length
                    .and_then(|length| length.to_str().ok()?.parse().ok())
                    .unwrap_or(0);
                response.map(|body| {
                    Watched {
                        body,
                        missing,
                        outcome: self,
                    }
                    .boxed_unsync()
                })
            }
            Some(Err(code)) => {
                self.fail(&format!("the guest answered with an error: {code}"));
                plain(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the guest answered with an error\n",
                )
            }
            None => {
                self.fail("the guest ended without an answer");
                plain(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the guest ended without an answer\n",
                )
            }
        }
    }

    /// The line leaves the query out, which may hold secrets.
    fn fail(&mut self, why: &str) {
        if !std::mem::replace(&mut self.is_accounted_for, true) {
            let line = format!(
                "{:.PATH_MAX$} {:.PATH_MAX$}: {why}",
                self.method.as_str(),
                self.uri.path()
            );
            self.service
                .container
                .stderr(&self.service.shared)
                .line(&line);
        }
    }
}

impl Drop for Outcome {
    fn drop(&mut self) {
        if !self.is_accounted_for && self.service.fatal.borrow().is_some() {
            self.fail("the answer broke off: the container exceeded a limit");
        }
    }
}

/// The body of an answer.
struct Watched {
    body: WasiBody,
    /// The bytes of its `content-length` that have not come yet.
    missing: usize,
    outcome: Outcome,
}

impl Body for Watched {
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
                .fail("the answer broke off: the guest did not finish the body"),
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
