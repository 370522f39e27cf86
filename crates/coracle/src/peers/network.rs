//! The members on other machines: a control connection to each, over which messages go out, and those that others open to this one.
//!
//! A connection carries messages one way, so that two members that reach each other have two. The network drops messages that it
//! cannot send at once, which Raft tolerates. This module decides nothing.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use coracle_engine::{Input, PeerMessage};
use coracle_raft::MemberId;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, BufWriter, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::credentials::{self, CONTROL, Credentials};
use super::frame;
use super::roster::{Roster, Verdict};
use crate::http::HttpServer;
use crate::metrics::PeerTraffic;
use crate::supervisor::watched;

/// The version of the peer protocol. Two members use the lower of their versions.
const PROTOCOL: u32 = 1;
/// How many messages wait for one member.
const QUEUE_MAX: usize = 1024;
/// Bytes that are read at once of a connection to another member.
const READ_AHEAD: usize = 32 << 10;
/// How long one address may take to answer, and TLS and the greeting after that.
const CONNECT_WAIT: Duration = Duration::from_secs(1);
const GREETING_WAIT: Duration = Duration::from_secs(3);
/// How long a refusal is waited for where a connection was just lost: far less than an election timeout.
const GONE_WAIT: Duration = Duration::from_millis(50);
const GONE_TRIES: usize = 10;
const GONE_RETRY: Duration = Duration::from_millis(10);
/// How often each side says that it is alive, and how long it may be silent.
const ALIVE_EVERY: Duration = Duration::from_millis(500);
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The longest silence of a machine on a connection without its own keepalive. It is shorter than the node grace period, so a waiting client
/// gets an error early.
const GONE_AFTER: Duration = Duration::from_secs(10);
const ASK_AFTER: Duration = Duration::from_secs(4);
const ASK_EVERY: Duration = Duration::from_secs(2);
/// How long is waited before a member is tried again.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// How long an address of a member is tried alone before the next one is tried beside it (RFC 8305, section 8).
const HEAD_START: Duration = Duration::from_millis(250);
/// How many addresses of a member are taken of one answer.
const HEARD_MAX: usize = 8;
/// To how many members connections are made ahead.
const AHEAD_MAX: usize = 16;
/// How many connections other members have to this one at a time: old ones take a while to be found dead.
const INBOUND_MAX: usize = 1024;
/// Why locks are not poisoned.
const UNBROKEN: &str = "nothing panics while it holds the lock";

pub(super) type Stream = tokio_rustls::client::TlsStream<BufReader<TcpStream>>;
pub(super) type Accepted = tokio_rustls::server::TlsStream<TcpStream>;

/// The greeting of a connecting member.
#[derive(Debug, Deserialize, Serialize)]
struct Hello {
    protocol: u32,
    /// The port that it listens at, on the address that it comes from.
    port: u16,
}

/// The answer to a greeting.
#[derive(Debug, Deserialize, Serialize)]
struct Welcome {
    protocol: u32,
    /// The reason for a refusal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<Refused>,
}

/// Why a peer refuses a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Refused {
    /// It was removed from the cluster.
    Removed,
    /// The peer does not know the member, at least not yet.
    Unknown,
}

/// How the members on other machines are reached.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) me: MemberId,
    pub(crate) credentials: Credentials,
    pub(crate) roster: Arc<Roster>,
    pub(crate) traffic: PeerTraffic,
    /// The port that this member listens at.
    port: u16,
    pub(super) runtime: Handle,
    /// Where control connections are served: on the brain's own thread, so that a heartbeat wakes no other.
    control: OnceLock<Handle>,
    links: Mutex<BTreeMap<MemberId, Link>>,
    inbound: tokio::sync::Semaphore,
    pub(super) server: OnceLock<Weak<HttpServer>>,
    pub(super) incoming: super::snapshot::Incoming,
    pub(super) shutdown: CancellationToken,
    pub(super) idle: super::idle::IdleConnections,
}

/// The way to one member.
#[derive(Clone, Debug)]
struct Link {
    queue: mpsc::Sender<PeerMessage>,
    state: Arc<LinkState>,
}

#[derive(Debug, Default)]
struct LinkState {
    /// When the last connection ended.
    lost: Mutex<Option<tokio::time::Instant>>,
    up: AtomicBool,
    /// It may be reached at another address now.
    again: Notify,
}

