//! TCP sockets and their states: bound, listening, connecting and connected.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use coracle_os::abort::is_aborting;
use coracle_runtime::{ByteStream, Destination, OpenError, ResetFlag};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use super::connection::{Charge, Reader, Stream, Writer, split};
use super::{
    ACCEPTED_BYTES, BUFFER, CONNECTION_BYTES, Family, GuestNetwork, PIPE, SocketFailure, is_remote,
};
use crate::memory::{Held, MemoryAccount};
use crate::network::Listener;
use crate::network::{Claim, Holder, Side, pipe, sides};
use crate::router::SocketUse;
use crate::wasi::clients::Clients;

/// The maximum number of connections waiting to be accepted. It is also the default backlog, and
/// matches that of Rust's standard library.
const BACKLOG_MAX: usize = 128;
/// How long a connection waits for room in the backlog. A guest that is merely slow makes room
/// sooner than this. If the guest hangs, the refused client tries the next endpoint.
const BACKLOG_WAIT: Duration = Duration::from_secs(1);

/// The entry point for connections to a bound socket.
#[derive(Debug)]
pub(crate) struct AcceptQueue {
    /// Set while the socket accepts connections.
    queue: Mutex<Option<mpsc::Sender<PendingConnection>>>,
    memory: Arc<MemoryAccount>,
    clients: Arc<Clients>,
}

/// A connection that is waiting to be accepted.
struct PendingConnection {
    stream: ByteStream,
    at: SocketAddr,
    from: SocketAddr,
    charge: Charge,
}

impl AcceptQueue {
    /// Starts queuing connections.
    fn open(&self, backlog: usize) -> Backlog {
        let (sender, queue) = mpsc::channel(backlog);
        *self.queue.lock() = Some(sender);
        Arc::new(Mutex::new(queue))
    }
}

impl Listener for AcceptQueue {
    fn connect(
        &self,
        at: SocketAddr,
        from: SocketAddr,
        reset: Option<ResetFlag>,
    ) -> BoxFuture<'static, Option<ByteStream>> {
        let queue = self.queue.lock().clone();
        let memory = Arc::clone(&self.memory);
        let admitted = self.clients.admit();
        Box::pin(async move {
            let admitted = admitted?;
            let place = match queue?.try_reserve_owned() {
                Ok(place) => place,
                Err(TrySendError::Full(queue)) => timeout(BACKLOG_WAIT, queue.reserve_owned())
                    .await
                    .ok()?
                    .ok()?,
                Err(TrySendError::Closed(_)) => return None,
            };
            // Charge memory only after getting a place, so that waiting clients cost the container
            // nothing.
            let held = memory.hold(ACCEPTED_BYTES).ok()?;
            let [client, server] = pipe::pair(&memory, PIPE, PIPE);
            let client: ByteStream = Box::pin(client.compat());
            let server: ByteStream = Box::pin(server.compat());
            let [client, stream] = match reset {
                // A network with faults decides about resets itself.
                Some(reset) => [client, reset.apply_to(server)],
                None => ResetFlag::link(client, server, is_aborting),
            };
            place.send(PendingConnection {
                stream,
                at,
                from,
                charge: Charge {
                    _memory: held,
                    _client: Some(admitted),
                },
            });
            Some(client)
        })
    }
}

/// The connections that are waiting to be accepted.
type Backlog = Arc<Mutex<mpsc::Receiver<PendingConnection>>>;

/// The accept queue of a listening socket.
pub(crate) struct Accepting {
    net: GuestNetwork,
    family: Family,
    queue: Backlog,
    /// The connection that a readiness check has taken from the queue.
    ahead: Option<PendingConnection>,
    /// Whether the container is unready until the guest waits for a connection here.
    decides_readiness: bool,
    /// In WASI 0.3, the stream of connections goes on after the guest has dropped the socket.
    _bound: Arc<Bound>,
    _permit: SocketPermit,
}

