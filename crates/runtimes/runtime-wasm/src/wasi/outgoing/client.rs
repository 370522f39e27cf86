//! The HTTP client of one container: it sends requests within the guest's timeouts, and repeats
//! those that an idle connection has lost.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use coracle_http::body::{BoxBody, boxed, empty};
use coracle_http::headers::has_grpc_content_type;
use coracle_http::pool::{Protocol, StreamPermit};
use coracle_runtime::{CallGuard, Destination, HttpConnectError, OpenError, OpenErrorKind};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use wasmtime_wasi_http::{Error, RequestOptions, WasiBody};

use super::connections::{Connections, FindError, Found, Kind, Origin, Reuse};
use crate::cpu::placement::Spawner;

/// The timeout for each phase of a request if the guest sets none. This is wasmtime's default.
const TIMEOUT: Duration = Duration::from_mins(10);

/// Returns a URI's host and port, and whether it uses TLS. Returns `None` if the authority has a
/// user name or an invalid port.
pub(super) fn destination(uri: &Uri) -> Option<(Destination, bool)> {
    let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
    let after_host = uri.authority()?.as_str().strip_prefix(uri.host()?)?;
    let port = match after_host {
        "" | ":" => default_port(is_tls),
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    // An IPv6 address has brackets in a URI, but not in a `Destination`.
    let host = uri
        .host()?
        .trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned();
    Some((Destination { host, port }, is_tls))
}

/// Sends the requests of one container.
pub(crate) struct HttpClient {
    connections: Arc<Connections>,
    io: Spawner,
}

/// Why a request has no response.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) error: Error,
    /// The cause of a TLS failure, which WASI's error type cannot carry.
    pub(super) explanation: Option<String>,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            error,
            explanation: None,
        }
    }
}

impl HttpClient {
    /// Creates a client. Its connections run on `io`, because a guest's thread may block or exit.
    pub(super) fn new(connections: Connections, io: Spawner) -> Self {
        Self {
            connections: Arc::new(connections),
            io,
        }
    }

