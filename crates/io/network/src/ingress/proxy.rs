//! Proxies one request to the backend that the Ingress rules select, streaming the bodies in both
//! directions.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_api::Uid;
use coracle_http::body::boxed;
use coracle_http::buffers::Disconnect;
use coracle_http::headers::{
    FORWARDED_FOR, accepts_trailers, expects_continue, join_cookies, remove_hop_by_hop,
    requested_upgrade, set_upgrade,
};
use coracle_http::pool::{self, StreamPermit};
use coracle_runtime::{EndpointKey, HttpBody};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, Version, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, Full};
use tokio::time::timeout;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::annotations::PlainHttp;
use super::backends::{IDLE_MAX, IDLE_UNREPEATABLE_MAX, Pool, WINDOW_BYTES};
use super::http1::Interim;
use super::observed::Observed;
use super::path::normalize;
use super::routes::{Routes, Target, app_protocol, needs_tls};
use super::trusted::TrustedProxies;
use super::upload::{Upload, UploadGuard};
use crate::DataPlane;
use crate::copy::copy_upgraded;
use crate::dialer::{self, End, Protocol, ServicePort, Taken, Via};
use crate::services::SocketWatch;
use crate::traffic::Open;
use crate::unread::is_grpc;

/// How long a request may make no progress before its response starts, or after its response has
/// finished.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a body waits for the backend's `100 Continue`, which not every server sends. curl waits
/// as long.
const CONTINUE_WAIT: Duration = Duration::from_secs(1);
/// The largest body that the proxy buffers before it contacts a backend: one HTTP/2 frame.
const BUFFERED_BYTES_MAX: u64 = 16 << 10;
/// The values of `appProtocol` that mean HTTP/2 without TLS.
const HTTP2_PROTOCOLS: [&str; 4] = ["kubernetes.io/h2c", "h2c", "http2", "grpc"];
/// Where a CA checks, over plain HTTP, that a host may have a certificate (RFC 8555, 8.3).
const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";

/// Forwards requests to the backends of Ingress rules.
#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) plane: Arc<DataPlane>,
    pub(super) pool: Arc<Pool>,
    /// The port for redirects to HTTPS, or `None` for the default port.
    pub(super) https_port: Option<u16>,
}

/// A client, and the listener that it connected to.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) address: IpAddr,
    /// The pod of a guest of this process. Any other client is known only by its address.
    pub(super) pod: Option<Uid>,
    /// The port of the listener.
    pub(super) port: u16,
    pub(super) is_https: bool,
    pub(super) socket: SocketWatch,
}

impl Client {
    /// Returns the client for which this one forwards a request if it is a trusted proxy, and
    /// otherwise itself.
    fn original(
        &self,
        trusted: &TrustedProxies,
        headers: &HeaderMap,
        host: &str,
    ) -> Result<Self, Refusal> {
        let Some(address) = trusted.client(self.address, headers) else {
            return Err((
                StatusCode::BAD_REQUEST,
                "invalid X-Forwarded-For header".into(),
            ));
        };
        let Some(is_https) = trusted.is_https(self.address, headers) else {
            return Ok(Self {
                address,
                ..self.clone()
            });
        };
        // Most proxies pass a client's `X-Forwarded-Port` on unchecked.
        let port = host
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok());
        Ok(Self {
            address,
            port: port.unwrap_or(if is_https { 443 } else { 80 }),
            is_https,
            ..self.clone()
        })
    }
}

/// A client's upgraded connections. Canceling `closed` also closes the client's own connection.
#[derive(Clone, Debug)]
pub(super) struct Switched {
    pub(super) running: TaskTracker,
    pub(super) closed: CancellationToken,
}

/// An error response that the proxy generates itself.
type Refusal = (StatusCode, String);

/// A request's backend, and the protocol to use.
struct Backend {
    to: ServicePort,
    is_http2: bool,
    is_upgrade: bool,
    /// Closes the client's connection if it leaves the response unread while memory is short.
    client: Disconnect,
}

