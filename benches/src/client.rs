//! An external client. It runs in its own process, so that its CPU time is not counted as the
//! server's.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use coracle::Cluster;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The argument that runs the bench binary as this client.
pub const ARGUMENT: &str = "client";

/// The client's work and its server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
    pub(crate) ca_certificate: String,
    pub(crate) reads: Reads,
}

/// A path to read repeatedly over one connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reads {
    pub(crate) version: Version,
    pub(crate) times: usize,
    pub(crate) path: String,
    pub(crate) accept: String,
}

/// The version of HTTP that a connection speaks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Version {
    Http1,
    Http2,
}

/// Runs the client in a separate process. Returns the duration of each read, and the size of the
/// last response.
pub(crate) fn run(cluster: &Cluster, reads: Reads) -> anyhow::Result<(Vec<Duration>, usize)> {
    let order = Order {
        address: cluster.address().context("the cluster listens")?,
        token: cluster.token(),
        ca_certificate: cluster.ca_certificate(),
        reads,
    };
    let mut child = Command::new(std::env::current_exe()?)
        .arg(ARGUMENT)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start the client")?;
    child
        .stdin
        .take()
        .context("the client's stdin is piped")?
        .write_all(&serde_json::to_vec(&order)?)?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "the client failed");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The client's entry point. Reads the work from stdin and writes the result to stdout.
#[expect(clippy::print_stdout, reason = "the reply to the parent process")]
pub fn main() -> anyhow::Result<()> {
    let mut text = Vec::new();
    std::io::stdin().read_to_end(&mut text)?;
    let order: Order = serde_json::from_slice(&text)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let measured = runtime.block_on(read(&order, &order.reads))?;
    let response = serde_json::to_string(&measured)?;
    println!("{response}");
    Ok(())
}

/// Opens a connection that offers only the given HTTP version.
#[expect(
    deprecated,
    reason = "ring stays the provider: see design/dependencies.md"
)]
pub(crate) async fn connect(
    order: &Order,
    version: Version,
) -> anyhow::Result<TokioIo<TlsStream<TcpStream>>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(
        order.ca_certificate.as_bytes(),
    )?)?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = match version {
        Version::Http1 => vec![b"http/1.1".to_vec()],
        Version::Http2 => vec![b"h2".to_vec()],
    };
    let stream = TcpStream::connect(order.address).await?;
    stream.set_nodelay(true)?;
    let tls = tokio_rustls::TlsConnector::from(Arc::new(tls));
    Ok(TokioIo::new(
        tls.connect(ServerName::from(order.address.ip()), stream)
            .await?,
    ))
}

/// Builds a request head in the form that the HTTP version requires.
pub(crate) fn request(
    order: &Order,
    version: Version,
    method: &str,
    path: &str,
) -> http::request::Builder {
    let builder = http::Request::builder()
        .method(method)
        .header("authorization", format!("Bearer {}", order.token));
    match version {
        Version::Http1 => builder.uri(path).header("host", "localhost"),
        Version::Http2 => builder
            .version(http::Version::HTTP_2)
            .uri(format!("https://{}{path}", order.address)),
    }
}

/// The sending half of a connection.
enum Sender {
    Http1(hyper::client::conn::http1::SendRequest<Full<Bytes>>),
    Http2(hyper::client::conn::http2::SendRequest<Full<Bytes>>),
}

impl Sender {
    /// Sends a request once the connection is ready for it.
    async fn send(
        &mut self,
        request: http::Request<Full<Bytes>>,
    ) -> hyper::Result<http::Response<Incoming>> {
        match self {
            Self::Http1(sender) => {
                sender.ready().await?;
                sender.send_request(request).await
            }
            Self::Http2(sender) => {
                sender.ready().await?;
                sender.send_request(request).await
            }
        }
    }
}

async fn read(order: &Order, reads: &Reads) -> anyhow::Result<(Vec<Duration>, usize)> {
    /// The stream window size of Go's HTTP/2 client.
    const WINDOW: u32 = 4 << 20;
    let io = connect(order, reads.version).await?;
    let mut sender = match reads.version {
        Version::Http1 => {
            let (sender, connection) = hyper::client::conn::http1::handshake(io).await?;
            tokio::spawn(connection);
            Sender::Http1(sender)
        }
        Version::Http2 => {
            let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            builder
                .initial_stream_window_size(WINDOW)
                .initial_connection_window_size(1 << 30);
            let (sender, connection) = builder.handshake(io).await?;
            tokio::spawn(connection);
            Sender::Http2(sender)
        }
    };
    let mut times = Vec::new();
    let mut size = 0;
    for _ in 0..reads.times {
        let request = request(order, reads.version, "GET", &reads.path)
            .header("accept", &reads.accept)
            .body(Full::default())?;
        let started = Instant::now();
        let response = sender.send(request).await?;
        ensure!(
            response.status() == http::StatusCode::OK,
            "{}",
            response.status()
        );
        let mut body = response.into_body();
        size = 0;
        while let Some(frame) = body.frame().await {
            size += frame?.data_ref().map_or(0, Bytes::len);
        }
        times.push(started.elapsed());
    }
    Ok((times, size))
}