/// Why a connection to a member failed.
#[derive(Debug)]
pub(super) enum Failure {
    Io(io::Error),
    Refused(Refused),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Io(error) => error.fmt(f),
            Self::Refused(Refused::Removed) => f.write_str("this member was removed from the cluster"),
            Self::Refused(Refused::Unknown) => f.write_str("it does not know this member"),
        }
    }
}

impl Network {
    /// The network of a member with these credentials. It ends with `shutdown`.
    pub(crate) fn new(
        me: MemberId,
        credentials: Credentials,
        port: u16,
        incoming: super::snapshot::Incoming,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            credentials,
            roster: Arc::default(),
            traffic: PeerTraffic::default(),
            idle: super::idle::IdleConnections::default(),
            port,
            runtime: Handle::current(),
            control: OnceLock::new(),
            links: Mutex::default(),
            inbound: tokio::sync::Semaphore::new(INBOUND_MAX),
            server: OnceLock::new(),
            incoming,
            shutdown,
        })
    }

    /// Starts delivering peer messages to the member's brain.
    pub(crate) fn serve(&self, server: &Arc<HttpServer>) {
        let _ = self.server.set(Arc::downgrade(server));
    }

    /// Control connections are served there from now on.
    pub(crate) fn control_on(&self, runtime: &Handle) {
        let _ = self.control.set(runtime.clone());
    }

    fn control(&self) -> &Handle {
        self.control.get().unwrap_or(&self.runtime)
    }

    pub(super) fn server(&self) -> Option<Arc<HttpServer>> {
        self.server.get().and_then(Weak::upgrade)
    }

    /// Sends a message without waiting; false when it is lost for certain. Starts a connection if there is none.
    pub(super) fn send(self: &Arc<Self>, to: MemberId, message: PeerMessage) -> bool {
        let Some(link) = self.link(to) else { return false };
        link.state.up.load(Ordering::Acquire) && link.queue.try_send(message).is_ok()
    }

    /// Connects to possible voters in advance, so that an election does not wait for a connection.
    pub(super) fn connect_ahead(self: &Arc<Self>) {
        for member in self.roster.electorate(self.me, AHEAD_MAX) {
            self.link(member);
        }
    }

    /// Whether a member fails to answer. Only members that this one has tried to reach count.
    pub(super) fn is_silent(&self, member: MemberId) -> bool {
        let links = self.links.lock().expect(UNBROKEN);
        links.get(&member).is_some_and(|link| !link.state.up.load(Ordering::Acquire))
    }

    /// When the last connection to a member ended.
    pub(super) fn lost_at(&self, member: MemberId) -> Option<tokio::time::Instant> {
        *self.links.lock().expect(UNBROKEN).get(&member)?.state.lost.lock().expect(UNBROKEN)
    }

    /// Whether a connection to a member is there.
    pub(crate) fn reaches(&self, member: MemberId) -> bool {
        self.links.lock().expect(UNBROKEN).get(&member).is_some_and(|link| link.state.up.load(Ordering::Acquire))
    }

    /// The connected members.
    pub(super) fn reached(&self) -> Vec<MemberId> {
        self.linked(true)
    }

    /// The members to which a connection is wanted and not there.
    pub(super) fn missing(&self) -> Vec<MemberId> {
        self.linked(false)
    }

    fn linked(&self, up: bool) -> Vec<MemberId> {
        let links = self.links.lock().expect(UNBROKEN);
        links
            .iter()
            .filter(|(_, link)| link.state.up.load(Ordering::Acquire) == up)
            .map(|(member, _)| *member)
            .collect()
    }

    /// A member may be at these addresses, `HOST:PORT`: they are tried at once.
    ///
    /// Any host on the local network can announce addresses, so they count only for a missing member.
    pub(super) fn heard(&self, member: MemberId, addresses: impl Iterator<Item = String>) {
        if !self.missing().contains(&member) {
            return;
        }
        let known = self.roster.addresses(member);
        let new: Vec<String> = addresses.take(HEARD_MAX).filter(|address| !known.contains(address)).collect();
        if new.is_empty() {
            return;
        }
        tracing::info!(member = member.0, addresses = ?new, "another member may be at new addresses");
        for address in new {
            self.roster.heard(member, address);
        }
        if let Some(link) = self.links.lock().expect(UNBROKEN).get(&member) {
            link.state.again.notify_one();
        }
    }

    /// Looks which member of the cluster answers at an address that a user names, and connects to it.
    pub(crate) async fn meet(self: &Arc<Self>, address: &str) -> Result<MemberId, String> {
        let mut why = "the cluster has no other members".to_owned();
        for member in self.roster.others(self.me) {
            match self.connect_at(member, address, CONTROL).await {
                Ok(_) => {
                    self.roster.heard(member, address.to_owned());
                    if let Some(link) = self.link(member) {
                        link.state.again.notify_one();
                    }
                    return Ok(member);
                }
                // The peer is another member, or none of this cluster.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    why = "no member of this cluster answers there".into();
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        Err(why)
    }

    fn link(self: &Arc<Self>, to: MemberId) -> Option<Link> {
        let mut links = self.links.lock().expect(UNBROKEN);
        if let Some(link) = links.get(&to) {
            return Some(link.clone());
        }
        if to == self.me || self.roster.is_removed(to) || self.shutdown.is_cancelled() {
            return None;
        }
        let (queue, messages) = mpsc::channel(QUEUE_MAX);
        let link = Link { queue, state: Arc::default() };
        let work = Arc::clone(self).keep_connected(to, messages, Arc::clone(&link.state));
        let network = Arc::clone(self);
        self.control().spawn(watched("the connection to another member", work, move |why| {
            if let Some(server) = network.server() {
                server.supervisor.fail(why);
            }
        }));
        links.insert(to, link.clone());
        Some(link)
    }

    /// Connects to a member again and again, until it or this one is gone.
    async fn keep_connected(
        self: Arc<Self>,
        to: MemberId,
        mut messages: mpsc::Receiver<PeerMessage>,
        state: Arc<LinkState>,
    ) {
        let mut wait = RETRY.0;
        while !self.shutdown.is_cancelled() && !self.roster.is_removed(to) {
            match self.greet(to).await {
                Ok(stream) => {
                    tracing::info!(?to, "connected to another member");
                    wait = RETRY.0;
                    state.up.store(true, Ordering::Release);
                    let ended = tokio::select! {
                        ended = carry(stream, &mut messages, self.traffic.sent(to)) => ended,
                        () = self.roster.until(|roster| roster.is_removed(to)) => no_member(),
                        () = self.shutdown.cancelled() => return,
                    };
                    *state.lost.lock().expect(UNBROKEN) = Some(tokio::time::Instant::now());
                    state.up.store(false, Ordering::Release);
                    tracing::info!(?to, why = %ended, "the connection to another member is lost");
                    self.tell(Input::Unreachable(to)).await;
                    if self.is_gone(to).await {
                        self.tell(Input::Gone(to)).await;
                    }
                }
                Err(Failure::Refused(Refused::Removed)) => {
                    self.tell(Input::Peer(to, PeerMessage::Removed)).await;
                }
                Err(failure) => tracing::debug!(?to, %failure, "another member is not reached"),
            }
            // The queued messages were meant for the lost connection.
            while messages.try_recv().is_ok() {}
            tokio::select! {
                () = tokio::time::sleep(wait) => wait = (wait * 2).min(RETRY.1),
                () = state.again.notified() => wait = RETRY.0,
                () = self.shutdown.cancelled() => {}
            }
        }
        self.links.lock().expect(UNBROKEN).remove(&to);
    }

    async fn tell(&self, input: Input) {
        if let Some(server) = self.server() {
            server.replica.brain.send(input).await;
        }
    }

    /// Whether a member's last working address now refuses connections. A timeout or another error proves nothing about the member.
    async fn is_gone(&self, member: MemberId) -> bool {
        let Some(address) = self.roster.addresses(member).into_iter().next() else { return false };
        for _ in 0..GONE_TRIES {
            match timeout(GONE_WAIT, TcpStream::connect(&address)).await {
                Ok(Err(error)) => return error.kind() == io::ErrorKind::ConnectionRefused,
                // An exiting process closes its connections before its listener, so check again.
                Ok(Ok(_)) => tokio::time::sleep(GONE_RETRY).await,
                Err(_) => return false,
            }
        }
        false
    }

    /// A control connection, after the greeting.
    async fn greet(&self, to: MemberId) -> Result<Stream, Failure> {
        let mut stream = self.connect(to, CONTROL).await?;
        let greeting = async {
            frame::greet(&mut stream, &Hello { protocol: PROTOCOL, port: self.port }).await?;
            frame::greeting::<Welcome>(&mut stream).await
        };
        let welcome = timeout(GREETING_WAIT, greeting).await.map_err(|_| late())??;
        match welcome.refused {
            None => Ok(stream),
            Some(refused) => Err(Failure::Refused(refused)),
        }
    }

    /// A connection to a member, by the first address that answers with its certificate.
    pub(super) async fn connect(&self, to: MemberId, protocol: &[u8]) -> io::Result<Stream> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the member has no known address");
        let addresses = self.roster.addresses(to);
        let mut waiting = addresses.iter();
        let mut tried = FuturesUnordered::new();
        loop {
            if let Some(address) = waiting.next() {
                tried.push(async move {
                    let connected = self.connect_at(to, address, protocol).await;
                    let connected = connected.map(|stream| (stream, address));
                    connected.map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
                });
            } else if tried.is_empty() {
                return Err(last);
            }
            let next_turn = async {
                if waiting.len() == 0 {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(HEAD_START).await;
            };
            tokio::select! {
                Some(connected) = tried.next() => match connected {
                    Ok((stream, address)) => {
                        if addresses.first() != Some(address) {
                            // The next connection begins with the address that has shown the certificate.
                            self.roster.heard(to, address.clone());
                        }
                        return Ok(stream);
                    }
                    Err(error) => last = error,
                },
                () = next_turn => {}
            }
        }
    }

    async fn connect_at(&self, to: MemberId, address: &str, protocol: &[u8]) -> io::Result<Stream> {
        let stream = timeout(CONNECT_WAIT, TcpStream::connect(address)).await.map_err(|_| late())??;
        stream.set_nodelay(true)?;
        end_when_gone(&stream);
        // TLS asks for four KiB at a time.
        let stream = BufReader::with_capacity(READ_AHEAD, stream);
        let name = credentials::server_name(to).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.credentials.client(protocol));
        let stream = timeout(GREETING_WAIT, connector.connect(name, stream)).await.map_err(|_| late())??;
        // The member list must confirm the peer, even with a valid certificate.
        let verdict = match credentials::peer_of(stream.get_ref().1.peer_certificates()) {
            Some((id, identity)) if id == to => self.roster.verdict(to, &identity),
            _ => Verdict::Unknown,
        };
        match verdict {
            Verdict::Known => Ok(stream),
            Verdict::Leaving if protocol == CONTROL => Ok(stream),
            _ => Err(io::Error::new(io::ErrorKind::PermissionDenied, "its certificate is not that of the member")),
        }
    }

    /// A connection that another member opened, its certificate verified by the peers' authority.
    pub(crate) async fn accept(self: Arc<Self>, mut stream: Accepted, from: SocketAddr) {
        let Ok(_permit) = self.inbound.try_acquire() else { return };
        let connection = stream.get_ref().1;
        let Some((id, identity)) = credentials::peer_of(connection.peer_certificates()) else { return };
        let verdict = if id == self.me { Verdict::Unknown } else { self.roster.verdict(id, &identity) };
        let is_control = connection.alpn_protocol() == Some(CONTROL);
        if !is_control {
            end_when_gone(stream.get_ref().0);
            if verdict == Verdict::Known {
                super::bulk::serve(&self, (id, identity), stream).await;
            } else {
                tracing::warn!(member = id.0, %from, "refused the certificate of an unknown peer");
            }
            return;
        }
        let Ok(Ok(hello)) = timeout(GREETING_WAIT, frame::greeting::<Hello>(&mut stream)).await else { return };
        let refused = match verdict {
            Verdict::Known | Verdict::Leaving => None,
            Verdict::Removed => Some(Refused::Removed),
            Verdict::Unknown => Some(Refused::Unknown),
        };
        let welcome = Welcome { protocol: PROTOCOL.min(hello.protocol), refused };
        if timeout(GREETING_WAIT, frame::greet(&mut stream, &welcome)).await.is_err() {
            return;
        }
        if let Some(refused) = refused {
            tracing::warn!(member = id.0, %from, ?refused, "a member was not let in");
            let _ = stream.shutdown().await;
            return;
        }
        self.roster.saw(id, SocketAddr::new(from.ip(), hello.port));
        if let Some(link) = self.links.lock().expect(UNBROKEN).get(&id) {
            link.state.again.notify_one();
        }
        let hearing = Arc::clone(&self);
        let heard = self.control().spawn(async move {
            tokio::select! {
                ended = hearing.hear(id, &identity, stream) => {
                    if let Err(error) = ended {
                        tracing::debug!(member = id.0, %error, "a connection of another member ended");
                    }
                }
                () = hearing.shutdown.cancelled() => {}
            }
        });
        // Any result just ends the connection.
        let _ = heard.await;
    }

    /// Passes a peer's messages to the brain.
    async fn hear(&self, from: MemberId, identity: &str, mut stream: Accepted) -> io::Result<()> {
        let socket = stream.get_mut().0;
        *socket = on_this_runtime(socket)?;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let alive = async {
            let mut every = tokio::time::interval(ALIVE_EVERY);
            loop {
                every.tick().await;
                timeout(SILENCE_MAX, async {
                    writer.write_all(&[0]).await?;
                    writer.flush().await
                })
                .await
                .map_err(|_| late())??;
            }
        };
        let messages = async {
            let received = self.traffic.received(from);
            loop {
                let bytes = timeout(SILENCE_MAX, frame::read(&mut reader)).await.map_err(|_| late())??;
                if bytes.is_empty() {
                    continue;
                }
                received.inc_by(bytes.len() as u64);
                let message = PeerMessage::decode(&bytes).map_err(|damage| {
                    tracing::warn!(member = from.0, %damage, "a message of another member cannot be read");
                    io::Error::new(io::ErrorKind::InvalidData, damage.to_string())
                })?;
                let verdict = self.roster.verdict(from, identity);
                if verdict == Verdict::Known || (verdict == Verdict::Leaving && is_part_of_leaving(&message)) {
                    self.tell(Input::Peer(from, message)).await;
                }
            }
        };
        let out = |roster: &Roster| !matches!(roster.verdict(from, identity), Verdict::Known | Verdict::Leaving);
        tokio::select! {
            ended = alive => ended,
            ended = messages => ended,
            () = self.roster.until(out) => Err(no_member()),
        }
    }
}

