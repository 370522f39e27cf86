//! The paths by which a member can be reached. A member behind a firewall or NAT cannot accept
//! connections, so it opens them on request.
//!
//! A path only provides a byte stream. The two members run their own TLS session over it, so a
//! relay cannot read the traffic.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_network::copy::copy_bidirectional;
use coracle_raft::MemberId;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{DuplexStream, duplex};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use super::credentials::{CONTROL, PATH};
use super::frame;
use super::network::{Accepted, GREETING_WAIT, Network, Stream, timed_out};
use super::read_ahead::ReadAhead;

/// How long one of a member's addresses is tried alone before the next is tried in parallel (RFC
/// 8305, section 8).
const HEAD_START: Duration = Duration::from_millis(250);
/// How long a member may take to call back. A relay waits this long before it replies, so this must
/// fit within [`GREETING_WAIT`].
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of connections waiting for callbacks from one member.
const CALLBACKS_MAX: usize = 1024;
/// How many relays one attempt tries. The next attempt rotates to others.
const RELAYS_MAX: usize = 3;
/// The buffer size, per direction, between a connection and the one that carries it.
const BUFFER_BYTES: usize = 64 << 10;

/// The byte stream beneath a connection's TLS: either a socket, or a stream nested in a callback or
/// relay connection.
pub type Transport = Either<TcpStream, DuplexStream>;

/// Prepares an inbound connection for its TLS handshake. It gets a buffer only once its peer is
/// known to be a member.
pub fn unbuffered(transport: Transport) -> ReadAhead<Transport> {
    ReadAhead::new(transport)
}

/// How this member reaches another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Path {
    /// This member dials the peer's address.
    #[default]
    Direct,
    /// This member asks the peer to dial back, using the peer's control connection.
    Callback,
    /// A third member requests the callback and copies the bytes in both directions.
    Relay(MemberId),
}

/// The greeting of a connection that carries another one.
#[derive(Debug, Deserialize, Serialize)]
enum Purpose {
    Callback,
    RelayTo(MemberId),
}

/// A relay's reason for rejecting a request. It is plain text on the wire.
#[derive(Debug, Deserialize, Serialize, thiserror::Error)]
#[error("{0}")]
#[serde(transparent)]
struct RelayError(String);

/// A member's knowledge of the paths to its peers.
#[derive(Debug, Default)]
pub(super) struct Paths {
    /// The last working path, for each member that is not reached directly.
    indirect: Mutex<BTreeMap<MemberId, Path>>,
    callers: Mutex<BTreeMap<MemberId, Caller>>,
    next_relay: AtomicUsize,
}

/// A member that has dialed this one directly, and can therefore call back.
#[derive(Debug)]
struct Caller {
    requests: mpsc::Sender<()>,
    /// Callbacks are interchangeable, so each one serves the oldest request.
    waiting: VecDeque<oneshot::Sender<DuplexStream>>,
}

