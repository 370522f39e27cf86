//! Opens a TCP connection to another member, and secures it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_engine::membership::Verdict;
use coracle_raft::MemberId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::{GONE_AFTER, GREETING_WAIT, Network, Stream, timed_out};
use crate::credentials::{self, BULK, VOLUMES};
use crate::paths::Transport;
use crate::read_ahead::ReadAhead;

/// The timeouts for connecting to one address, and for the TLS handshake and greeting that follow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between parallel attempts to connect to one address.
const REDIAL_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_AFTER: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Opens a TCP connection, and returns the result of the first attempt that ends. The caller limits
/// the time, and with it the number of attempts.
///
/// The kernel repeats a lost SYN only after a second. Two such waits after a short gap in the
/// network would be enough to move the shared address.
async fn dial(address: &str) -> io::Result<TcpStream> {
    let resolved: Vec<SocketAddr> = tokio::net::lookup_host(address).await?.collect();
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(TcpStream::connect(resolved.as_slice()));
        if let Ok(Some(result)) = timeout(REDIAL_INTERVAL, attempts.next()).await {
            return result;
        }
    }
}

impl Network {
    pub(crate) async fn connect_at(
        &self,
        to: MemberId,
        address: &str,
        protocol: &[u8],
    ) -> io::Result<Stream> {
        let stream = timeout(CONNECT_TIMEOUT, dial(address))
            .await
            .map_err(|_| timed_out())??;
        stream.set_nodelay(true)?;
        enable_keepalive(&stream);
        self.secure(to, Either::Left(stream), protocol).await
    }

    /// Performs the TLS handshake on a stream, and verifies that the peer is member `to`.
    pub(crate) async fn secure(
        &self,
        to: MemberId,
        stream: Transport,
        protocol: &[u8],
    ) -> io::Result<Stream> {
        let mut stream = ReadAhead::new(stream);
        stream.enable();
        let name = credentials::server_name(to).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.credentials.client(protocol));
        let stream = timeout(GREETING_WAIT, connector.connect(name, stream))
            .await
            .map_err(|_| timed_out())??;
        // A valid certificate is not enough. The member list must also confirm the peer's key.
        let verdict = match credentials::peer_of(stream.get_ref().1.peer_certificates()) {
            Some((id, identity)) if id == to => self.peer_table.verdict(to, &identity),
            _ => Verdict::Unknown,
        };
        match verdict {
            Verdict::Known => Ok(stream),
            Verdict::Leaving if protocol != BULK && protocol != VOLUMES => Ok(stream),
            _ => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "its certificate is not that of the member",
            )),
        }
    }
}

/// Makes a connection fail when the remote machine vanishes silently.
pub(super) fn enable_keepalive(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let _ = socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(PROBE_AFTER)
            .with_interval(PROBE_INTERVAL),
    );
    // This covers unacknowledged data, and on Linux also unanswered keepalive probes.
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(GONE_AFTER));
}