impl Accepting {
    /// Ready when there is a connection to accept.
    pub(crate) fn poll_arrived(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.decides_readiness) {
            self.net.platform.serves();
        }
        if self.ahead.is_none() {
            let next = self.queue.lock().poll_recv(cx);
            match ready!(next) {
                Some(arrived) => self.ahead = Some(arrived),
                // The queue stays open for as long as the port is bound.
                None => return Poll::Pending,
            }
        }
        Poll::Ready(())
    }

    /// Accepts the next connection. If the pod is at its socket limit, the connection stays queued.
    pub(crate) fn poll_accept(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<TcpSocket, SocketFailure>> {
        ready!(self.poll_arrived(cx));
        let Some(permit) = self.net.pod.socket() else {
            return Poll::Ready(Err(SocketFailure::TooMany));
        };
        self.poll_accept_with(permit).map(Ok)
    }

    /// Accepts the connection that has arrived.
    pub(crate) fn poll_accept_with(&mut self, permit: OwnedSemaphorePermit) -> Poll<TcpSocket> {
        let Some(PendingConnection {
            stream,
            at,
            from,
            charge,
        }) = self.ahead.take()
        else {
            return Poll::Pending;
        };
        let stream: Box<dyn Stream> = Box::new(stream.compat());
        let (mut reader, writer) = split(stream, charge, &self.net.io, &self.net.memory);
        reader.is_accepted = true;
        let connected = Connected {
            at,
            peer: from,
            reader: Some(reader),
            writer: Some(writer),
            _claim: None,
        };
        Poll::Ready(TcpSocket::with(
            self.net.clone(),
            self.family,
            permit,
            State::Connected(connected),
        ))
    }
}

/// Socket options that are stored but have no effect. The virtual network has no routers, and only
/// an injected fault makes a peer disappear without a close.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) keep_alive: bool,
    /// The keepalive idle time, in nanoseconds.
    pub(crate) idle: u64,
    /// The keepalive interval, in nanoseconds.
    pub(crate) interval: u64,
    pub(crate) count: u32,
    pub(crate) hops: u8,
    pub(crate) receive_buffer: u64,
    pub(crate) send_buffer: u64,
}

impl Default for Options {
    /// The keepalive and hop limit defaults match Linux's.
    fn default() -> Self {
        let second = 1_000_000_000;
        let receive_buffer = BUFFER as u64;
        let send_buffer = BUFFER as u64;
        let idle = 7_200 * second;
        let interval = 75 * second;
        Self {
            keep_alive: false,
            idle,
            interval,
            count: 9,
            hops: 64,
            receive_buffer,
            send_buffer,
        }
    }
}

/// Counts a socket toward its pod's limit until its handle and its streams are gone.
pub(crate) type SocketPermit = Arc<OwnedSemaphorePermit>;

/// A guest's TCP socket.
pub(crate) struct TcpSocket {
    net: GuestNetwork,
    pub(crate) family: Family,
    pub(crate) options: Options,
    backlog: usize,
    state: State,
    pub(crate) permit: SocketPermit,
}

enum State {
    New,
    Bound(Bound),
    /// The socket holds a reference to the backlog, because it keeps listening even after a WASI
    /// 0.3 guest drops the stream of connections.
    Listening {
        bound: Arc<Bound>,
        _backlog: Backlog,
    },
    Connecting(Connecting),
    Connected(Connected),
    /// The connection attempt failed.
    Failed(SocketFailure),
}

struct Bound {
    at: SocketAddr,
    accept_queue: Arc<AcceptQueue>,
    /// Connections that arrived before `listen`. In a shared sandbox, the kernel starts accepting
    /// clients at `bind`.
    early: Option<Backlog>,
    claim: Claim,
}

struct Connecting {
    at: SocketAddr,
    peer: SocketAddr,
    dialing: JoinHandle<Result<ByteStream, OpenError>>,
    held: Option<Held>,
    claim: Option<Claim>,
}

impl Drop for Connecting {
    fn drop(&mut self) {
        self.dialing.abort();
    }
}

struct Connected {
    at: SocketAddr,
    peer: SocketAddr,
    /// Each half is present until the guest takes it.
    reader: Option<Reader>,
    writer: Option<Writer>,
    _claim: Option<Claim>,
}

impl TcpSocket {
    pub(crate) fn new(net: &GuestNetwork, family: Family) -> Result<Self, SocketFailure> {
        let permit = net.pod.socket().ok_or(SocketFailure::TooMany)?;
        Ok(Self::with(net.clone(), family, permit, State::New))
    }

    fn with(net: GuestNetwork, family: Family, permit: OwnedSemaphorePermit, state: State) -> Self {
        Self {
            net,
            family,
            options: Options::default(),
            backlog: BACKLOG_MAX,
            state,
            permit: Arc::new(permit),
        }
    }

    /// Binds to a port; 0 picks a free one.
    pub(crate) fn bind(&mut self, at: SocketAddr) -> Result<(), SocketFailure> {
        if !matches!(self.state, State::New) {
            return Err(SocketFailure::InvalidState);
        }
        if !self.family.admits(at.ip()) {
            return Err(SocketFailure::InvalidArgument);
        }
        let sides = sides(&self.net.pod, at.ip()).ok_or(SocketFailure::NotBindable)?;
        let accept_queue = Arc::new(AcceptQueue {
            queue: Mutex::default(),
            memory: Arc::clone(&self.net.memory),
            clients: Arc::clone(&self.net.platform.clients),
        });
        let early = self
            .net
            .pod
            .is_shared
            .then(|| accept_queue.open(self.backlog));
        let holder = Holder::Stream(Arc::<AcceptQueue>::clone(&accept_queue));
        let claim = self
            .net
            .network
            .claim(
                self.net.host().as_ref(),
                self.net.uid(),
                at.port(),
                sides,
                &holder,
            )
            .ok_or(SocketFailure::InUse)?;
        let at = SocketAddr::new(at.ip(), claim.port);
        self.state = State::Bound(Bound {
            at,
            accept_queue,
            early,
            claim,
        });
        Ok(())
    }