impl Paths {
    pub(super) fn to(&self, member: MemberId) -> Path {
        self.indirect
            .lock()
            .get(&member)
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn set(&self, member: MemberId, path: Path) {
        let mut indirect = self.indirect.lock();
        let before = if path == Path::Direct {
            indirect.remove(&member)
        } else {
            indirect.insert(member, path)
        };
        if before.unwrap_or_default() != path {
            tracing::info!(
                member = member.0,
                ?path,
                "the path to another member has changed"
            );
        }
    }

    /// Registers a member's direct control connection, and returns the callback requests that the
    /// connection must carry.
    pub(super) fn add_caller(&self, member: MemberId) -> mpsc::Receiver<()> {
        let (requests, receiver) = mpsc::channel(CALLBACKS_MAX);
        let mut callers = self.callers.lock();
        callers.retain(|_, caller| !caller.requests.is_closed());
        callers.insert(
            member,
            Caller {
                requests,
                waiting: VecDeque::new(),
            },
        );
        receiver
    }

    async fn callback(&self, of: MemberId) -> io::Result<DuplexStream> {
        let absent = || {
            io::Error::new(
                io::ErrorKind::NotConnected,
                "there is no connection to request a callback on",
            )
        };
        let (sender, arrived) = oneshot::channel();
        {
            let mut callers = self.callers.lock();
            let caller = callers
                .get_mut(&of)
                .filter(|caller| !caller.requests.is_closed())
                .ok_or_else(absent)?;
            caller.waiting.retain(|waiting| !waiting.is_closed());
            if caller.waiting.len() >= CALLBACKS_MAX || caller.requests.try_send(()).is_err() {
                return Err(io::Error::other(
                    "too many connections wait for its callbacks",
                ));
            }
            caller.waiting.push_back(sender);
        }
        let arrived = timeout(CALLBACK_TIMEOUT, arrived).await;
        arrived
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it does not call back"))?
            .map_err(|_| absent())
    }

    /// Hands a callback to the oldest request that is still waiting, or drops it if there is none.
    fn deliver(&self, from: MemberId, mut stream: DuplexStream) {
        let mut callers = self.callers.lock();
        while let Some(waiting) = callers
            .get_mut(&from)
            .and_then(|caller| caller.waiting.pop_front())
        {
            match waiting.send(stream) {
                Ok(()) => return,
                Err(unwanted) => stream = unwanted,
            }
        }
    }
}

impl Network {
    /// Connects to a member over the first path that works. On failure, returns the direct path's
    /// error, which lists each address.
    pub async fn connect(&self, to: MemberId, protocol: &[u8]) -> io::Result<Stream> {
        let last = self.paths.to(to);
        // Only the control connection searches for a path. Other connections reuse its result, so a
        // client learns quickly that a machine is gone.
        if protocol != CONTROL && self.has_link(to) {
            return self.connect_by(last, to, protocol).await;
        }
        let mut paths = vec![Path::Direct, Path::Callback];
        paths.extend(self.relays(to));
        // Try the path that worked last time first.
        paths.retain(|path| *path != last);
        paths.insert(0, last);
        let mut failure = timed_out();
        for path in paths {
            match self.connect_by(path, to, protocol).await {
                Ok(stream) => {
                    self.paths.set(to, path);
                    if path != Path::Direct {
                        // The control connection returns to the direct path once that works.
                        self.link(to);
                    }
                    return Ok(stream);
                }
                Err(error) if path == Path::Direct => failure = error,
                Err(error) => tracing::debug!(member = to.0, ?path, %error, "a path does not work"),
            }
        }
        Err(failure)
    }

    /// Returns the members that this one reaches without a relay.
    pub fn neighbors(&self) -> Vec<MemberId> {
        let mut members = self.reached();
        members.retain(|member| !matches!(self.paths.to(*member), Path::Relay(_)));
        members
    }

    /// Returns the next few relay candidates.
    fn relays(&self, to: MemberId) -> impl Iterator<Item = Path> + use<> {
        let mut relays = self.neighbors();
        relays.retain(|relay| *relay != to);
        let first = self
            .paths
            .next_relay
            .fetch_add(1, Ordering::Relaxed)
            .checked_rem(relays.len());
        relays.rotate_left(first.unwrap_or(0));
        relays.into_iter().take(RELAYS_MAX).map(Path::Relay)
    }

    async fn connect_by(&self, path: Path, to: MemberId, protocol: &[u8]) -> io::Result<Stream> {
        let Path::Relay(relay) = path else {
            return self.connect_without_relay(path, to, protocol).await;
        };
        let mut carrier = self
            .connect_without_relay(self.paths.to(relay), relay, PATH)
            .await?;
        let handshake = async {
            frame::greet(&mut carrier, &Purpose::RelayTo(to)).await?;
            frame::greeting::<Result<(), RelayError>>(&mut carrier).await
        };
        let refused = |reason| {
            io::Error::other(format!(
                "{} cannot relay: {reason}",
                self.peer_table.name(relay)
            ))
        };
        timeout(GREETING_WAIT, handshake)
            .await
            .map_err(|_| timed_out())??
            .map_err(refused)?;
        self.secure(to, Either::Right(self.contents(carrier)), protocol)
            .await
    }

    async fn connect_without_relay(
        &self,
        path: Path,
        to: MemberId,
        protocol: &[u8],
    ) -> io::Result<Stream> {
        match path {
            Path::Direct => self.connect_directly(to, protocol).await,
            _ => {
                self.secure(to, Either::Right(self.paths.callback(to).await?), protocol)
                    .await
            }
        }
    }

