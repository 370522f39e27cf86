//! The TCP ports of a function pod. Its containers share the ports, and each port is open on both
//! the pod's address and its loopback address.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::{
    ByteStream, Connecting, ContainerId, OpenError, ResetFlag, RuntimeEvent, RuntimeHost,
};
use coracle_sandbox::addresses::{EPHEMERAL, PodAddresses};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use tokio_util::sync::CancellationToken;

use crate::Connection;

/// The maximum number of connections waiting to be accepted on one port.
const BACKLOG_MAX: usize = 128;
/// How long a connection waits for room in the backlog. A refused client tries the next endpoint.
const BACKLOG_WAIT: Duration = Duration::from_secs(1);
/// The number of bytes buffered in each direction before the writer blocks.
const BUFFER: usize = 64 << 10;

/// The server's end of a connection, and the client's address.
type PendingConnection = (ByteStream, SocketAddr);

/// The ports of one pod.
#[derive(Debug)]
pub(crate) struct Ports {
    pub(crate) addresses: PodAddresses,
    /// The owner and the backlog of each port. A port whose listener was dropped is free.
    open: Mutex<BTreeMap<u16, (ContainerId, mpsc::Sender<PendingConnection>)>>,
}

impl Ports {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self {
            addresses: PodAddresses::new(address),
            open: Mutex::default(),
        }
    }

    /// Opens a port for a container. Port 0 picks any free port.
    pub(crate) fn listen(
        &self,
        owner: &ContainerId,
        exited: &CancellationToken,
        port: u16,
    ) -> io::Result<Listener> {
        let mut open = self.open.lock();
        // Check while holding the lock, so that no port can open after `close` has run for this
        // container.
        if exited.is_cancelled() {
            return Err(exited_error());
        }
        open.retain(|_, (_, backlog)| !backlog.is_closed());
        let is_free = |port: &u16| !open.contains_key(port);
        let found = match port {
            0 => EPHEMERAL.map(|_| self.addresses.ephemeral()).find(is_free),
            port => Some(port).filter(is_free),
        };
        let in_use = || {
            io::Error::new(
                io::ErrorKind::AddrInUse,
                format!("listen tcp :{port}: bind: address already in use"),
            )
        };
        let port = found.ok_or_else(in_use)?;
        let (sender, backlog) = mpsc::channel(BACKLOG_MAX);
        open.insert(port, (owner.clone(), sender));
        Ok(Listener {
            at: (self.addresses.address, port).into(),
            backlog,
            exited: exited.clone(),
            unreported: None,
        })
    }

    /// Closes the ports of a container that has exited.
    pub(crate) fn close(&self, container: &ContainerId) {
        self.open.lock().retain(|_, (owner, _)| owner != container);
    }

    /// Connects a client to a port.
    pub(crate) fn connect(
        &self,
        port: u16,
        from: Option<SocketAddr>,
        reset: Option<ResetFlag>,
    ) -> Connecting {
        let backlog = self
            .open
            .lock()
            .get(&port)
            .map(|(_, backlog)| backlog.clone());
        let at = SocketAddr::new(self.addresses.address, port);
        let from = self.addresses.named(from);
        Box::pin(async move {
            let refused =
                || OpenError::refused(format!("dial tcp {at}: connect: connection refused"));
            let (client, server) = tokio::io::duplex(BUFFER);
            let mut server: ByteStream = Box::pin(server.compat());
            if let Some(reset) = reset {
                server = reset.apply_to(server);
            }
            let backlog = backlog.ok_or_else(refused)?;
            backlog
                .send_timeout((server, from), BACKLOG_WAIT)
                .await
                .map_err(|_| refused())?;
            Ok(Box::pin(client.compat()) as ByteStream)
        })
    }
}

pub(crate) fn exited_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the container has exited")
}

/// A listening TCP port of a pod. It closes when it is dropped or when its container exits. It can
/// be passed to `axum::serve` in place of a `TcpListener`.
#[derive(Debug)]
pub struct Listener {
    at: SocketAddr,
    backlog: mpsc::Receiver<PendingConnection>,
    exited: CancellationToken,
    /// Set until the first `accept`, if that makes the container ready.
    pub(crate) unreported: Option<Unreported>,
}

/// A container whose node does not know yet that it serves clients.
#[derive(Debug)]
pub(crate) struct Unreported {
    pub(crate) host: Arc<dyn RuntimeHost>,
    pub(crate) id: ContainerId,
}

impl Listener {
    /// Waits for the next connection, and returns it with the client's address. This method is
    /// cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the container has exited.
    pub async fn accept(&mut self) -> io::Result<(Connection, SocketAddr)> {
        if let Some(Unreported { host, id }) = self.unreported.take() {
            host.event(RuntimeEvent::Listening { id });
        }
        let (stream, from) = self.backlog.recv().await.ok_or_else(exited_error)?;
        Ok((Connection::new(stream, &self.exited), from))
    }

    /// The pod's address and this port.
    pub fn local_addr(&self) -> SocketAddr {
        self.at
    }

    /// Refuses new clients. `accept` still returns the connections in the backlog, and then fails.
    pub(crate) fn close(&mut self) {
        self.backlog.close();
    }
}

impl axum::serve::Listener for Listener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        match Self::accept(self).await {
            Ok(accepted) => accepted,
            // axum's trait cannot return an error, so wait forever instead.
            Err(_) => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.at)
    }
}