impl Proxy {
    pub(super) async fn respond(
        &self,
        routes: &Routes,
        client: Client,
        switched: &Switched,
        request: Request<HttpBody>,
    ) -> Response<HttpBody> {
        let mut observed = None;
        let outcome = self
            .forward(routes, client, switched, request, &mut observed)
            .await;
        match (outcome, observed) {
            (Ok(response), Some(observed)) => observed.finish_from_backend(&self.plane, response),
            (Ok(response), None) => response,
            (Err((code, reason)), Some(observed)) => observed.finish(plain(code, &reason)),
            (Err((code, reason)), None) => plain(code, &reason),
        }
    }

    /// Sets `observed` once a rule has matched.
    async fn forward<'a>(
        &self,
        routes: &'a Routes,
        peer: Client,
        switched: &Switched,
        mut request: Request<HttpBody>,
        observed: &mut Option<Observed<'a>>,
    ) -> Result<Response<HttpBody>, Refusal> {
        let host = host_of(&request)
            .ok_or_else(|| (StatusCode::BAD_REQUEST, "the request names no host".into()))?;
        let name = name_of(&host).ok_or_else(invalid_host)?;
        let client = peer.original(&routes.trusted, request.headers(), &host)?;
        let path = normalized(request.uri()).ok_or_else(|| {
            (
                StatusCode::BAD_REQUEST,
                "the path has hidden dot segments or a broken escape".into(),
            )
        })?;
        let target = routes.find(name, path.path());
        let target = target.ok_or_else(|| {
            (
                StatusCode::NOT_FOUND,
                "no Ingress has this host and path".into(),
            )
        })?;
        *observed = Observed::begin(&self.plane, routes, target, &mut request);
        if target.options.is_closed {
            return Err((
                StatusCode::SERVICE_UNAVAILABLE,
                "this Ingress is not served; its Events say why".into(),
            ));
        }
        if !target.options.admits(client.address) {
            return Err((
                StatusCode::FORBIDDEN,
                "this Ingress does not admit your address".into(),
            ));
        }
        if !client.is_https && self.needs_https(routes, target, name, path.path()) {
            // The clients of a proxy do not connect to this member's port.
            let is_direct = routes
                .trusted
                .is_https(peer.address, request.headers())
                .is_none();
            return Self::redirect(name, self.https_port.filter(|_| is_direct), &path);
        }
        // The backend must see the same path that the rules matched.
        *request.uri_mut() = path.into();
        let (to, speaks_http2) = service_port(&self.plane, target, &peer, client.address)?;
        // After a switch to HTTP/2 the client could ask for any path, and no rule would see it.
        let is_h2c = |protocols: &HeaderValue| {
            protocols
                .as_bytes()
                .windows(2)
                .any(|at| at.eq_ignore_ascii_case(b"h2"))
        };
        let upgrade = requested_upgrade(request.headers()).filter(|protocols| !is_h2c(protocols));
        let theirs = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
        let is_http2 =
            upgrade.is_none() && (speaks_http2 || target.options.is_http2 || is_grpc(&request));
        let backend = Backend {
            to,
            is_http2,
            is_upgrade: upgrade.is_some(),
            client: Disconnect(switched.closed.clone()),
        };
        buffer_short(&mut request).await?;
        let (mut response, open) = self
            .exchange(&backend, forwarded(request, &client, &host, upgrade)?)
            .await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let ours = hyper::upgrade::on(&mut response);
            let theirs = theirs.ok_or((
                StatusCode::BAD_GATEWAY,
                "the backend switched protocols without an upgrade request".into(),
            ))?;
            let closed = switched.closed.clone();
            switched.running.spawn(async move {
                let _open = open;
                closed
                    .run_until_cancelled(copy_upgraded(ours, theirs))
                    .await
            });
            return Ok(response.map(|_| full_body(String::new())));
        }
        *response.version_mut() = Version::default();
        remove_hop_by_hop(response.headers_mut());
        Ok(response.map(|body| Box::pin(Guarded::new(body, open)) as HttpBody))
    }

    fn needs_https(&self, routes: &Routes, target: &Target, host: &str, path: &str) -> bool {
        let is_redirected = match target.options.plain_http {
            PlainHttp::Served => false,
            PlainHttp::Redirected => true,
            PlainHttp::RedirectedIfCertified => {
                self.https_port.is_some() && routes.has_certificate(host, target)
            }
        };
        is_redirected && !path.starts_with(ACME_CHALLENGES)
    }

    fn redirect(
        host: &str,
        https_port: Option<u16>,
        path: &PathAndQuery,
    ) -> Result<Response<HttpBody>, Refusal> {
        let port = https_port
            .filter(|port| *port != 443)
            .map_or_default(|port| format!(":{port}"));
        let location = HeaderValue::try_from(format!("https://{host}{port}{path}"))
            .map_err(|_| invalid_host())?;
        let mut response = plain(
            StatusCode::PERMANENT_REDIRECT,
            "this Ingress is served only over HTTPS",
        );
        response.headers_mut().insert(header::LOCATION, location);
        Ok(response)
    }

    /// Sends a request and returns the backend's response. If a pooled connection fails, a request
    /// that is safe to repeat is retried once on a new connection.
    async fn exchange(
        &self,
        backend: &Backend,
        request: Request<HttpBody>,
    ) -> Result<(Response<HttpBody>, Counts), Refusal> {
        let (mut head, mut body) = request.into_parts();
        let is_empty = body.is_end_stream();
        let is_repeatable = is_empty && head.method.is_idempotent();
        let mut may_reuse = !backend.is_upgrade;
        let idle_max = if is_repeatable {
            IDLE_MAX
        } else {
            IDLE_UNREPEATABLE_MAX
        };
        let protocol = if backend.is_http2 {
            pool::Protocol::Http2
        } else {
            pool::Protocol::Http1
        };
        loop {
            let find_pooled = |endpoint_key: &EndpointKey| {
                may_reuse.then(|| self.pool.take(endpoint_key, protocol, idle_max))?
            };
            let reached = dialer::connect_for_request(
                &self.plane,
                &backend.to,
                backend.is_upgrade,
                find_pooled,
            )
            .await;
            let (taken, open) = reached.map_err(|error| unavailable(&error))?;
            let upload = Upload::new(body);
            let (pooled, spare) = match taken {
                Taken::Here(responder) => {
                    head.extensions.insert(backend.client.clone());
                    let response = responder(Request::from_parts(head, Box::pin(upload.clone())));
                    let response = upload
                        .wait_unless_stalled(RESPONSE_TIMEOUT, response)
                        .await
                        .ok_or_else(silent)?;
                    return Ok((response, (open, None, upload.into_guard(RESPONSE_TIMEOUT))));
                }
                Taken::Pooled(pooled) => (pooled, Some(head.clone())),
                Taken::Opened(stream, connection) => {
                    let stream = Box::new(stream.compat());
                    let pooled = Box::pin(self.pool.open(stream, connection, protocol)).await;
                    (pooled.map_err(|error| unavailable(&error))?, None)
                }
            };
            let buffers = self.plane.buffers.of(&backend.to.service);
            let transfer = buffers.admit(WINDOW_BYTES.into(), backend.client.clone());
            let transfer = transfer.await.map_err(|_| no_memory())?;
            let mut request = framed(head, Box::pin(upload.clone()), protocol)?;
            if !backend.is_http2 {
                forward_informational(&mut request, &upload);
            }
            pooled.route().is_for(&backend.to);
            let response = Box::pin(self.pool.send(pooled, request));
            let error = match upload
                .wait_unless_stalled(RESPONSE_TIMEOUT, response)
                .await
                .ok_or_else(silent)?
            {
                Ok((response, stream)) => {
                    let response = response.map(|body| boxed(transfer.send(body)));
                    return Ok((
                        response,
                        (open, stream, upload.into_guard(RESPONSE_TIMEOUT)),
                    ));
                }
                Err(error) => error.into_error(),
            };
            // hyper cancels a request only before it starts to send it. A request with a body can
            // be retried too, provided that `take_back` finds the body unread.
            let spare = spare.filter(|_| is_repeatable || !is_empty || error.is_canceled());
            let again = spare.and_then(|head| Some((head, upload.take_back()?)));
            (head, body) = again.ok_or_else(|| {
                (
                    StatusCode::BAD_GATEWAY,
                    format!("the backend fails: {error}"),
                )
            })?;
            may_reuse = false;
        }
    }
}

