//! The Ingress listeners: HTTP/1.1 and HTTP/2, with and without TLS, with limits on untrusted
//! connections.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_http::body::{WakeOnEnd, boxed};
use coracle_runtime::budget::Owner;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Shared;
use super::proxy::{Client, Switched};
use crate::exposure::Drain;
use crate::{accept, discard_unread};

/// The maximum number of concurrent connections per listener.
const CONNECTIONS_MAX: usize = 4096;
/// The maximum number of concurrent streams on an HTTP/2 connection.
const STREAMS_MAX: u32 = 250;
/// How long a client may take for its TLS handshake, and for the head of a request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long requests in flight may take to finish after the listener closes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client's connection. With one type for both kinds, hyper's servers are compiled only once.
type Stream = Either<accept::Connection, TlsStream<accept::Connection>>;

/// Accepts connections until `closed` is canceled, using TLS if there is an acceptor.
pub(super) async fn serve(
    shared: Arc<Shared>,
    listener: TcpListener,
    acceptor: Option<TlsAcceptor>,
    closed: CancellationToken,
) {
    let Ok(own) = listener.local_addr() else {
        return;
    };
    let serve = |stream, from| {
        let shared = Arc::clone(&shared);
        let acceptor = acceptor.clone();
        let closed = closed.clone();
        async move { connection(&shared, stream, from, own.port(), acceptor, &closed).await }
    };
    let owner = Owner::new("listener", "", "ingress");
    let exposure = &shared.proxy.plane.exposure;
    exposure
        .accept(&listener, CONNECTIONS_MAX, owner, &closed, serve)
        .await;
}

async fn connection(
    shared: &Arc<Shared>,
    stream: accept::Connection,
    from: SocketAddr,
    port: u16,
    acceptor: Option<TlsAcceptor>,
    closed: &CancellationToken,
) {
    let _ = stream.socket().set_nodelay(true);
    let client = Client {
        address: from.ip().to_canonical(),
        port,
        is_https: acceptor.is_some(),
    };
    let drain = shared.proxy.plane.exposure.drain_of(stream.socket());
    let stream = match acceptor {
        None => Either::Left(stream),
        Some(acceptor) => {
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
                Ok(Ok(stream)) => Either::Right(stream),
                Ok(Err(error)) => {
                    return tracing::debug!(%from, %error, "a TLS handshake with an Ingress failed");
                }
                Err(_) => {
                    return tracing::debug!(%from, "a TLS handshake with an Ingress took too long");
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = drain.requests_expired() => {}
        () = requests(shared, stream, client, closed, &drain) => {}
    }
}

async fn requests(
    shared: &Arc<Shared>,
    stream: Stream,
    client: Client,
    closed: &CancellationToken,
    drain: &Drain,
) {
    // Upgraded requests run in their own tasks, but still count against the connection's slot.
    let switched = Switched {
        running: TaskTracker::new(),
        closed: closed.child_token(),
    };
    // They must also stop when the connection loses its slot, which drops this future.
    let _ends_switched = switched.closed.clone().drop_guard();
    let service = service_fn(|request: http::Request<Incoming>| {
        drain.note_request();
        let shared = Arc::clone(shared);
        let switched = switched.clone();
        discard_unread(request, move |request| async move {
            let routes = shared.routes();
            let request = request.map(|body| boxed(WakeOnEnd::new(body)));
            let response = shared
                .proxy
                .respond(&routes, client, &switched, request)
                .await;
            Ok::<_, Infallible>(response.map(WakeOnEnd::new))
        })
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        biased;
        result = connection.as_mut() => {
            if let Err(error) = result {
                tracing::debug!(%error, "a connection to an Ingress ended");
            }
            switched.running.close();
            return switched.running.wait().await;
        }
        // This token also follows `closed`.
        () = switched.closed.cancelled() => if !closed.is_cancelled() {
            return tracing::debug!(%client.address, "a client of an Ingress has stopped reading");
        },
        () = drain.closing() => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = tokio::time::timeout(EXIT_TIMEOUT, connection).await;
}