    /// Connects to the first of a member's addresses that presents its certificate.
    pub(super) async fn connect_directly(
        &self,
        to: MemberId,
        protocol: &[u8],
    ) -> io::Result<Stream> {
        let addresses = self.peer_table.addresses(to);
        if addresses.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no known address"));
        }
        let mut waiting = addresses.iter();
        let mut tried = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            if let Some(address) = waiting.next() {
                tried.push(async move { (address, self.connect_at(to, address, protocol).await) });
            } else if tried.is_empty() {
                return Err(io::Error::other(failures.join(", ")));
            }
            tokio::select! {
                Some((address, connected)) = tried.next() => match connected {
                    Ok(stream) => {
                        if addresses.first() != Some(address) {
                            // Remember the address that worked, so that the next connection tries
                            // it first.
                            self.peer_table.add_hint(to, address.clone());
                        }
                        return Ok(stream);
                    }
                    Err(error) => failures.push(format!("{address} ({error})")),
                },
                () = tokio::time::sleep(HEAD_START), if waiting.len() > 0 => {}
            }
        }
    }

    /// The address of each member that this one reaches directly.
    pub(crate) fn working_addresses(&self) -> impl Iterator<Item = (MemberId, String)> {
        let direct = self
            .reached()
            .into_iter()
            .filter(|member| self.paths.to(*member) == Path::Direct);
        direct.filter_map(|member| {
            Some((
                member,
                self.peer_table.addresses(member).into_iter().next()?,
            ))
        })
    }

    /// Exposes the payload of a carrier connection as a stream of its own.
    fn contents(&self, carrier: Stream) -> DuplexStream {
        let (near, far) = duplex(BUFFER_BYTES);
        coracle_os::task::spawn(
            self.shutdown
                .clone()
                .run_until_cancelled_owned(copy_bidirectional(carrier, far)),
        );
        near
    }

    /// Dials a member that requested a callback, and serves the connection that it opens inside the
    /// callback.
    pub(super) async fn call_back(self: Arc<Self>, to: MemberId) -> io::Result<()> {
        let permit = self
            .admit(Some(to))
            .ok_or_else(|| io::Error::other("it has too many connections"))?;
        let mut carrier = self.connect_directly(to, PATH).await?;
        let Either::Left(socket) = carrier.get_ref().0.get_ref() else {
            unreachable!("a direct path is a socket")
        };
        let from: SocketAddr = socket.peer_addr()?;
        let greeted = async {
            frame::greet(&mut carrier, &Purpose::Callback).await?;
            TlsAcceptor::from(Arc::clone(&self.credentials.server))
                .accept(unbuffered(Either::Right(self.contents(carrier))))
                .await
        };
        let stream = timeout(GREETING_WAIT, greeted)
            .await
            .map_err(|_| timed_out())??;
        // The inner connection is charged to its own member, which may differ from the relay.
        drop(permit);
        Arc::clone(&self).accept(stream, from).await;
        Ok(())
    }

    /// Serves a member's callback or relay request until the inner connection closes.
    pub(super) async fn serve_path(&self, from: MemberId, mut carrier: Accepted) -> io::Result<()> {
        let other = match timeout(GREETING_WAIT, frame::greeting(&mut carrier))
            .await
            .map_err(|_| timed_out())??
        {
            Purpose::Callback => {
                let (near, far) = duplex(BUFFER_BYTES);
                self.paths.deliver(from, near);
                far
            }
            Purpose::RelayTo(to) => {
                let called = self.paths.callback(to).await;
                let reply = called
                    .as_ref()
                    .map(|_| ())
                    .map_err(|error| RelayError(error.to_string()));
                timeout(GREETING_WAIT, frame::greet(&mut carrier, &reply))
                    .await
                    .map_err(|_| timed_out())??;
                called?
            }
        };
        tokio::select! {
            result = copy_bidirectional(carrier, other) => result,
            () = self.peer_table.until(|peer_table| peer_table.is_removed(from)) => Ok(()),
            () = self.shutdown.cancelled() => Ok(()),
        }
    }
}