    /// Binds to a free port, for a socket that listens without having been bound.
    pub(crate) fn bind_ephemeral(&mut self) -> Result<(), SocketFailure> {
        let any: std::net::IpAddr = match self.family {
            Family::V4 => std::net::Ipv4Addr::UNSPECIFIED.into(),
            Family::V6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
        };
        self.bind((any, 0).into())
    }

    pub(crate) fn is_bound(&self) -> bool {
        !matches!(self.state, State::New)
    }

    pub(crate) fn is_listening(&self) -> bool {
        matches!(self.state, State::Listening { .. })
    }

    /// Sets how many connections may wait. As on any system, this is only a hint.
    pub(crate) fn set_backlog(&mut self, requested: u64) -> Result<(), SocketFailure> {
        if requested == 0 {
            return Err(SocketFailure::InvalidArgument);
        }
        match self.state {
            State::New | State::Bound(_) => {
                self.backlog = usize::try_from(requested)
                    .unwrap_or(BACKLOG_MAX)
                    .min(BACKLOG_MAX);
                Ok(())
            }
            // A listening socket keeps its backlog.
            State::Listening { .. } => Ok(()),
            _ => Err(SocketFailure::InvalidState),
        }
    }

    /// Starts accepting connections.
    pub(crate) fn listen(&mut self) -> Result<Accepting, SocketFailure> {
        if !self.net.platform.hosts.allows_listening() {
            return Err(SocketFailure::Denied);
        }
        match std::mem::replace(&mut self.state, State::New) {
            State::Bound(mut bound) => {
                self.net.platform.report_listener(bound.at);
                // A listener on loopback is unreachable for clients, so it does not make the
                // container ready.
                let decides_readiness =
                    !bound.at.ip().is_loopback() && self.net.platform.listens_on(bound.at.port());
                let queue = bound
                    .early
                    .take()
                    .unwrap_or_else(|| bound.accept_queue.open(self.backlog));
                let bound = Arc::new(bound);
                self.state = State::Listening {
                    bound: Arc::clone(&bound),
                    _backlog: Arc::clone(&queue),
                };
                Ok(Accepting {
                    net: self.net.clone(),
                    family: self.family,
                    queue,
                    ahead: None,
                    decides_readiness,
                    _bound: bound,
                    _permit: Arc::clone(&self.permit),
                })
            }
            other => {
                self.state = other;
                Err(SocketFailure::InvalidState)
            }
        }
    }

    /// Starts connecting.
    pub(crate) fn start_connect(&mut self, to: SocketAddr) -> Result<(), SocketFailure> {
        if !matches!(self.state, State::New | State::Bound(_)) {
            return Err(SocketFailure::InvalidState);
        }
        if !is_remote(to) || !self.family.admits(to.ip()) {
            return Err(SocketFailure::InvalidArgument);
        }
        let hosts = &self.net.platform.hosts;
        // The router is always consulted, but the pod's allowed hosts apply only to addresses
        // outside the pod.
        if !hosts.router_allows(to, |host, port| SocketUse::Tcp(host, port))
            || (self.net.pod.side(to.ip()).is_none() && !hosts.allows_socket(to))
        {
            return Err(SocketFailure::Denied);
        }
        // Charge the buffers before opening anything. Exceeding the memory limit here terminates
        // the guest.
        let held = self.net.memory.hold(CONNECTION_BYTES)?;
        let (port, claim) = match std::mem::replace(&mut self.state, State::New) {
            State::Bound(bound) => (bound.claim.port, Some(bound.claim)),
            _ => (self.net.pod.ephemeral(), None),
        };
        let dial = SocketAddr::new(to.ip(), to.port());
        let side = self.net.pod.side(dial.ip());
        let at = SocketAddr::new(
            self.net
                .pod
                .address_at(side.unwrap_or(Side::Own), dial.is_ipv6()),
            port,
        );
        let dialing = self.dial(dial, side, at);
        self.state = State::Connecting(Connecting {
            at,
            peer: to,
            dialing,
            held: Some(held),
            claim,
        });
        Ok(())
    }

