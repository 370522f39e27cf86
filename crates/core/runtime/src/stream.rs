//! Byte streams to and from pods, which never pass through the node agent.

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;

use coracle_api::Uid;

use crate::OpenError;

/// A bidirectional byte stream with backpressure, independent of any async runtime.
pub type ByteStream = Pin<Box<dyn Duplex>>;

/// A stream that can be read and written.
pub trait Duplex: futures_io::AsyncRead + futures_io::AsyncWrite + Send {}

impl<T: futures_io::AsyncRead + futures_io::AsyncWrite + Send> Duplex for T {}

/// The target of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamSpec {
    /// A TCP connection to one of a pod's ports.
    Port {
        pod: Uid,
        port: u16,
        /// The client's address, if known. Port 0 means any port. A loopback address means that the
        /// client is inside the pod.
        from: Option<SocketAddr>,
    },
    /// A bidirectional channel for UDP datagrams to a pod's port. Each datagram has a two-byte,
    /// big-endian length prefix.
    Datagrams {
        pod: Uid,
        port: u16,
        /// The sender's address, with the same meaning as for `Port`.
        from: Option<SocketAddr>,
    },
}

/// The error of a stream whose service stopped between requests. The service has not processed any
/// bytes sent since its last response, so the caller may resend them to another endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the service is shutting down, and has not started on the request")]
pub struct Drained;

impl Drained {
    /// Returns whether a stream error was caused by draining.
    pub fn is_cause_of(error: &std::io::Error) -> bool {
        error
            .get_ref()
            .and_then(|cause| cause.downcast_ref::<Self>())
            .is_some()
    }
}

impl From<Drained> for std::io::Error {
    fn from(drained: Drained) -> Self {
        Self::new(std::io::ErrorKind::ConnectionAborted, drained)
    }
}

/// A future in which a runtime serves a client until the connection closes. If it returns the
/// client, the caller must find another endpoint for it.
pub type Serving = Pin<Box<dyn Future<Output = Option<Unserved>> + Send>>;

/// A client whose service stopped before starting on its next request, if there was one.
pub struct Unserved {
    pub client: ByteStream,
    /// The bytes read from the client that the service has not processed.
    pub sent: Vec<u8>,
}

impl fmt::Debug for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unserved")
            .field("sent", &self.sent.len())
            .finish_non_exhaustive()
    }
}

/// The destination of a guest's connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// A name or an address, as the guest specified it.
    pub host: String,
    pub port: u16,
}

/// A future that resolves to a connection.
pub type Connecting = Pin<Box<dyn Future<Output = Result<ByteStream, OpenError>> + Send>>;

/// A connection for a guest's HTTP requests.
pub struct HttpConnection {
    /// The stream, with TLS already applied if the request asked for it.
    pub stream: ByteStream,
    /// Whether the TLS handshake negotiated HTTP/2.
    pub is_http2: bool,
    /// Whether the same container may send further requests on the connection.
    pub is_reusable: bool,
}

impl fmt::Debug for HttpConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpConnection")
            .field("is_http2", &self.is_http2)
            .finish_non_exhaustive()
    }
}

/// The reason why a connection for a guest's HTTP request failed. Each message is meant for the
/// container's log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpConnectError {
    /// The dial failed.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The pod names a CA or client certificate that the host cannot read, or the host's proxy did
    /// not provide a connection.
    #[error("{0}")]
    Configuration(String),
    /// The host rejected the server's certificate.
    #[error("{0}")]
    Certificate(String),
    /// The TLS handshake failed for another reason.
    #[error("{0}")]
    Handshake(String),
}

/// A future that resolves to a connection for HTTP requests.
pub type ConnectingHttp =
    Pin<Box<dyn Future<Output = Result<HttpConnection, HttpConnectError>> + Send>>;

/// A future that resolves to a connection, with TLS already applied if it was asked for.
pub type ConnectingStream =
    Pin<Box<dyn Future<Output = Result<ByteStream, HttpConnectError>> + Send>>;