/// Whether a removed member may still send this message. Raft needs its vote and its responses until the group has dropped it.
fn is_part_of_leaving(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Raft(_) | PeerMessage::Forwarded { .. } | PeerMessage::Declined { .. })
}

fn no_member() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "it was removed from the cluster")
}

/// The same connection, for the runtime that this is called on.
fn on_this_runtime(stream: &TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(SockRef::from(stream).try_clone()?.into())
}

/// Makes a connection fail when the remote machine vanishes silently.
fn end_when_gone(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(ASK_AFTER).with_interval(ASK_EVERY));
    // Covers unacknowledged data, and on Linux also unanswered keepalive probes.
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(GONE_AFTER));
}

/// Sends queued messages until the connection fails or the peer falls silent, and returns the reason.
async fn carry(stream: Stream, messages: &mut mpsc::Receiver<PeerMessage>, sent: Counter) -> io::Error {
    let (mut reader, writer) = tokio::io::split(stream);
    let ended: io::Result<()> = tokio::select! {
        ended = listen(&mut reader) => ended,
        ended = send_all(writer, messages, sent) => ended,
    };
    ended.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Reads the peer's keepalives.
async fn listen(reader: &mut ReadHalf<Stream>) -> io::Result<()> {
    let mut signs = [0; 64];
    loop {
        let read = timeout(SILENCE_MAX, reader.read(&mut signs)).await.map_err(|_| late())??;
        if read == 0 {
            return Ok(());
        }
    }
}

async fn send_all(
    writer: WriteHalf<Stream>,
    messages: &mut mpsc::Receiver<PeerMessage>,
    sent: Counter,
) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(64 << 10, writer);
    let encode = |message: &PeerMessage| {
        let bytes = message.encode();
        sent.inc_by(bytes.len() as u64);
        bytes
    };
    loop {
        let bytes = match timeout(ALIVE_EVERY, messages.recv()).await {
            Ok(Some(message)) => encode(&message),
            Ok(None) => return Ok(()),
            Err(_) => Vec::new(),
        };
        frame::write(&mut writer, &bytes).await?;
        while let Ok(message) = messages.try_recv() {
            frame::write(&mut writer, &encode(&message)).await?;
        }
        writer.flush().await?;
    }
}