/// Counts a request as open, for its Service, for its HTTP/2 connection and for its upload.
type Counts = (Open, Option<StreamPermit>, UploadGuard);

/// A response body that keeps a guard until it is dropped.
pub(super) struct Guarded<G> {
    body: HttpBody,
    _guard: G,
}

impl<G> Guarded<G> {
    pub(super) fn new(body: HttpBody, guard: G) -> Self {
        Self {
            body,
            _guard: guard,
        }
    }
}

impl<G: Unpin> Body for Guarded<G> {
    type Data = Bytes;
    type Error = <HttpBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.body.as_mut().poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn full_body(bytes: impl Into<Bytes>) -> HttpBody {
    Box::pin(Full::new(bytes.into()).map_err(|never| match never {}))
}

fn plain(code: StatusCode, reason: &str) -> Response<HttpBody> {
    let mut response = Response::new(full_body(format!("{reason}\n")));
    *response.status_mut() = code;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

fn unavailable(reason: &dyn std::fmt::Display) -> Refusal {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        format!("no backend answers: {reason}"),
    )
}

fn no_memory() -> Refusal {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "the node has no memory for another request to this Service".into(),
    )
}

/// The response to a request for whose head the node has no memory.
pub(super) fn without_memory() -> Response<HttpBody> {
    let (code, reason) = no_memory();
    plain(code, &reason)
}