    fn dial(
        &self,
        to: SocketAddr,
        side: Option<Side>,
        at: SocketAddr,
    ) -> JoinHandle<Result<ByteStream, OpenError>> {
        if side.is_some() {
            return self.net.io.spawn(self.net.network.connect(
                self.net.host().as_ref(),
                self.net.uid(),
                to,
                Some(at),
            ));
        }
        let destination = Destination {
            host: to.ip().to_string(),
            port: to.port(),
        };
        self.net.io.spawn(
            self.net
                .pod
                .files
                .dial(|| self.net.host().connect(self.net.uid(), destination)),
        )
    }

    /// Ready once the connection attempt has succeeded or failed.
    pub(crate) fn poll_connected(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), SocketFailure>> {
        let connecting = match &mut self.state {
            State::Connecting(connecting) => connecting,
            State::Connected(_) => return Poll::Ready(Ok(())),
            State::Failed(fault) => return Poll::Ready(Err(*fault)),
            _ => return Poll::Ready(Err(SocketFailure::InvalidState)),
        };
        let dialed = ready!(Pin::new(&mut connecting.dialing).poll(cx));
        let at = connecting.at;
        let peer = connecting.peer;
        let claim = connecting.claim.take();
        let held = connecting.held.take();
        let (state, result) = match (dialed, held) {
            (Ok(Ok(stream)), Some(held)) => {
                let stream: Box<dyn Stream> = Box::new(stream.compat());
                let charge = Charge {
                    _memory: held,
                    _client: None,
                };
                let (reader, writer) = split(stream, charge, &self.net.io, &self.net.memory);
                let reader = Some(reader);
                let writer = Some(writer);
                (
                    State::Connected(Connected {
                        at,
                        peer,
                        reader,
                        writer,
                        _claim: claim,
                    }),
                    Ok(()),
                )
            }
            (Ok(Err(error)), _) => {
                let fault = SocketFailure::from(&error);
                tracing::debug!(pod = %self.net.uid(), %peer, %error, "a guest's connection failed");
                (State::Failed(fault), Err(fault))
            }
            _ => (
                State::Failed(SocketFailure::Broken),
                Err(SocketFailure::Broken),
            ),
        };
        self.state = state;
        Poll::Ready(result)
    }

    /// Takes the read half. This succeeds only once.
    pub(crate) fn take_reader(&mut self) -> Result<Reader, SocketFailure> {
        match &mut self.state {
            State::Connected(connected) => {
                connected.reader.take().ok_or(SocketFailure::InvalidState)
            }
            _ => Err(SocketFailure::InvalidState),
        }
    }

    /// Takes the write half. This succeeds only once.
    pub(crate) fn take_writer(&mut self) -> Result<Writer, SocketFailure> {
        match &mut self.state {
            State::Connected(connected) => {
                connected.writer.take().ok_or(SocketFailure::InvalidState)
            }
            _ => Err(SocketFailure::InvalidState),
        }
    }

    pub(crate) fn local_address(&self) -> Result<SocketAddr, SocketFailure> {
        let at = match &self.state {
            State::Bound(bound) => bound.at,
            State::Listening { bound, .. } => bound.at,
            State::Connecting(connecting) => connecting.at,
            State::Connected(connected) => connected.at,
            State::New | State::Failed(_) => return Err(SocketFailure::InvalidState),
        };
        Ok(self.family.show(at))
    }

    pub(crate) fn remote_address(&self) -> Result<SocketAddr, SocketFailure> {
        match &self.state {
            State::Connected(connected) => Ok(self.family.show(connected.peer)),
            _ => Err(SocketFailure::InvalidState),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::memory::NodeMemory;

    #[tokio::test(start_paused = true)]
    async fn a_connection_waits_briefly_if_the_backlog_is_full() {
        let memory = Arc::new(MemoryAccount::new(
            None,
            Arc::new(NodeMemory::new(u64::MAX)),
        ));
        let (sender, mut queue) = mpsc::channel(1);
        let accept_queue = AcceptQueue {
            queue: Mutex::new(Some(sender)),
            memory,
            clients: Arc::default(),
        };
        let here = SocketAddr::from(([127, 0, 0, 1], 1));
        let connect = || Box::pin(accept_queue.connect(here, here, None));
        assert!(connect().await.is_some());
        let mut second = connect();
        assert!((&mut second).now_or_never().is_none());
        assert!(queue.recv().await.is_some());
        assert!(second.await.is_some());
        // The backlog stays full for this connection.
        assert!(connect().await.is_none());
        drop(queue);
        assert!(
            connect()
                .now_or_never()
                .expect("nobody listens any more")
                .is_none()
        );
    }
}
