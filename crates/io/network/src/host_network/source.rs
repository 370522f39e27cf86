//! Connections to containers that have the client's address as their source.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::ByteStream;
use parking_lot::Mutex;
use tokio::net::TcpSocket;
use tokio::time::{Instant, timeout};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use super::privileged::{HostCommand, Privileged};
use crate::traffic::guarded;

/// The number of source ports, all above Linux's ephemeral range. Binding a port in that range
/// would block it for every other program for a minute.
const PORTS: u16 = 4_536;
/// A handshake on a bridge takes microseconds. Silence means that a firewall or the bridge keeps
/// the reply from being translated back.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a client and container pair skips translation after a timeout, and how many such pairs
/// the node remembers.
const SILENT_FOR: Duration = Duration::from_mins(1);
const SILENT_MAX: usize = 4_096;

/// Source NAT for the connections of one node to its containers.
#[derive(Debug)]
pub struct SourceNat {
    privileged: Arc<Privileged>,
    gateway: Ipv4Addr,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The port that has been free longest comes first.
    free: VecDeque<u16>,
    silent: Silent,
}

/// The clients and destinations between which a translated connection has recently got no answer.
#[derive(Debug, Default)]
pub(super) struct Silent(BTreeMap<(Ipv4Addr, SocketAddrV4), Instant>);

impl Silent {
    pub(super) fn has(&self, client: Ipv4Addr, to: SocketAddrV4) -> bool {
        let since = self.0.get(&(client, to));
        since.is_some_and(|since| since.elapsed() < SILENT_FOR)
    }

    pub(super) fn add(&mut self, client: Ipv4Addr, to: SocketAddrV4) {
        if self.0.len() >= SILENT_MAX {
            self.0.clear();
        }
        self.0.insert((client, to), Instant::now());
    }
}

struct Port(u16, Arc<SourceNat>);

impl Drop for Port {
    fn drop(&mut self) {
        self.1.state.lock().free.push_back(self.0);
    }
}

impl SourceNat {
    /// `gateway` is the host's address on the node's bridge.
    pub fn new(privileged: Arc<Privileged>, gateway: Ipv4Addr) -> Arc<Self> {
        let state = State {
            free: (0..PORTS).map(|port| u16::MAX - port).collect(),
            silent: Silent::default(),
        };
        Arc::new(Self {
            privileged,
            gateway,
            state: Mutex::new(state),
        })
    }

    /// Connects to a container, which sees `client` as its peer.
    ///
    /// # Errors
    ///
    /// `ConnectionRefused` comes from the container. After any other error, a connection without
    /// translation may still succeed.
    pub async fn connect(
        self: Arc<Self>,
        client: Ipv4Addr,
        to: SocketAddrV4,
    ) -> io::Result<ByteStream> {
        if self.state.lock().silent.has(client, to) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let port = Port(
            self.state
                .lock()
                .free
                .pop_front()
                .ok_or(io::ErrorKind::AddrInUse)?,
            Arc::clone(&self),
        );
        let socket = TcpSocket::new_v4()?;
        let own = SocketAddrV4::new(self.gateway, port.0);
        socket.set_reuseaddr(true)?;
        socket.set_nodelay(true)?;
        socket.bind(own.into())?;
        self.privileged
            .execute(HostCommand::Translate { own, to, client })
            .await?;
        let Ok(connected) = timeout(HANDSHAKE_TIMEOUT, socket.connect(to.into())).await else {
            self.state.lock().silent.add(client, to);
            return Err(io::ErrorKind::TimedOut.into());
        };
        // The port returns to the pool only when the stream is dropped.
        Ok(guarded(Box::pin(connected?.compat()), port))
    }
}
