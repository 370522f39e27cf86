//! HTTP/1.1 requests to URLs, with redirects. Each redirect is resolved and checked like the first
//! URL.

use std::error::Error as _;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use coracle_http::body::{self, BoxBody};
use coracle_http::client::{Http1Sender, http1};
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, LOCATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::timeout;
use url::{Origin, Position, Url};

use crate::route::{ConnectError, Opened, Route, Scheme};
use crate::scope::{AddressScope, is_restricted};
use crate::tls::{HandshakeError, TlsClient};

/// The maximum number of redirects per request, as in Go.
const REDIRECTS_MAX: usize = 10;
/// How long a server may send nothing. It is the kubelet's deadline for the progress of a pull.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The slowest accepted upload rate, in bytes per second. A request's timeout grows with its body
/// at this rate.
const UPLOAD_RATE_MIN: u64 = 16 << 10;
/// How many connections a client keeps for later requests.
const POOLED_MAX: usize = 4;
const AGENT: &str = concat!("coracle/", env!("CARGO_PKG_VERSION"));

/// An error from sending a request or reading its response. Messages never contain a URL, which may
/// hold a secret, or text from the server.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection could not be opened.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The TLS handshake with a host failed.
    #[error("{0}: {1}")]
    Handshake(String, HandshakeError),
    /// The URL or a redirect's location is malformed, or has another scheme.
    #[error("the location is not a valid http:// or https:// URL")]
    Url,
    /// The server redirected too often.
    #[error("stopped after {REDIRECTS_MAX} redirects")]
    Redirects,
    /// The connection broke, or the server does not speak HTTP.
    #[error("{}", with_cause(.0))]
    Protocol(hyper::Error),
    /// The server took longer than a minute.
    #[error("the server does not answer")]
    Timeout,
    /// The body has more than this many bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

fn with_cause(error: &hyper::Error) -> String {
    error
        .source()
        .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// A request whose body is in memory, so that it can be repeated.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    /// An `http://` or `https://` URL.
    pub url: Url,
    /// The headers, other than `Host`, `User-Agent` and `Content-Length`. `Authorization` is sent
    /// only to the URL's origin.
    pub headers: HeaderMap,
    /// The body, which is sent only to the URL's origin.
    pub body: Bytes,
}

impl Request {
    /// A request without headers and without a body.
    pub fn new(method: Method, url: Url) -> Self {
        Self {
            method,
            url,
            headers: HeaderMap::new(),
            body: Bytes::new(),
        }
    }

    fn is_safe_method(&self) -> bool {
        self.method == Method::GET || self.method == Method::HEAD
    }

    fn encode(&self) -> Result<http::Request<BoxBody>, HttpError> {
        let mut head = http::Request::builder()
            .method(&self.method)
            .uri(&self.url[Position::BeforePath..Position::AfterQuery])
            .header(HOST, &self.url[Position::BeforeHost..Position::AfterPort])
            .header(USER_AGENT, HeaderValue::from_static(AGENT));
        // hyper leaves out a length of zero, and some servers refuse a POST without one.
        if !self.is_safe_method() {
            head = head.header(CONTENT_LENGTH, self.body.len());
        }
        let mut request = head
            .body(body::full(self.body.clone()))
            .map_err(|_| HttpError::Url)?;
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }
}

/// The head of a response, and its unread body.
#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// The URL that answered, after all redirects.
    pub url: Url,
    /// The addresses allowed for a URL that this response refers to, such as a token realm.
    pub onward: AddressScope,
    /// Whether the response may come from a [restricted](is_restricted) address, in which case
    /// tenants must not see its contents.
    pub is_restricted: bool,
    body: Incoming,
}

impl Response {
    /// The URL in the header `Location`.
    ///
    /// # Errors
    ///
    /// Fails if the header is missing or malformed.
    pub fn location(&self) -> Result<Url, HttpError> {
        let location = self.headers.get(LOCATION).ok_or(HttpError::Url)?;
        self.url
            .join(&String::from_utf8_lossy(location.as_bytes()))
            .map_err(|_| HttpError::Url)
    }

    /// The next bytes of the body, or `None` at its end.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks, or nothing comes for a minute.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        let frame = timeout(IDLE_TIMEOUT, self.body.frame())
            .await
            .map_err(|_| HttpError::Timeout)?;
        // The only frame without data is the trailers, which come last.
        Ok(frame
            .transpose()
            .map_err(HttpError::Protocol)?
            .and_then(|frame| frame.into_data().ok()))
    }

    /// The whole body of a small response.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks, or the body has more than `bytes_max` bytes or takes longer
    /// than a minute.
    pub async fn bytes(mut self, bytes_max: usize) -> Result<Vec<u8>, HttpError> {
        let reading = async {
            let mut bytes = Vec::new();
            while let Some(chunk) = self.chunk().await? {
                if bytes.len() + chunk.len() > bytes_max {
                    return Err(HttpError::TooLarge(bytes_max));
                }
                bytes.extend_from_slice(&chunk);
            }
            Ok(bytes)
        };
        timeout(IDLE_TIMEOUT, reading)
            .await
            .map_err(|_| HttpError::Timeout)?
    }
}

