//! Sends one HTTP request to one member, over the network or inside this process.
//!
//! A request is never repeated once it may have been sent, because the outcome of a write would be
//! unknown. Proxy variables do not apply.

use std::error::Error;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use coracle::ApiClient;
use coracle_outbound::TlsClient;
use http::header::HOST;
use http::uri::{Authority, Scheme};
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::ServiceExt as _;

use super::upload::{Upload, UploadBody};

/// How long the TCP and TLS handshakes may take together, before the next member is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The silence after which TCP probes the server, and the time between the probes. Without them, a
/// watch or a log would wait forever for a machine that has lost its power.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

type BoxError = Box<dyn Error + Send + Sync>;
type Outgoing = Either<Full<Bytes>, UploadBody>;
type Sender = SendRequest<Outgoing>;

/// The body of a request.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Bytes(Bytes),
    File(Upload),
}

/// The unread body of a response.
pub(super) type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// Nothing was sent, so another member may get the request.
    #[error("the cluster cannot be reached: {}", root_cause(&**.0))]
    Connect(BoxError),
    /// The member may have received the request.
    #[error("the cluster cannot be reached: {}", root_cause(.0))]
    Exchange(hyper::Error),
    /// The request is incomplete, because its file cannot be read.
    #[error("{}", root_cause(&**.0))]
    File(BoxError),
}

impl From<hyper::Error> for SendError {
    fn from(error: hyper::Error) -> Self {
        if error.is_user() {
            Self::File(error.into())
        } else {
            Self::Exchange(error)
        }
    }
}

/// The innermost error, because the outer ones only name layers of the client.
fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// The transport to one member.
pub(super) enum Transport {
    InProcess(ApiClient),
    Network(Box<HttpClient>),
}

impl Transport {
    /// Sends a request whose URI is a path with an optional query.
    pub(super) async fn send(
        &self,
        request: Request<Content>,
    ) -> Result<Response<Body>, SendError> {
        match self {
            Self::InProcess(client) => {
                let (head, content) = request.into_parts();
                let bytes = match content {
                    Content::Bytes(bytes) => Ok(bytes),
                    Content::File(file) => file.read(file.length),
                };
                let bytes = bytes.map_err(|error| SendError::File(error.into()))?;
                let response = client
                    .send(Request::from_parts(head, Full::new(bytes)))
                    .await;
                Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
            }
            Self::Network(client) => client.send(request).await,
        }
    }
}

/// A server's URL, and how a client authenticates it and itself.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    /// An `https://` URL, or an `http://` one such as that of `kubectl proxy`.
    pub(crate) url: String,
    pub(crate) tls: TlsClient,
    /// The name that the server's certificate must have, if it is not the URL's host.
    pub(crate) tls_server_name: Option<String>,
    /// Headers for every request, such as `Authorization`.
    pub(crate) headers: HeaderMap,
}

/// An HTTP/1.1 client of one server.
pub(super) struct HttpClient {
    endpoint: Endpoint,
    url: Uri,
    authority: Authority,
    /// The connection of the last request, which saves the next one a handshake.
    idle: Mutex<Option<Sender>>,
}

impl HttpClient {
    /// Checks the URL. It does not connect yet.
    pub(super) fn new(endpoint: Endpoint) -> Result<Self> {
        let invalid = || format!("{:?} is not a valid server URL", endpoint.url);
        let url: Uri = endpoint.url.parse().with_context(invalid)?;
        let authority = url.authority().cloned().with_context(invalid)?;
        ensure!(
            matches!(url.scheme_str(), Some("https" | "http")),
            invalid()
        );
        Ok(Self {
            endpoint,
            url,
            authority,
            idle: Mutex::default(),
        })
    }

