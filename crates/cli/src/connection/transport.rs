//! The client's transport over the network. It sends each request to one of a cluster's members.
//!
//! A request is never repeated once it may have been sent, because the outcome of a write would be
//! unknown. Proxy variables do not apply.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle::{ClusterResult, ErrorKind};
use coracle_client::Body;
use futures_util::future::BoxFuture;
use http::header::HOST;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri, request};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::ServiceExt as _;

use crate::endpoint::Endpoint;

/// How long the TCP and TLS handshakes may take together, before the next member is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The silence after which TCP probes the server, and the time between the probes. Without them, a
/// watch or a log would wait forever for a machine that has lost its power.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

type BoxError = Box<dyn Error + Send + Sync>;
type Sender = SendRequest<Body>;

/// Why a request has no response.
#[derive(Debug)]
enum SendError {
    /// Nothing was sent, so another member may get the request with this body.
    Connect(BoxError, Body),
    /// The member may have received the request.
    Exchange(hyper::Error),
}

/// The innermost error, because the outer ones only name layers of the client.
fn root_cause(error: &dyn Error) -> String {
    let innermost = coracle_base::causes(error).last();
    innermost.map_or_else(|| error.to_string(), ToString::to_string)
}

fn unreachable(error: &dyn Error) -> coracle::Error {
    let message = format!("the cluster cannot be reached: {}", root_cause(error));
    coracle::Error::new(ErrorKind::Api, message)
}

/// The members of a cluster, in the order in which they are tried.
pub(super) struct Members {
    clients: Vec<HttpClient>,
    /// The index of the one that responded last.
    last: AtomicUsize,
}

impl Members {
    /// Checks the URLs. It does not connect yet.
    pub(super) fn new(endpoints: Vec<Endpoint>) -> Result<Self> {
        let clients = endpoints.into_iter().map(HttpClient::new);
        let clients: Vec<_> = clients.collect::<Result<_>>()?;
        ensure!(!clients.is_empty(), "the cluster has no address");
        let last = AtomicUsize::new(0);
        Ok(Self { clients, last })
    }

    pub(super) fn last_url(&self) -> &str {
        &self.clients[self.last.load(Ordering::Relaxed)].endpoint.url
    }

    /// Sends a request to the member that responded last. Tries another one only if connecting
    /// fails, because then nothing was sent.
    pub(super) fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> BoxFuture<'static, ClusterResult<Response<Body>>> {
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            let first = self.last.load(Ordering::Relaxed);
            let mut failure = None;
            for at in (first..self.clients.len()).chain(0..first) {
                match self.clients[at].send(head.clone(), body).await {
                    Ok(response) => {
                        self.last.store(at, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(SendError::Connect(error, unsent)) => {
                        failure.get_or_insert(unreachable(&*error));
                        body = unsent;
                    }
                    // The request is incomplete, because its file cannot be read.
                    Err(SendError::Exchange(error)) if error.is_user() => {
                        return Err(coracle::Error::new(ErrorKind::Api, root_cause(&error)));
                    }
                    Err(SendError::Exchange(error)) => return Err(unreachable(&error)),
                }
            }
            Err(failure.expect("there is a member"))
        })
    }
}

/// An HTTP/1.1 client of one server.
struct HttpClient {
    endpoint: Endpoint,
    url: Uri,
    authority: Authority,
    /// The connection of the last request, which saves the next one a handshake.
    idle: Mutex<Option<Sender>>,
}

impl HttpClient {
    fn new(endpoint: Endpoint) -> Result<Self> {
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

    async fn send(
        &self,
        mut head: request::Parts,
        body: Body,
    ) -> Result<Response<Body>, SendError> {
        if let Err(error) = self.address(&mut head) {
            return Err(SendError::Connect(error, body));
        }
        let mut request = Request::from_parts(head, body);
        // The last connection is not ready if it is closed, or still carries a response.
        if let Some(mut sender) = self.replace_idle(None).filter(Sender::is_ready) {
            match sender.try_send_request(request).await {
                Ok(response) => return Ok(self.finish(sender, response)),
                Err(mut error) => match error.take_message() {
                    // The server closed the connection before hyper wrote anything.
                    Some(unsent) => request = unsent,
                    None => return Err(SendError::Exchange(error.into_error())),
                },
            }
        }
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await;
        let mut sender = match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(sender) => sender,
            Err(error) => return Err(SendError::Connect(error, request.into_body())),
        };
        let response = sender.send_request(request).await;
        Ok(self.finish(sender, response.map_err(SendError::Exchange)?))
    }

    /// Adds the server's host, the path of its URL and the credentials to a request.
    fn address(&self, head: &mut request::Parts) -> Result<(), BoxError> {
        let base = self.url.path().trim_end_matches('/');
        head.uri = format!("{base}{}", head.uri).parse()?;
        head.headers.insert(HOST, self.authority.as_str().parse()?);
        head.headers.extend(self.endpoint.headers.clone());
        Ok(())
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
        response.map(Body::new)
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
    use coracle_outbound::TlsClient;
    use http::HeaderMap;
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
        let request = Request::get("/version?a=b").body(()).unwrap();
        client.send(request.into_parts().0, Body::empty()).await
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
        assert!(matches!(error, SendError::Exchange(_)), "{error:?}");

        drop(listener);
        let error = get(client).await.unwrap_err();
        assert!(matches!(error, SendError::Connect(..)), "{error:?}");
    }
}
