//! An HTTP client over connections in the cluster's network.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use bytes::Bytes;
use coracle_http::body::{self, BoxBody, WakeOnEnd};
use coracle_http::client::{http2, send_once};
use coracle_runtime::Destination;
use futures_util::future::BoxFuture;
use http::header::HOST;
use http::{HeaderValue, Request, Response, Uri, Version};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;

use crate::{BoxError, Connection};

/// The largest body that the client collects.
const BODY_BYTES_MAX: usize = 64 << 20;

type Dial = dyn Fn(Destination) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync;

/// An HTTP client for Services and pods. It is cheap to clone, and is also a `tower::Service`.
///
/// A URL has the form `http://HOST[:PORT]/PATH`, and the port is 80 by default. Each request has
/// its own connection, so a Service spreads the requests over its ready pods. A request with
/// `Version::HTTP_2` uses HTTP/2 without TLS.
///
/// The client does not support TLS, has no timeout, does not follow redirects, and never retries a
/// request. Every status code is returned as a response, not as an error.
#[derive(Clone)]
pub struct HttpClient {
    dial: Arc<Dial>,
}

/// Creates a client that opens its connections with `dial`.
pub fn http_client(
    dial: impl Fn(Destination) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync + 'static,
) -> HttpClient {
    HttpClient {
        dial: Arc::new(dial),
    }
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpClient").finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Makes a GET request, and returns the response with its whole body.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::fetch`].
    pub async fn get(&self, url: &str) -> io::Result<Response<Bytes>> {
        let request = Request::get(url)
            .body(body::empty())
            .map_err(|error| invalid(format!("{url:?}: {error}")))?;
        self.fetch(request).await
    }

    /// Sends a request, and returns the response with its whole body. The simplest request body is
    /// a `String`.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::send`], and if the response body is cut short or exceeds
    /// 64 MiB.
    pub async fn fetch<B>(&self, request: Request<B>) -> io::Result<Response<Bytes>>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (head, body) = self.send(request).await?.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
        let body =
            body.map_err(|error| io::Error::other(format!("the body of the response: {error}")))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    /// Sends a request, and returns the response as soon as its headers arrive. A 101 response can
    /// be passed to `hyper::upgrade::on`.
    ///
    /// # Errors
    ///
    /// - `InvalidInput` if the URL lacks `http://` or a host.
    /// - `ConnectionRefused` if nothing is listening or no pod is ready.
    /// - `HostUnreachable` if there is no route to the address or to the pod's node.
    /// - `TimedOut` if the destination did not accept the connection in time.
    /// - `ConnectionAborted` if the connection broke. The server may have acted on the request.
    pub fn send<B>(&self, request: Request<B>) -> BoxFuture<'static, io::Result<Response<Incoming>>>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        exchange(Arc::clone(&self.dial), request.map(body::boxed))
    }
}

impl<B> tower::Service<Request<B>> for HttpClient
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<Incoming>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Response<Incoming>>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.send(request)
    }
}

fn exchange(
    dial: Arc<Dial>,
    request: Request<BoxBody>,
) -> BoxFuture<'static, io::Result<Response<Incoming>>> {
    Box::pin(async move {
        let uri = request.uri().clone();
        let mut request = request.map(|body| -> BoxBody { Box::pin(WakeOnEnd::new(body)) });
        let (Some("http"), Some(host)) = (uri.scheme_str(), uri.host()) else {
            return Err(invalid(format!(
                "\"{uri}\" is not of the form http://HOST[:PORT]/PATH"
            )));
        };
        // `Uri` accepts a port that is out of range and then reports no port, which would silently
        // mean 80.
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        if authority
            != uri.port().map_or_else(
                || host.to_owned(),
                |port| format!("{host}:{}", port.as_str()),
            )
        {
            return Err(invalid(format!(
                "the URL of {host} has a user name or an invalid port"
            )));
        }
        let stream = Box::new(
            dial(Destination {
                host: host.to_owned(),
                port: uri.port_u16().unwrap_or(80),
            })
            .await?,
        );
        let broken = |error: hyper::Error| {
            io::Error::new(
                io::ErrorKind::ConnectionAborted,
                format!("no response from {authority}: {error}"),
            )
        };
        if request.version() == Version::HTTP_2 {
            let (mut sender, connection) = http2(stream).await.map_err(broken)?;
            coracle_os::task::spawn(connection);
            return sender.send_request(request).await.map_err(broken);
        }
        // HTTP/1.1 carries the host in a header, and only the path and query in the request line.
        let name = HeaderValue::from_str(authority).map_err(|error| invalid(error.to_string()))?;
        request.headers_mut().entry(HOST).or_insert(name);
        let target = uri.query().map_or_else(
            || uri.path().to_owned(),
            |query| format!("{}?{query}", uri.path()),
        );
        *request.uri_mut() = Uri::try_from(target).map_err(|error| invalid(error.to_string()))?;
        send_once(stream, request).await.map_err(broken)
    })
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}