fn silent() -> Refusal {
    (
        StatusCode::GATEWAY_TIMEOUT,
        "the backend does not answer".into(),
    )
}

fn invalid_host() -> Refusal {
    (StatusCode::BAD_REQUEST, "invalid Host header".into())
}

/// Buffers a short HTTP/2 request body. Otherwise a backend might respond before the upload
/// finishes, and curl 7.88.1 would lose that response.
async fn buffer_short(request: &mut Request<HttpBody>) -> Result<(), Refusal> {
    let is_short = matches!(
        request.body().size_hint().exact(),
        Some(1..=BUFFERED_BYTES_MAX)
    );
    if request.version() != Version::HTTP_2 || !is_short {
        return Ok(());
    }
    let mut bytes = Vec::new();
    let mut trailers = None;
    while let Some(frame) = timeout(RESPONSE_TIMEOUT, request.body_mut().frame())
        .await
        .map_err(|_| silent())?
    {
        let frame = frame.map_err(|error| {
            (
                StatusCode::BAD_REQUEST,
                format!("the request's body fails: {error}"),
            )
        })?;
        match frame.into_data() {
            Ok(chunk) => bytes.extend_from_slice(&chunk),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    *request.body_mut() = match trailers {
        Some(trailers) => {
            Box::pin(full_body(bytes).with_trailers(std::future::ready(Some(Ok(trailers)))))
        }
        None => full_body(bytes),
    };
    Ok(())
}

/// Passes the informational responses of an HTTP/1.1 backend on to an HTTP/1.1 client.
fn forward_informational(request: &mut Request<HttpBody>, upload: &Upload) {
    let Some(interim) = request.extensions_mut().remove::<Interim>() else {
        return;
    };
    // hyper sends `100 Continue` when the body is first read. That is for the backend to decide
    // (RFC 9110, 10.1.1).
    let held = expects_continue(request.headers()).then(|| {
        upload.hold(CONTINUE_WAIT);
        upload.clone()
    });
    hyper::ext::on_informational(request, move |response| {
        if response.status() != StatusCode::CONTINUE {
            interim.send(response.status(), response.headers().clone());
        } else if let Some(upload) = &held {
            upload.release();
        }
    });
}

/// Adapts a request to the HTTP version of its connection.
fn framed(
    mut head: Parts,
    body: HttpBody,
    protocol: pool::Protocol,
) -> Result<Request<HttpBody>, Refusal> {
    if protocol == pool::Protocol::Http2 {
        let host = head.headers.remove(header::HOST).ok_or_else(invalid_host)?;
        let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let uri = Uri::builder()
            .scheme("http")
            .authority(host.as_bytes())
            .path_and_query(path)
            .build();
        head.uri = uri.map_err(|_| invalid_host())?;
        head.version = Version::HTTP_2;
    } else if !body.is_end_stream() && body.size_hint().exact().is_none() {
        // Without this header hyper drops a GET's body of unknown length.
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers.insert(
            header::TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
        );
    }
    Ok(Request::from_parts(head, body))
}

/// The normalized path of a request, with its query.
fn normalized(uri: &Uri) -> Option<PathAndQuery> {
    let query = uri
        .query()
        .map_or_else(String::new, |query| format!("?{query}"));
    (normalize(uri.path())? + &query).try_into().ok()
}

/// Strips the port from a host. Returns `None` for a malformed host, which a backend might parse
/// differently than the rules do.
fn name_of(host: &str) -> Option<&str> {
    let end = if host.starts_with('[') {
        host.find(']')? + 1
    } else {
        host.find(':').unwrap_or(host.len())
    };
    let (name, rest) = host.split_at(end);
    let is_port = rest.strip_prefix(':').map_or(rest.is_empty(), |port| {
        port.is_empty() || port.parse::<u16>().is_ok()
    });
    (is_port && !name.contains('@')).then_some(name)
}

/// Returns the requested host, including its port if there is one.
fn host_of<B>(request: &Request<B>) -> Option<String> {
    let named = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    request
        .uri()
        .authority()
        .map(ToString::to_string)
        .or_else(|| named.map(str::to_owned))
}

/// A target's port, and whether its Service says that it speaks HTTP/2.
fn service_port(
    plane: &DataPlane,
    target: &Target,
    peer: &Client,
    client: IpAddr,
) -> Result<(ServicePort, bool), Refusal> {
    let unavailable = |reason: String| (StatusCode::SERVICE_UNAVAILABLE, reason);
    let service = target
        .service
        .clone()
        .ok_or_else(|| unavailable("the backend is not a Service".into()))?;
    let view = plane.view();
    if view.object(&service).is_none() {
        return Err(unavailable(format!(
            "there is no Service {:?}",
            service.name
        )));
    }
    let port = dialer::service_port(&view, &service, Some(&target.port));
    let port = port.ok_or_else(|| {
        unavailable(format!(
            "Service {:?} has no port {:?}",
            service.name, target.port
        ))
    })?;
    // Policies apply to the connection, so that no header can pose as a pod or a node.
    let from = match &peer.pod {
        Some(pod) => End::Pod(pod.clone()),
        None => dialer::entrances::client_at(plane, &view, peer.address),
    };
    let protocol = app_protocol(&view, &service, port).unwrap_or_default();
    if needs_tls(&protocol) {
        return Err(unavailable("the backend expects TLS".into()));
    }
    let is_http2 = HTTP2_PROTOCOLS.contains(&&*protocol);
    Ok((
        ServicePort {
            service,
            port,
            protocol: Protocol::Tcp,
            peer: client.to_string(),
            via: Via::Proxy,
            from,
            socket: peer.socket.clone(),
        },
        is_http2,
    ))
}

/// Prepares a request for the backend. The `X-Forwarded-*` headers replace any that the client
/// sent, which cannot be trusted.
fn forwarded<B>(
    request: Request<B>,
    client: &Client,
    host: &str,
    upgrade: Option<HeaderValue>,
) -> Result<Request<B>, Refusal> {
    let (mut parts, body) = request.into_parts();
    let path = parts
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    parts.uri = path.into();
    parts.version = Version::HTTP_11;
    // `TE` is hop-by-hop, but gRPC servers need `TE: trailers`, so restore it.
    let accepts_trailers = accepts_trailers(&parts.headers);
    remove_hop_by_hop(&mut parts.headers);
    if accepts_trailers {
        parts
            .headers
            .insert(header::TE, HeaderValue::from_static("trailers"));
    }
    join_cookies(&mut parts.headers);
    let headers = &mut parts.headers;
    for name in ["forwarded", "x-forwarded-server"] {
        headers.remove(name);
    }
    let value = |text: &str| HeaderValue::from_str(text).map_err(|_| invalid_host());
    let address = value(&client.address.to_string())?;
    let host = value(host)?;
    headers.insert(FORWARDED_FOR, address.clone());
    headers.insert("x-real-ip", address);
    headers.insert("x-forwarded-host", host.clone());
    headers.insert("x-forwarded-port", HeaderValue::from(client.port));
    headers.insert(
        "x-forwarded-proto",
        HeaderValue::from_static(if client.is_https { "https" } else { "http" }),
    );
    headers.insert(header::HOST, host);
    if let Some(protocol) = upgrade {
        set_upgrade(headers, protocol);
    }
    Ok(Request::from_parts(parts, body))
}

#[cfg(test)]
mod backend_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> Client {
        Client {
            address: "192.0.2.9".parse().unwrap(),
            pod: None,
            port: 443,
            is_https: true,
            socket: SocketWatch::default(),
        }
    }

    #[test]
    fn the_backend_gets_the_real_client_and_no_spoofed_headers() {
        let request = Request::builder()
            .uri("https://shop.example/a?b=c")
            .header("x-forwarded-for", "203.0.113.1")
            .header("forwarded", "for=203.0.113.1")
            .header("connection", "keep-alive, x-mine")
            .header("x-mine", "1")
            .header("accept", "text/plain")
            .body(())
            .unwrap();
        assert_eq!(host_of(&request).as_deref(), Some("shop.example"));
        let request = forwarded(request, &client(), "shop.example", None).unwrap();
        assert_eq!(request.uri(), "/a?b=c");
        let headers = request.headers();
        for (name, value) in [
            ("x-forwarded-for", "192.0.2.9"),
            ("x-real-ip", "192.0.2.9"),
            ("x-forwarded-host", "shop.example"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-proto", "https"),
            ("host", "shop.example"),
            ("accept", "text/plain"),
        ] {
            assert_eq!(headers[name], value, "{name}");
        }
        assert!(!headers.contains_key("forwarded") && !headers.contains_key("x-mine"));
        assert!(!headers.contains_key("connection"));
    }

    #[test]
    fn the_backend_gets_the_path_that_the_rules_saw_and_the_query_as_it_came() {
        let uri = "https://shop.example/public/%2e%2e/admin?next=../%zz"
            .parse()
            .unwrap();
        assert_eq!(normalized(&uri).unwrap(), "/admin?next=../%zz");
    }

    #[test]
    fn a_malformed_host_has_no_name() {
        let names = [
            "a.b",
            "a.b:80",
            "a.b:",
            "[::1]",
            "[::1]:80",
            "a.b:x",
            "a.b:99999",
            "u@a.b",
            "a.b:1:2",
        ]
        .map(name_of);
        let name = Some("a.b");
        let address = Some("[::1]");
        assert_eq!(
            names,
            [name, name, name, address, address, None, None, None, None]
        );
    }

    #[test]
    fn a_change_of_protocol_is_passed_on() {
        let request = Request::builder()
            .uri("/ws")
            .header("host", "h:80")
            .header("connection", "Upgrade");
        let request = request.header("upgrade", "websocket").body(()).unwrap();
        let upgrade = requested_upgrade(request.headers());
        assert_eq!(upgrade, Some(HeaderValue::from_static("websocket")));
        let request = forwarded(request, &client(), "h:80", upgrade).unwrap();
        assert_eq!(
            (
                &request.headers()["connection"],
                &request.headers()["upgrade"]
            ),
            (
                &HeaderValue::from_static("upgrade"),
                &HeaderValue::from_static("websocket")
            )
        );
    }
}
