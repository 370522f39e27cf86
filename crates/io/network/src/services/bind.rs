//! Binds the ports that the cluster publishes, and describes a failure.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use coracle_api::cluster::ports::ClosedPort;
use tokio::net::{TcpListener, UdpSocket};

use crate::dialer::Protocol;

/// The first port that needs no privilege by default.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// Binds ports in this process. If that is not allowed, it asks the helper of the host's network,
/// because Docker Engine opens such a port for a user of the group `docker`.
#[derive(Debug, Default)]
pub(crate) struct Binder {
    #[cfg(all(feature = "daemon", target_os = "linux"))]
    pub(super) privileged: std::sync::OnceLock<std::sync::Arc<crate::host_network::Privileged>>,
}

impl Binder {
    pub(crate) async fn tcp(&self, address: SocketAddr) -> io::Result<TcpListener> {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let listener = self.by_helper(address, Protocol::Tcp).await;
                TcpListener::from_std(listener.unwrap_or(Err(error))?)
            }
            bound => bound,
        }
    }

    pub(crate) async fn udp(&self, address: SocketAddr) -> io::Result<UdpSocket> {
        match UdpSocket::bind(address).await {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let socket = self.by_helper(address, Protocol::Udp).await;
                UdpSocket::from_std(socket.unwrap_or(Err(error))?)
            }
            bound => bound,
        }
    }

    /// Returns `None` if no helper is running.
    #[cfg(all(feature = "daemon", target_os = "linux"))]
    async fn by_helper<Socket: From<std::os::fd::OwnedFd>>(
        &self,
        address: SocketAddr,
        protocol: Protocol,
    ) -> Option<io::Result<Socket>> {
        let bound = self.privileged.get()?.bind(address, protocol).await?;
        Some(bound.map(Socket::from))
    }

    #[cfg(not(all(feature = "daemon", target_os = "linux")))]
    #[expect(clippy::unused_self, reason = "only Linux has a helper")]
    fn by_helper<Socket>(
        &self,
        _: SocketAddr,
        _: Protocol,
    ) -> std::future::Ready<Option<io::Result<Socket>>> {
        std::future::ready(None)
    }
}

/// Describes a failed bind. `attempt` follows the word "cannot".
pub(crate) fn closed_port(
    reason: &'static str,
    attempt: &str,
    port: u16,
    error: &io::Error,
) -> ClosedPort {
    let is_in_use = error.kind() == ErrorKind::AddrInUse;
    let needs_privilege =
        error.kind() == ErrorKind::PermissionDenied && port < UNPRIVILEGED_PORT_MIN;
    let cause = if is_in_use {
        "another program has that port; stop it, or choose another port".to_owned()
    } else if needs_privilege && cfg!(target_os = "linux") {
        format!(
            "that port needs root; to allow it, run `sudo sysctl net.ipv4.ip_unprivileged_port_start={port}`"
        )
    } else {
        error.to_string()
    };
    ClosedPort {
        reason,
        message: format!("cannot {attempt}: {cause}"),
        is_in_use,
    }
}