#[derive(Debug)]
struct Connection {
    origin: Origin,
    /// `None` behind a proxy.
    peer: Option<SocketAddr>,
    sender: Http1Sender,
}

/// A client for one task, such as a pull. Its connections close when it and its responses are
/// dropped.
#[derive(Debug)]
pub struct HttpClient {
    tls: TlsClient,
    pool: Mutex<Vec<Connection>>,
}

impl HttpClient {
    /// Creates a client that uses these settings for every `https://` URL.
    pub fn new(tls: TlsClient) -> Self {
        Self {
            tls,
            pool: Mutex::default(),
        }
    }

    /// Sends a request and follows redirects. `scope` applies to the request's URL, and a redirect
    /// never widens it.
    ///
    /// Requests other than GET and HEAD follow only 307 and 308, and only within their origin. Any
    /// other redirect is returned as the response.
    ///
    /// # Errors
    ///
    /// Fails if there is no response. An error status is not a failure.
    pub fn send(
        &self,
        mut request: Request,
        mut scope: AddressScope,
    ) -> BoxFuture<'_, Result<Response, HttpError>> {
        Box::pin(async move {
            for _ in 0..=REDIRECTS_MAX {
                let wait =
                    IDLE_TIMEOUT + Duration::from_secs(request.body.len() as u64 / UPLOAD_RATE_MIN);
                let response = timeout(wait, self.exchange(&request, scope))
                    .await
                    .map_err(|_| HttpError::Timeout)??;
                let is_followed = match response.status.as_u16() {
                    301..=303 => request.is_safe_method(),
                    307 | 308 => true,
                    _ => false,
                };
                if !is_followed {
                    return Ok(response);
                }
                let location = response.location()?;
                // Never send a body or credentials to another origin.
                if location.origin() != request.url.origin() {
                    if !request.is_safe_method() {
                        return Ok(response);
                    }
                    request.headers.remove(AUTHORIZATION);
                }
                request.url = location;
                scope = response.onward;
            }
            Err(HttpError::Redirects)
        })
    }

    async fn exchange(
        &self,
        request: &Request,
        scope: AddressScope,
    ) -> Result<Response, HttpError> {
        // A server may close an idle connection at any moment, so a failure there says nothing
        // about the server.
        if let Some(connection) = self.take(&request.url, scope)
            && let Ok(response) = self.send_over(connection, request, scope).await
        {
            return Ok(response);
        }
        let connection = self.open(&request.url, scope).await?;
        self.send_over(connection, request, scope).await
    }

    async fn send_over(
        &self,
        mut connection: Connection,
        request: &Request,
        scope: AddressScope,
    ) -> Result<Response, HttpError> {
        let response = connection
            .sender
            .send_request(request.encode()?)
            .await
            .map_err(HttpError::Protocol)?;
        let peer = connection.peer;
        self.put_back(connection);
        let (head, body) = response.into_parts();
        Ok(Response {
            status: head.status,
            headers: head.headers,
            url: request.url.clone(),
            onward: scope.onward(peer),
            // Without TLS a response through a proxy may be the proxy's own page, or that of any
            // server that it reaches.
            is_restricted: peer.map_or(request.url.scheme() == "http", |peer| {
                is_restricted(peer.ip())
            }),
            body,
        })
    }

    async fn open(&self, url: &Url, scope: AddressScope) -> Result<Connection, HttpError> {
        let scheme = match url.scheme() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            _ => return Err(HttpError::Url),
        };
        let host = url
            .host_str()
            .ok_or(HttpError::Url)?
            .trim_matches(['[', ']']);
        let port = url.port_or_known_default().ok_or(HttpError::Url)?;
        let Opened { mut stream, peer } = Route::resolve(host, port, scheme, scope)
            .await?
            .open()
            .await?;
        if scheme == Scheme::Https {
            let secured = self.tls.connect(host, stream).await;
            stream =
                Box::new(secured.map_err(|error| HttpError::Handshake(host.to_owned(), error))?);
        }
        let (sender, connection) = http1(stream).await.map_err(HttpError::Protocol)?;
        tokio::spawn(connection);
        Ok(Connection {
            origin: url.origin(),
            peer,
            sender,
        })
    }

    /// Takes a pooled connection whose last response has been read. It may have been opened with
    /// wider permissions, so its peer is checked again.
    fn take(&self, url: &Url, scope: AddressScope) -> Option<Connection> {
        let origin = url.origin();
        let mut pool = self.pool.lock();
        let found = pool.iter().position(|pool| {
            pool.origin == origin
                && pool.sender.is_ready()
                && pool.peer.is_none_or(|peer| scope.allows(peer))
        })?;
        Some(pool.remove(found))
    }

    fn put_back(&self, connection: Connection) {
        let mut pool = self.pool.lock();
        if pool.len() == POOLED_MAX {
            pool.remove(0);
        }
        pool.push(connection);
    }
}