pub(super) fn late() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no answer in time")
}

#[cfg(test)]
mod tests {
    use coracle_disk::DataDirectory;
    use coracle_engine::{MemberRecord, Wants};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::peers::credentials::BULK;
    use crate::peers::snapshot::Incoming;
    use crate::tls::{Authority, new_key};

    /// A member's network endpoint without a brain.
    struct TestMember {
        _folder: tempfile::TempDir,
        network: Arc<Network>,
        address: SocketAddr,
    }

    async fn member(id: u64, authority: &Authority) -> TestMember {
        let folder = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(folder.path(), None).unwrap();
        let credentials = Credentials::new(MemberId(id), authority, new_key().unwrap()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = CancellationToken::new();
        let network = Network::new(MemberId(id), credentials, address.port(), Incoming::new(directory), shutdown);
        let served = Arc::clone(&network);
        tokio::spawn(async move {
            let acceptor = TlsAcceptor::from(Arc::clone(&served.credentials.server));
            while let Ok((stream, from)) = listener.accept().await {
                if let Ok(stream) = acceptor.accept(stream).await {
                    tokio::spawn(Arc::clone(&served).accept(stream, from));
                }
            }
        });
        TestMember { _folder: folder, network, address }
    }

    impl TestMember {
        /// This member in the list.
        fn record(&self, wants: Wants) -> MemberRecord {
            MemberRecord {
                id: self.network.me,
                name: format!("machine-{}", self.network.me.0),
                addresses: vec![self.address.to_string()],
                wants,
                identity: self.network.credentials.identity(),
            }
        }

        /// The result of connecting to another member.
        async fn greets(&self, other: &Self) -> String {
            self.network.roster.update(vec![other.record(Wants::Auto)]);
            match self.network.greet(other.network.me).await {
                Ok(_) => "welcome".into(),
                Err(failure) => failure.to_string(),
            }
        }
    }

    #[tokio::test]
    async fn a_member_is_let_in_by_its_certificate_and_the_list_together() {
        let authority = Authority::generate("coracle-peer-ca").unwrap();
        let (one, other) = (member(1, &authority).await, member(2, &authority).await);
        assert_eq!(one.greets(&other).await, "it does not know this member");
        other.network.roster.update(vec![one.record(Wants::Auto)]);
        assert_eq!(one.greets(&other).await, "welcome");
        assert_eq!(other.network.roster.addresses(MemberId(1)), [one.address.to_string()]);
        let impostor = member(1, &authority).await;
        assert_eq!(impostor.greets(&other).await, "it does not know this member", "it has another key");
        other.network.roster.update(vec![one.record(Wants::Removed)]);
        other.network.roster.regroup(vec![MemberId(2)]);
        assert_eq!(one.greets(&other).await, "this member was removed from the cluster");
    }

    #[tokio::test]
    async fn a_member_that_is_removed_loses_its_open_connections() {
        let authority = Authority::generate("coracle-peer-ca").unwrap();
        let (one, other) = (member(1, &authority).await, member(2, &authority).await);
        let roster = &other.network.roster;
        roster.update(vec![one.record(Wants::Auto)]);
        roster.regroup(vec![MemberId(1), MemberId(2)]);
        assert_eq!(one.greets(&other).await, "welcome");
        let control = one.network.greet(MemberId(2)).await.unwrap();
        let mut bulk = one.network.connect(MemberId(2), BULK).await.unwrap();
        // Each side of a connection gives up silent ones, too, but later.
        let until_closed = |stream: Stream| async move {
            let mut stream = stream;
            let closed = timeout(SILENCE_MAX / 2, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
            assert!(closed.is_ok(), "it is still open");
        };
        bulk.write_all(b"GET /status HTTP/1.1\r\nHost: member\r\n\r\n").await.unwrap();
        let mut answer = [0; 12];
        bulk.read_exact(&mut answer).await.unwrap();
        assert_eq!(&answer, b"HTTP/1.1 503", "its node is not there yet");
        roster.update(vec![one.record(Wants::Removed)]);
        until_closed(bulk).await;
        roster.regroup(vec![MemberId(2)]);
        until_closed(control).await;
    }

    #[tokio::test]
    async fn another_clusters_member_gets_no_further_than_the_handshake() {
        let (ours, theirs) = (Authority::generate("a").unwrap(), Authority::generate("b").unwrap());
        let (one, other) = (member(1, &ours).await, member(2, &theirs).await);
        other.network.roster.update(vec![one.record(Wants::Auto)]);
        let refused = one.greets(&other).await;
        assert!(refused.contains("certificate"), "{refused}");
    }
}
