//! The listening socket: TLS, HTTP/1.1 and HTTP/2 on one port, with limits on unauthenticated
//! connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use coracle_credentials::keyring::{Credential, Holder};
use coracle_credentials::tls::Expiry;
use coracle_credentials::tls::{CertificateAuthority, ServerCertificate};
use coracle_member_handle::{Error, ErrorKind};
use coracle_network::discard_unread;
use coracle_network::exposure::Drain;
use coracle_peers::credentials::{CONTROL, is_peer};
use coracle_peers::{Network, ReadAhead, Transport, unbuffered};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::TaskTracker;

use super::connections::{Connections, Reserved};
use super::repoll::repoll;
use super::request_body::WINDOW_BYTES;
use super::stall::{StallTracker, Watched};
use super::{CertificateUser, RemoteClient};
use crate::api_server::faults::TestClientInfo;
use crate::http::HttpServer;

/// How long a client may take for its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to send a request's headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle time before TCP keepalive starts, and the interval of its probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum size and number of a request's headers.
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 128;
/// The interval of the check for stalled bodies.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of streams per HTTP/2 connection. client-go runs one watch per kind over a
/// single connection.
const STREAMS_MAX: u32 = 1000;
/// How long requests in flight may take once the member is stopping.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Binds the address, or explains in one line why that failed.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, Error> {
    TcpListener::bind(address).await.map_err(|source| {
        let hint = match source.kind() {
            std::io::ErrorKind::AddrInUse => {
                "; another program listens there, so choose another with --listen ADDR:PORT"
            }
            std::io::ErrorKind::PermissionDenied => "; this user may not use that port",
            _ => "",
        };
        Error::new(
            ErrorKind::Listen,
            format!("cannot listen on {address}: {source}{hint}"),
        )
        .because(source)
    })
}

/// The endpoints behind the socket: the API server, and the member's peer network.
#[derive(Clone, Debug)]
pub struct Endpoints {
    pub certificate: Arc<ServerCertificate>,
    /// A test suite's TLS configuration, which overrides `certificate`.
    pub substitute: Option<Arc<rustls::ServerConfig>>,
    pub network: Option<Arc<Network>>,
    /// The test client to which all requests on this socket belong.
    pub test_client: Option<TestClientInfo>,
}

/// Accepts connections until the cluster stops.
pub fn serve(
    server: Arc<HttpServer>,
    listener: TcpListener,
    endpoints: Endpoints,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        #[cfg(unix)]
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        #[cfg(not(unix))]
        let descriptors = None;
        let connections = Connections::new(server.access.requests.limits(), descriptors);
        let tasks = TaskTracker::new();
        let exposure = &server.api.data_plane.exposure;
        let mut draining = Box::pin(exposure.follow_drain(&listener).fuse());
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = &mut draining => continue,
                () = server.replica.shutdown.cancelled() => break,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // This usually means that file descriptors have run out, so give others time to
                    // close theirs.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let Some(guard) = connections.enter(from.ip()) else {
                tracing::debug!(%from, "too many connections are open");
                continue;
            };
            let drain = Arc::new(exposure.drain_of(&stream));
            let endpoints = endpoints.clone();
            let server = Arc::clone(&server);
            coracle_os::task::spawn(tasks.track_future(async move {
                let reserved = guard.reserved.clone();
                tokio::select! {
                    biased;
                    () = drain.requests_expired() => {}
                    () = guard.displaced() => {}
                    () = connection(&server, endpoints, stream, from, reserved, &drain) => {}
                }
            }));
        }
        drop(draining);
        drop(listener);
        // The process is about to exit, and the request that has removed this member may still be
        // waiting for its response.
        if server.supervisor.removed.load(Ordering::Relaxed) {
            tasks.close();
            let _ = tokio::time::timeout(SHUTDOWN_GRACE, tasks.wait()).await;
        }
    })
}

/// Tells a client that has used `http://` so. It could not read a TLS alert.
async fn refuse_plain_http(stream: &mut TcpStream) -> std::io::Result<()> {
    const BODY: &str = "Client sent an HTTP request to an HTTPS server. Use https://; `coracle credentials` prints the CA and a token.\n";
    // A request begins with its method, and a TLS record with a control character.
    let mut first = [0];
    stream.peek(&mut first).await?;
    if !first[0].is_ascii_uppercase() {
        return Ok(());
    }
    let length = BODY.len();
    let response = format!("HTTP/1.0 400 Bad Request\r\nContent-Length: {length}\r\n\r\n{BODY}");
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread data would reset the connection and lose the response. The handshake's
    // timeout limits this.
    tokio::io::copy(stream, &mut tokio::io::sink()).await?;
    Err(std::io::Error::other("the client uses plain HTTP"))
}