    /// Sends a request with an absolute URI. The response body holds `permit`.
    pub(super) async fn send(
        &self,
        origin: Origin,
        request: Request<WasiBody>,
        options: RequestOptions,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response<WasiBody>, Failure> {
        let connections = Arc::clone(&self.connections);
        // One task does all steps, so that the guest's thread wakes only for the response.
        let sending = self.io.spawn(async move {
            exchange(&connections, &origin, request.map(boxed), options, permit).await
        });
        let sent = AbortOnDropHandle::new(sending).await;
        sent.map_err(|_| Error::ConnectionTerminated)?
    }
}

/// If a pooled connection fails, the request goes again on a new one, provided that it was not sent
/// or is repeatable.
async fn exchange(
    connections: &Connections,
    origin: &Origin,
    request: Request<BoxBody>,
    options: RequestOptions,
    permit: OwnedSemaphorePermit,
) -> Result<Response<WasiBody>, Failure> {
    let kind = kind_of(&request, origin);
    let (mut head, mut body) = request.into_parts();
    let uri = head.uri.clone();
    let mut reuse = Reuse::Allowed;
    loop {
        let finding = connections.find(origin, kind, reuse);
        let found = timeout(options.connect_timeout.unwrap_or(TIMEOUT), finding).await;
        let Found {
            sender,
            is_reused,
            call,
        } = found.map_err(|_| Error::ConnectionTimeout)??;
        let route = Arc::clone(sender.route());
        set_target(&mut head, &uri, origin, sender.protocol())?;
        let spare = (is_reused && route.is_to_pod()).then(|| head.clone());
        let sending = connections
            .pool
            .send(sender, Request::from_parts(head, body));
        let Ok(sent) = timeout(options.first_byte_timeout.unwrap_or(TIMEOUT), sending).await else {
            // The connection may be dead, and HTTP/2 would send the next request over it too.
            route.forbid_reuse();
            return Err(Error::ConnectionReadTimeout.into());
        };
        let mut failed = match sent {
            Ok((response, stream)) => {
                let open = OpenRequest {
                    _stream: stream,
                    _call: call,
                };
                return Ok(timed(response, options, permit, Some(open)));
            }
            Err(failed) => failed,
        };
        (head, body) = match (failed.take_message(), spare) {
            (Some(unsent), _) if is_reused => unsent.into_parts(),
            (None, Some(head)) => (head, empty()),
            _ => return Err(request_error(&failed.into_error()).into()),
        };
        reuse = Reuse::Forbidden;
    }
}

fn kind_of(request: &Request<BoxBody>, origin: &Origin) -> Kind {
    if has_grpc_content_type(request.headers()) && !origin.is_tls {
        return Kind::CleartextHttp2;
    }
    // With these methods, hyper sends a body only if it knows the length.
    let length = request.headers().get(header::CONTENT_LENGTH);
    let is_repeatable = matches!(*request.method(), Method::GET | Method::HEAD)
        && length.is_none_or(|length| length == "0")
        && request.body().size_hint().lower() == 0;
    if is_repeatable {
        Kind::Repeatable
    } else {
        Kind::Other
    }
}

/// Names the absolute `uri` as the protocol requires (RFC 9112, 3.2).
fn set_target(
    head: &mut Parts,
    uri: &Uri,
    origin: &Origin,
    protocol: Protocol,
) -> Result<(), Error> {
    let authority = uri.authority().ok_or(Error::HttpRequestUriInvalid)?;
    head.uri = if head.method == Method::CONNECT {
        authority.clone().into()
    } else if protocol == Protocol::Http2 {
        uri.clone()
    } else {
        let path = uri.path_and_query().cloned();
        path.unwrap_or(PathAndQuery::from_static("/")).into()
    };
    if protocol == Protocol::Http2 {
        // Some servers reject the header alongside `:authority`.
        head.headers.remove(header::HOST);
        return Ok(());
    }
    let host = if origin.to.port == default_port(origin.is_tls) {
        authority.host()
    } else {
        authority.as_str()
    };
    let host = HeaderValue::from_str(host).map_err(|_| Error::HttpRequestUriInvalid)?;
    head.headers.insert(header::HOST, host);
    Ok(())
}

fn default_port(is_tls: bool) -> u16 {
    if is_tls { 443 } else { 80 }
}

impl From<FindError> for Failure {
    fn from(error: FindError) -> Self {
        let explained = |error, reason| Self {
            error,
            explanation: Some(reason),
        };
        let FindError::Connect(error) = error else {
            return Error::HttpProtocolError.into();
        };
        match error {
            HttpConnectError::Open(error) => open_error(&error).into(),
            HttpConnectError::Configuration(reason) => explained(Error::ConfigurationError, reason),
            HttpConnectError::Certificate(reason) => explained(Error::TlsCertificateError, reason),
            HttpConnectError::Handshake(reason) => explained(Error::TlsProtocolError, reason),
        }
    }
}

fn request_error(error: &hyper::Error) -> Error {
    match coracle_base::causes(error).find_map(|cause| cause.downcast_ref()) {
        // The guest's own body failed.
        Some(Error::HttpRequestBodySize(size)) => Error::HttpRequestBodySize(*size),
        _ => Error::HttpProtocolError,
    }
}

fn open_error(error: &OpenError) -> Error {
    match error.kind {
        OpenErrorKind::NoSuchHost | OpenErrorKind::ResolverFailed => Error::DnsError {
            rcode: Some(error.message.clone()),
            info_code: None,
        },
        OpenErrorKind::TooManyOpenFiles => Error::ConnectionLimitReached,
        OpenErrorKind::Unreachable => Error::DestinationIpUnroutable,
        OpenErrorKind::TimedOut => Error::ConnectionTimeout,
        OpenErrorKind::Refused | OpenErrorKind::Other => Error::ConnectionRefused,
    }
}

/// Waits for a response from within the process, with the same timeouts as for a remote server. The
/// response body holds `permit`.
pub(super) async fn within_timeouts(
    response: impl Future<Output = Response<WasiBody>>,
    options: RequestOptions,
    permit: OwnedSemaphorePermit,
) -> Result<Response<WasiBody>, Error> {
    let response = timeout(options.first_byte_timeout.unwrap_or(TIMEOUT), response).await;
    let response = response.map_err(|_| Error::ConnectionReadTimeout)?;
    Ok(timed(response, options, permit, None))
}

fn timed<B>(
    response: Response<B>,
    options: RequestOptions,
    permit: OwnedSemaphorePermit,
    open: Option<OpenRequest>,
) -> Response<WasiBody>
where
    B: Body<Data = Bytes, Error: Into<Error>> + Send + Unpin + 'static,
{
    response.map(|incoming| {
        TimedBody {
            open: open.filter(|_| !incoming.is_end_stream()),
            incoming,
            gap_max: options.between_bytes_timeout.unwrap_or(TIMEOUT),
            gap: None,
            _permit: permit,
        }
        .boxed_unsync()
    })
}

/// Counts a request for its HTTP/2 connection and for its Service.
struct OpenRequest {
    _stream: Option<StreamPermit>,
    _call: Option<CallGuard>,
}

/// A response's body that fails when the guest waits too long for its next bytes.
struct TimedBody<B> {
    incoming: B,
    gap_max: Duration,
    /// The deadline of the current wait. It starts when the guest polls, so a slow guest does not
    /// cause a timeout.
    gap: Option<Pin<Box<Sleep>>>,
    /// `None` once the response has ended, although the guest may keep its body.
    open: Option<OpenRequest>,
    _permit: OwnedSemaphorePermit,
}

impl<B: Body<Data = Bytes, Error: Into<Error>> + Unpin> Body for TimedBody<B> {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Self {
            incoming,
            gap_max,
            gap,
            open,
            ..
        } = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut *incoming).poll_frame(cx) {
            *gap = None;
            if !matches!(frame, Some(Ok(_))) || incoming.is_end_stream() {
                *open = None;
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        ready!(
            gap.get_or_insert_with(|| Box::pin(tokio::time::sleep(*gap_max)))
                .as_mut()
                .poll(cx)
        );
        Poll::Ready(Some(Err(Error::ConnectionReadTimeout)))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

#[cfg(test)]
mod tests;
