//! HTTP, HTTPS, TCP and gRPC probes over a pod's network, shared by every runtime. The messages
//! match the kubelet's.
//!
//! The runtime opens the connections, so this crate knows neither sockets nor pods. `coracle-node`
//! schedules the probes and acts on their results.

mod grpc;
mod http;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use coracle_runtime::{ByteStream, Connecting, ProbeAction, ProbeResult};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

/// How long a TCP probe's connection stays open for what the server sends. It is the shortest
/// period of a probe, so these connections do not accumulate.
const LINGER: Duration = Duration::from_secs(1);
/// How many bytes a TCP probe discards in that time.
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// Opens the connections for a probe.
pub trait Connect: Send + Sync {
    /// Connects to a port on `host`, or on the pod if `host` is `None`.
    fn connect(&self, host: Option<&str>, port: u16) -> Connecting;
}

impl<F: Fn(Option<&str>, u16) -> Connecting + Send + Sync> Connect for F {
    fn connect(&self, host: Option<&str>, port: u16) -> Connecting {
        self(host, port)
    }
}

/// Probes the pod at `address`. An exec probe is an error here, because each runtime handles those
/// itself.
pub fn probe(
    connect: &dyn Connect,
    address: IpAddr,
    action: ProbeAction,
    timeout: Duration,
) -> Pin<Box<dyn Future<Output = ProbeResult> + Send + '_>> {
    // Boxed, so that each runtime does not compile the HTTP clients again.
    Box::pin(run(connect, address, action, timeout))
}

async fn run(
    connect: &dyn Connect,
    address: IpAddr,
    action: ProbeAction,
    timeout: Duration,
) -> ProbeResult {
    match action {
        ProbeAction::Http {
            host,
            port,
            path,
            https,
            headers,
        } => {
            let get = http::Get {
                host: host.as_deref(),
                port,
                path: &path,
                https,
                headers: &headers,
            };
            http::probe(connect, address, &get, timeout).await
        }
        ProbeAction::Tcp { host, port } => {
            match tokio::time::timeout(timeout, connect.connect(host.as_deref(), port)).await {
                Ok(Ok(stream)) => {
                    tokio::spawn(tokio::time::timeout(LINGER, close_gracefully(stream)));
                    ProbeResult::Success
                }
                Ok(Err(error)) => ProbeResult::Failure(error.message),
                Err(_) => {
                    let at = authority(address, host.as_deref(), port);
                    ProbeResult::Failure(format!("dial tcp {at}: i/o timeout"))
                }
            }
        }
        ProbeAction::Grpc { port, service } => {
            grpc::probe(connect, address, port, &service, timeout).await
        }
        ProbeAction::Exec { .. } => {
            ProbeResult::Error("a command is not run over the network".into())
        }
    }
}

/// Ends a TCP probe's half of the connection, and discards what the server sends. A server that
/// responds to every connection would otherwise fail to write, and log that at every probe.
async fn close_gracefully(stream: ByteStream) -> std::io::Result<u64> {
    let mut stream = stream.compat();
    stream.shutdown().await?;
    tokio::io::copy(&mut stream.take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
}

/// Formats a probe's target as `host:port`, for messages and the `Host` header.
pub fn authority(address: IpAddr, host: Option<&str>, port: u16) -> String {
    match host {
        Some(host) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
        Some(host) => format!("{host}:{port}"),
        None => SocketAddr::new(address, port).to_string(),
    }
}

/// Adds a leading slash to a path that lacks one.
pub fn rooted(path: &str) -> String {
    if path.starts_with('/') {
        path.to_owned()
    } else {
        format!("/{path}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_can_respond_to_the_connection_of_a_tcp_probe() {
        use tokio_util::compat::TokioAsyncReadCompatExt as _;

        let (client, mut server) = tokio::io::duplex(64);
        let client = std::sync::Mutex::new(Some(client));
        let connect = |_: Option<&str>, _: u16| -> Connecting {
            let stream: ByteStream = Box::pin(client.lock().unwrap().take().unwrap().compat());
            Box::pin(std::future::ready(Ok(stream)))
        };
        let action = ProbeAction::Tcp {
            host: None,
            port: 80,
        };
        let result = probe(&connect, [10, 42, 0, 2].into(), action, LINGER).await;
        assert_eq!(result, ProbeResult::Success);
        assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), 0);
        server.write_all(b"HTTP/1.1 200 OK").await.unwrap();
    }

    #[test]
    fn an_ipv6_host_is_written_in_brackets() {
        let address = [10, 42, 0, 2].into();
        assert_eq!(authority(address, Some("fd00::1"), 80), "[fd00::1]:80");
        assert_eq!(authority(address, Some("192.0.2.1"), 80), "192.0.2.1:80");
        assert_eq!(authority(address, Some("web"), 80), "web:80");
    }
}