/// Performs the TLS handshake. For a peer connection, also returns the peer network.
async fn tls_handshake(
    endpoints: Endpoints,
    authority: &CertificateAuthority,
    mut stream: TcpStream,
) -> std::io::Result<(TlsStream<ReadAhead<Transport>>, Option<Arc<Network>>)> {
    refuse_plain_http(&mut stream).await?;
    // Peers and clients share the port but trust different CAs, so read the ClientHello before
    // choosing a configuration.
    let start = LazyConfigAcceptor::new(
        rustls::server::Acceptor::default(),
        unbuffered(Transport::Left(stream)),
    )
    .await?;
    let api = endpoints
        .substitute
        .map_or_else(|| endpoints.certificate.config(authority), Ok);
    match endpoints.network.filter(|_| is_peer(&start.client_hello())) {
        Some(network) => {
            let config = Arc::clone(&network.credentials.server);
            Ok((start.into_stream(config).await?, Some(network)))
        }
        None => Ok((
            start
                .into_stream(api.map_err(std::io::Error::other)?)
                .await?,
            None,
        )),
    }
}

async fn connection(
    server: &Arc<HttpServer>,
    endpoints: Endpoints,
    stream: TcpStream,
    from: SocketAddr,
    reserved: Option<Arc<Reserved>>,
    drain: &Arc<Drain>,
) {
    let _ = stream.set_nodelay(true);
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    let identity = server.api.keyring.identity();
    let test_client = endpoints.test_client.clone();
    let handshake = tokio::time::timeout(
        HANDSHAKE_TIMEOUT,
        tls_handshake(endpoints, &identity.ca, stream),
    );
    let stream = match handshake.await {
        Ok(Ok((stream, Some(network)))) => {
            // Keep only control connections. A member's other connections carry pod traffic, which
            // could fill the reserve.
            if let Some(reserved) =
                reserved.filter(|_| stream.get_ref().1.alpn_protocol() == Some(CONTROL))
            {
                reserved.keep();
            }
            return network.accept(stream, from).await;
        }
        Ok(Ok((stream, None))) => stream,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => return tracing::debug!("TLS handshake took too long"),
    };
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let user = certificate.and_then(|certificate| {
        let user = coracle_credentials::tls::user_of(certificate)?;
        let holder = Holder::User {
            name: user.name.clone(),
            signed_at: coracle_credentials::tls::signed_at(certificate),
        };
        Some((
            CertificateUser {
                user,
                expires: coracle_credentials::tls::end_of(certificate)?,
            },
            Credential::new(&*identity, holder),
        ))
    });
    let expiry = certificate.and_then(|der| Expiry::of(der, server.replica.now().wall));
    let stall_tracker = Arc::new(StallTracker::default());
    let stall = server.access.requests.limits().stall;
    let outside = RemoteClient {
        stall_tracker: Arc::clone(&stall_tracker),
        from: from.ip(),
    };
    let own = Arc::clone(server);
    let own_drain = Arc::clone(drain);
    let service =
        hyper::service::service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
            own_drain.note_request();
            request.extensions_mut().insert(Arc::clone(&own_drain));
            request.extensions_mut().insert(outside.clone());
            if let Some(expiry) = expiry {
                request.extensions_mut().insert(expiry);
            }
            if let Some((user, credential)) = &user {
                request.extensions_mut().insert(credential.clone());
                request.extensions_mut().insert(user.clone());
            }
            if let Some(reserved) = &reserved {
                request.extensions_mut().insert(Arc::clone(reserved));
            }
            if let Some(test_client) = &test_client {
                request.extensions_mut().insert(test_client.clone());
            }
            let is_head = request.method() == http::Method::HEAD;
            let own = Arc::clone(&own);
            // Boxing keeps hyper from copying the large future. The body of a HEAD response is
            // removed because hyper would send it over HTTP/2.
            discard_unread(request, |request| {
                Box::pin(super::respond(own, request.map(Body::new)))
            })
            .map(move |response| {
                Ok::<_, !>(if is_head {
                    response.map(|_| Body::empty())
                } else {
                    response
                })
            })
        });
    let builder = http_builder();
    let stream = TokioIo::new(Watched::new(stream, Arc::clone(&stall_tracker), stall));
    let connection = builder.serve_connection_with_upgrades(stream, service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        () = stalled(&stall_tracker, stall) => return tracing::debug!("a client stopped reading its response"),
        result = repoll(connection.as_mut()) => {
            if let Err(error) = result {
                tracing::debug!(error = %error, "connection ended");
            }
            return;
        }
        () = server.replica.shutdown.cancelled() => {}
        () = drain.closing() => {}
    }
    // The member is stopping. Give requests in flight a moment to finish.
    connection.as_mut().graceful_shutdown();
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, connection).await;
}

fn http_builder() -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    builder
}

/// Completes when one of the connection's response bodies stalls.
async fn stalled(stall_tracker: &StallTracker, longest: Duration) {
    let mut checks = tokio::time::interval(STALL_CHECK_INTERVAL.min(longest));
    loop {
        checks.tick().await;
        if stall_tracker.is_stalled(longest) {
            return;
        }
    }
}
