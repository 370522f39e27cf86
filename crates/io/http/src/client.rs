//! The client side of a connection.
//!
//! hyper's client is generic over the stream and the request body, and each combination is compiled
//! separately. These functions box both and return boxed futures, so that the client is compiled
//! once, in this crate. The cost is a virtual call for each read, write and frame.

use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::body::BoxBody;

/// A stream of bytes in both directions.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// An open connection to a server, with or without TLS.
pub type Stream = Box<dyn Transport>;

/// Sends the requests of an HTTP/1.1 connection, one after another.
pub type Http1Sender = http1::SendRequest<BoxBody>;

/// Sends the requests of an HTTP/2 connection. Clones send concurrently.
pub type Http2Sender = http2::SendRequest<BoxBody>;

/// The settings of an HTTP/2 connection.
pub type Http2Builder = http2::Builder<TokioExecutor>;

/// Does the IO of a connection, and completes when the connection closes or is upgraded. Requests
/// make progress only while it is polled, so most callers spawn it.
pub type Connection = BoxFuture<'static, hyper::Result<()>>;

/// The settings of an HTTP/1.1 connection.
pub type Http1Builder = http1::Builder;

/// Starts HTTP/1.1 on a stream. After a response with status 101, [`hyper::upgrade::on`] returns
/// the stream.
pub fn http1(stream: Stream) -> BoxFuture<'static, hyper::Result<(Http1Sender, Connection)>> {
    http1_with(Http1Builder::new(), stream)
}

/// Like [`http1()`], with the given settings.
pub fn http1_with(
    settings: Http1Builder,
    stream: Stream,
) -> BoxFuture<'static, hyper::Result<(Http1Sender, Connection)>> {
    Box::pin(async move {
        let (sender, connection) = settings.handshake(TokioIo::new(stream)).await?;
        let connection: Connection = Box::pin(connection.with_upgrades());
        Ok((sender, connection))
    })
}

/// Starts HTTP/2 on a stream, with hyper's default settings.
///
/// # Errors
///
/// Fails if the connection preface cannot be sent.
pub fn http2(stream: Stream) -> BoxFuture<'static, hyper::Result<(Http2Sender, Connection)>> {
    http2_with(Http2Builder::new(TokioExecutor::new()), stream)
}

/// Like [`http2()`], with the given settings.
pub fn http2_with(
    settings: Http2Builder,
    stream: Stream,
) -> BoxFuture<'static, hyper::Result<(Http2Sender, Connection)>> {
    Box::pin(async move {
        let (sender, connection) = settings.handshake(TokioIo::new(stream)).await?;
        let connection: Connection = Box::pin(connection);
        Ok((sender, connection))
    })
}

/// Sends a single HTTP/1.1 request, and returns as soon as the head of the response arrives.
///
/// A task of the current tokio runtime drives the connection until the response is read or dropped.
///
/// # Errors
///
/// Fails if the connection breaks, or the server does not speak HTTP.
pub fn send_once(
    stream: Stream,
    request: Request<BoxBody>,
) -> BoxFuture<'static, hyper::Result<Response<Incoming>>> {
    Box::pin(async move {
        let (mut sender, connection) = http1(stream).await?;
        tokio::spawn(connection);
        sender.send_request(request).await
    })
}