    async fn send(&self, request: Request<Content>) -> Result<Response<Body>, SendError> {
        let mut request = self.address(request).map_err(SendError::Connect)?;
        // The last connection is not ready if it is closed, or still carries a response.
        if let Some(mut sender) = self.replace_idle(None).filter(Sender::is_ready) {
            match sender.try_send_request(request).await {
                Ok(response) => return Ok(self.finish(sender, response)),
                Err(mut error) => match error.take_message() {
                    // The server closed the connection before hyper wrote anything.
                    Some(unsent) => request = unsent,
                    None => return Err(error.into_error().into()),
                },
            }
        }
        let mut sender = tokio::time::timeout(CONNECT_TIMEOUT, self.connect())
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(SendError::Connect)?;
        let response = sender.send_request(request).await?;
        Ok(self.finish(sender, response))
    }

    /// Adds the server's host, the path of its URL and the credentials to a request.
    fn address(&self, request: Request<Content>) -> Result<Request<Outgoing>, BoxError> {
        let (head, content) = request.into_parts();
        let mut request = match content {
            Content::Bytes(bytes) => Request::from_parts(head, Either::Left(Full::new(bytes))),
            Content::File(file) => file.request(head).map(Either::Right),
        };
        let base = self.url.path().trim_end_matches('/');
        *request.uri_mut() = format!("{base}{}", request.uri()).parse()?;
        let headers = request.headers_mut();
        headers.insert(HOST, self.authority.as_str().parse()?);
        headers.extend(self.endpoint.headers.clone());
        Ok(request)
    }

    async fn connect(&self) -> Result<Sender, BoxError> {
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE));
        connector.set_keepalive_retries(Some(KEEPALIVE_PROBES));
        let stream = connector.oneshot(self.url.clone()).await?.into_inner();
        if self.url.scheme() == Some(&Scheme::HTTP) {
            return handshake(stream).await;
        }
        let host = self.authority.host().trim_matches(['[', ']']);
        let name = self.endpoint.tls_server_name.as_deref().unwrap_or(host);
        handshake(self.endpoint.tls.connect(name, stream).await?).await
    }

    fn finish(&self, sender: Sender, response: Response<hyper::body::Incoming>) -> Response<Body> {
        self.replace_idle(Some(sender));
        response.map(|body| body.map_err(Into::into).boxed_unsync())
    }

    fn replace_idle(&self, sender: Option<Sender>) -> Option<Sender> {
        let mut idle = self.idle.lock();
        std::mem::replace(&mut idle, sender)
    }
}

async fn handshake<S>(stream: S) -> Result<Sender, BoxError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task exits once the sender and the last response are dropped.
    coracle_os::task::spawn(connection);
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn client(url: String) -> Arc<HttpClient> {
        let endpoint = Endpoint {
            url,
            tls: TlsClient::unverified(),
            tls_server_name: None,
            headers: HeaderMap::new(),
        };
        Arc::new(HttpClient::new(endpoint).unwrap())
    }

    async fn get(client: Arc<HttpClient>) -> Result<Response<Body>, SendError> {
        let request = Request::get("/version?a=b").body(Bytes::new()).unwrap();
        client.send(request.map(Content::Bytes)).await
    }

    async fn read_head(stream: &mut BufReader<TcpStream>) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
        }
        head
    }

    #[tokio::test]
    async fn a_request_goes_below_the_path_of_the_url() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let response = tokio::spawn(get(client(format!("http://{address}/cluster/"))));
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        assert_eq!(
            read_head(&mut stream).await,
            format!("GET /cluster/version?a=b HTTP/1.1\r\nhost: {address}\r\n\r\n")
        );
        stream.write_all(b"HTTP/1.1 204 \r\n\r\n").await.unwrap();
        assert_eq!(response.await.unwrap().unwrap().status(), 204);
    }

    #[tokio::test]
    async fn only_a_request_that_was_never_sent_may_go_to_another_member() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = client(format!("http://{}", listener.local_addr().unwrap()));
        let response = tokio::spawn(get(Arc::clone(&client)));
        read_head(&mut BufReader::new(listener.accept().await.unwrap().0)).await;
        let error = response.await.unwrap().unwrap_err();
        assert!(matches!(error, SendError::Exchange(_)), "{error}");

        drop(listener);
        let error = get(client).await.unwrap_err();
        assert!(matches!(error, SendError::Connect(_)), "{error}");
    }
}
