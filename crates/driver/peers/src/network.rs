//! Control connections to and from the members on other machines.
//!
//! A connection carries messages in one direction, so each pair of connected members has two. The
//! network drops messages that it cannot send immediately, which Raft tolerates. The [`PeerTable`]
//! decides whom to admit and what a rejection means.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_base::Backoff;
use coracle_engine::membership::{HandshakeResponse, PeerTable, Rejection, Verdict};
use coracle_engine::{Input, PEER_MESSAGE_BYTES_MAX, PeerMessage};
use coracle_member_handle::metrics::PeerTraffic;
use coracle_member_handle::supervisor::watched;
use coracle_os::watch;
use coracle_raft::MemberId;
use coracle_raft::link::{Assembler, Fragment};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::bulk::PeerHandler;
use super::credentials::{self, BULK, CONTROL, Credentials, PATH, VOLUMES};
use super::frame;
use super::outbox::Outbox;
use super::paths::{Path, Paths, Transport};
use super::peer_table::SharedPeerTable;
use super::read_ahead::ReadAhead;
use super::revocable::Revocable;
use crate::silence::{KEEPALIVE_INTERVAL, Silence};

/// The version of the peer protocol. Two members use the lower of their versions.
const PROTOCOL: u32 = 1;
/// The capacity of the outgoing message queue for each member.
const QUEUE_MAX: usize = 1024;
/// The timeouts for connecting to one address, and for the TLS handshake and greeting that follow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const GREETING_WAIT: Duration = Duration::from_secs(3);
/// The interval between parallel attempts to connect to one address.
const REDIAL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member that has just joined may connect before this member's list has it.
const NEWCOMER_WAIT: Duration = Duration::from_secs(30);
/// How long to wait for a refused connection when probing a member that was just lost. This is far
/// less than an election timeout.
const GONE_WAIT: Duration = Duration::from_millis(50);
const GONE_TRIES: usize = 10;
const GONE_RETRY: Duration = Duration::from_millis(10);
/// How long each side of a control connection may stay silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a machine may be silent on a connection that has no keepalive of its own. A connection
/// to a Service ends sooner if another pod can take its client.
const GONE_AFTER: Duration = Duration::from_secs(10);
const PROBE_AFTER: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum and maximum delay before reconnecting to a member.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The delay after a rejection by a separate cluster. It is long because that cluster logs every
/// attempt.
const SEPARATE_RETRY: Duration = Duration::from_mins(1);
/// How often a member retries the direct path while it is using another one.
const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The bytes that the receiver of a control connection sends back: a keepalive, a request for a
/// callback, and the acknowledgment of a [`Fragment`].
const KEEPALIVE: u8 = 0;
const CALL_BACK: u8 = 1;
const ACKNOWLEDGMENT: u8 = 2;
/// The maximum number of a member's addresses accepted from one response.
const HINTED_MAX: usize = 8;
/// The maximum number of members to connect to in advance.
const AHEAD_MAX: usize = 16;
/// The maximum number of concurrent inbound connections per member. It is generous because dead
/// connections take a while to detect.
const INBOUND_MAX: usize = 1024;

pub(crate) type Stream = tokio_rustls::client::TlsStream<ReadAhead<Transport>>;
pub(crate) type Accepted = tokio_rustls::server::TlsStream<ReadAhead<Transport>>;

/// The greeting of a connecting member.
#[derive(Debug, Deserialize, Serialize)]
struct Hello {
    protocol: u32,
    /// The port that the member listens on, at the address that it connects from.
    port: u16,
}

/// The reply to a greeting.
#[derive(Debug, Deserialize, Serialize)]
struct HelloReply {
    protocol: u32,
    #[serde(flatten)]
    welcome: HandshakeResponse,
}

/// The connections to members on other machines.
#[derive(Debug)]
pub struct Network {
    this: Weak<Self>,
    pub me: MemberId,
    pub credentials: Credentials,
    pub peer_table: Arc<SharedPeerTable>,
    pub traffic: PeerTraffic,
    /// The port that this member listens on.
    port: u16,
    pub(super) runtime: Handle,
    /// The runtime that serves control connections. It is the control loop's own, so that a
    /// heartbeat does not wake another thread.
    control: OnceLock<Handle>,
    links: Mutex<BTreeMap<MemberId, Link>>,
    /// The silence of all other members together.
    silence: Silence,
    pub(super) paths: Paths,
    /// A separate connection limit for each member, so that no worker can lock out a voter. Unknown
    /// peers share one entry.
    inbound: Mutex<BTreeMap<Option<MemberId>, Arc<Semaphore>>>,
    /// When a peer with an ID beyond the list first connected, and the list's last ID at that time.
    newcomer: Mutex<Option<(tokio::time::Instant, MemberId)>>,
    /// A guard for each worker's object stream. Dropping it cancels the stream.
    feeds: Mutex<BTreeMap<MemberId, tokio_util::sync::DropGuard>>,
    /// The full member that this worker follows.
    pub(crate) upstream: watch::Sender<Option<MemberId>>,
    pub(super) server: OnceLock<Weak<dyn PeerHandler>>,
    pub incoming: super::snapshot::Incoming,
    pub(super) shutdown: CancellationToken,
    pub(super) idle: super::idle::IdleConnections,
    pub(super) volume_links: super::volume_links::Registry,
}

/// The outgoing link to one member.
#[derive(Clone, Debug)]
pub(super) struct Link {
    queue: mpsc::Sender<PeerMessage>,
    state: Arc<LinkState>,
}

#[derive(Debug, Default)]
struct LinkState {
    /// When the last connection was lost.
    lost: Mutex<Option<tokio::time::Instant>>,
    /// Why the last attempt failed. It is cleared on connecting.
    failure: Mutex<Option<String>>,
    up: AtomicBool,
    silence: Silence,
    /// Signals that `up` has become false.
    fallen: Notify,
    /// Triggers an immediate retry, for example when the member may have a new address.
    again: Notify,
}

/// Why a connection to a member failed.
#[derive(Debug)]
pub(super) enum Failure {
    Io(io::Error),
    Refused(Rejection),
}

/// A worker has no full member to follow.
#[derive(Debug, thiserror::Error)]
#[error("this worker reaches no member with a majority")]
pub struct NoUpstream;

/// Why no member was found at an address.
#[derive(Debug, thiserror::Error)]
pub enum DiscoverError {
    #[error("the cluster has no other members")]
    NoOtherMembers,
    #[error("no member of this cluster answers there")]
    NotAMember,
    #[error(transparent)]
    Connect(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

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
    /// Creates a member's network, which runs until `shutdown` is canceled.
    pub fn new(
        me: MemberId,
        credentials: Credentials,
        port: u16,
        incoming: super::snapshot::Incoming,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            me,
            credentials,
            peer_table: Arc::default(),
            traffic: PeerTraffic::default(),
            idle: super::idle::IdleConnections::default(),
            volume_links: super::volume_links::Registry::default(),
            port,
            runtime: Handle::current(),
            control: OnceLock::new(),
            links: Mutex::default(),
            silence: Silence::default(),
            newcomer: Mutex::default(),
            paths: Paths::default(),
            inbound: Mutex::default(),
            feeds: Mutex::default(),
            upstream: watch::Sender::new(None),
            server: OnceLock::new(),
            incoming,
            shutdown,
        })
    }

    pub fn is_worker(&self) -> bool {
        self.credentials.is_worker
    }

    /// Returns the full member that this worker follows, waiting if the worker is switching to
    /// another.
    pub(crate) async fn upstream(&self) -> Result<MemberId, NoUpstream> {
        let mut upstream = self.upstream.subscribe();
        let found = timeout(GONE_AFTER, upstream.wait_for(Option::is_some)).await;
        found.ok().and_then(|found| *found.ok()?).ok_or(NoUpstream)
    }

    /// Reserves a slot for one more inbound connection from a member.
    pub(super) fn admit(&self, member: Option<MemberId>) -> Option<OwnedSemaphorePermit> {
        let mut inbound = self.inbound.lock();
        Arc::clone(
            inbound
                .entry(member)
                .or_insert_with(|| Arc::new(Semaphore::new(INBOUND_MAX))),
        )
        .try_acquire_owned()
        .ok()
    }

    /// Starts delivering peer messages to the member's control loop.
    pub fn serve(&self, server: Weak<dyn PeerHandler>) {
        let _ = self.server.set(server);
    }

    /// Cancels a worker's previous object stream, and returns the cancellation token for the new
    /// one.
    pub fn replace_feed(&self, worker: MemberId) -> CancellationToken {
        let end = CancellationToken::new();
        self.feeds.lock().insert(worker, end.clone().drop_guard());
        end
    }

    /// Serves control connections on `runtime` from now on.
    pub fn control_on(&self, runtime: &Handle) {
        let _ = self.control.set(runtime.clone());
    }

    fn control(&self) -> &Handle {
        self.control.get().unwrap_or(&self.runtime)
    }

    pub(super) fn server(&self) -> Option<Arc<dyn PeerHandler>> {
        self.server.get().and_then(Weak::upgrade)
    }

    /// Sends a message without waiting, and starts connecting if there is no connection. Returns
    /// `false` if the message is certainly lost.
    pub(super) fn send(&self, to: MemberId, message: PeerMessage) -> bool {
        let Some(link) = self.link(to) else {
            return false;
        };
        link.state.up.load(Ordering::Acquire) && link.queue.try_send(message).is_ok()
    }

    /// Gives the peer table a new member list, and connects to its new members.
    pub(crate) fn relist(&self, change: impl FnOnce(&mut PeerTable)) {
        self.peer_table.change(change);
        self.peer_table.forget_pruned_hints();
        self.connect_ahead();
    }

    /// Connects to possible voters in advance, so that an election does not wait for a connection.
    /// It also connects to workers: they receive no Raft messages, so nothing else would show
    /// whether they are reachable.
    pub(super) fn connect_ahead(&self) {
        let workers = self
            .peer_table
            .others(self.me)
            .into_iter()
            .filter(|member| !self.peer_table.is_full(*member));
        let workers = workers.take(if self.is_worker() {
            AHEAD_MAX
        } else {
            usize::MAX
        });
        for member in self
            .peer_table
            .candidate_voters(self.me, AHEAD_MAX)
            .into_iter()
            .chain(workers)
        {
            self.link(member);
        }
    }

    /// Returns whether a member is unresponsive. This is `false` for a member that this one has
    /// never tried to reach.
    pub(super) fn is_unresponsive(&self, member: MemberId) -> bool {
        let links = self.links.lock();
        links
            .get(&member)
            .is_some_and(|link| !link.state.up.load(Ordering::Acquire))
    }

    /// Returns a future that completes once a member is unresponsive.
    pub fn until_unresponsive(&self, member: MemberId) -> impl Future<Output = ()> + use<> {
        let links = self.links.lock();
        let state = links.get(&member).map(|link| Arc::clone(&link.state));
        async move {
            let Some(state) = state else {
                return std::future::pending().await;
            };
            // The future counts signals from its creation, so none is missed after the check.
            let fallen = state.fallen.notified();
            if state.up.load(Ordering::Acquire) {
                fallen.await;
            }
        }
    }

    /// Returns whether a member has fallen silent after `time`, even if it has returned.
    pub fn was_silent_since(&self, member: MemberId, time: tokio::time::Instant) -> bool {
        let links = self.links.lock();
        let link = links.get(&member);
        link.is_some_and(|link| link.state.silence.has_begun_since(time))
    }

    /// Returns whether all other members have fallen silent after `time`, so that this machine may
    /// have been off the network.
    pub fn was_cut_off_since(&self, time: tokio::time::Instant) -> bool {
        self.silence.has_begun_since(time)
    }

    /// Returns when the last connection to a member was lost.
    pub(super) fn lost_at(&self, member: MemberId) -> Option<tokio::time::Instant> {
        *self.links.lock().get(&member)?.state.lost.lock()
    }

    /// Returns why the last attempt to reach a member failed, if it is still disconnected.
    pub fn failure(&self, member: MemberId) -> Option<String> {
        self.links.lock().get(&member)?.state.failure.lock().clone()
    }

    /// Returns whether this member has a control connection to another, or is trying to open one.
    pub(super) fn has_link(&self, member: MemberId) -> bool {
        self.links.lock().contains_key(&member)
    }

    /// Returns whether the connection to a member is up.
    pub fn reaches(&self, member: MemberId) -> bool {
        self.links
            .lock()
            .get(&member)
            .is_some_and(|link| link.state.up.load(Ordering::Acquire))
    }

    /// Returns whether a full member reported a different incarnation in its last greeting. Such a
    /// claim from a worker is ignored.
    pub(crate) fn is_separate(&self, member: MemberId) -> bool {
        self.peer_table
            .read(|peer_table| peer_table.is_separate(member))
    }

    /// The connected members.
    pub(super) fn reached(&self) -> Vec<MemberId> {
        self.linked(true)
    }

    /// The members that this one is trying to connect to, so far without success.
    pub(super) fn missing(&self) -> Vec<MemberId> {
        self.linked(false)
    }

    fn linked(&self, up: bool) -> Vec<MemberId> {
        let links = self.links.lock();
        links
            .iter()
            .filter(|(_, link)| link.state.up.load(Ordering::Acquire) == up)
            .map(|(member, _)| *member)
            .collect()
    }

    /// Records possible `HOST:PORT` addresses of a member, and tries them immediately.
    ///
    /// Any host on the local network can announce addresses, so they are ignored unless the member
    /// is unreachable.
    pub(super) fn add_hint(&self, member: MemberId, addresses: impl Iterator<Item = String>) {
        if !self.missing().contains(&member) {
            return;
        }
        let known = self.peer_table.addresses(member);
        let new: Vec<String> = addresses
            .take(HINTED_MAX)
            .filter(|address| !known.contains(address))
            .collect();
        if new.is_empty() {
            return;
        }
        tracing::info!(member = member.0, addresses = ?new, "another member may be at new addresses");
        for address in new {
            self.peer_table.add_hint(member, address);
        }
        if let Some(link) = self.links.lock().get(&member) {
            link.state.again.notify_one();
        }
    }

    /// Finds out which member is listening at an address that the user gave, and connects to it.
    pub async fn discover(&self, address: &str) -> Result<MemberId, DiscoverError> {
        let mut reason = DiscoverError::NoOtherMembers;
        for member in self.peer_table.others(self.me) {
            match self.connect_at(member, address, CONTROL).await {
                Ok(_) => {
                    self.peer_table.add_hint(member, address.to_owned());
                    if let Some(link) = self.link(member) {
                        link.state.again.notify_one();
                    }
                    return Ok(member);
                }
                // The peer is a different member, or does not belong to this cluster.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    reason = DiscoverError::NotAMember;
                }
                Err(error) => return Err(DiscoverError::Connect(error)),
            }
        }
        Err(reason)
    }

    pub(super) fn link(&self, to: MemberId) -> Option<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&to) {
            return Some(link.clone());
        }
        if to == self.me || self.peer_table.is_removed(to) || self.shutdown.is_cancelled() {
            return None;
        }
        let (queue, messages) = mpsc::channel(QUEUE_MAX);
        let link = Link {
            queue,
            state: Arc::default(),
        };
        let network = self.this.upgrade()?;
        let work = Arc::clone(&network).keep_connected(to, messages, Arc::clone(&link.state));
        self.control().spawn(watched(
            "the connection to another member",
            work,
            move |reason| {
                if let Some(server) = network.server() {
                    server.supervisor().fail(reason);
                }
            },
        ));
        links.insert(to, link.clone());
        Some(link)
    }

    /// Keeps reconnecting to a member until it is removed or this member shuts down.
    async fn keep_connected(
        self: Arc<Self>,
        to: MemberId,
        mut messages: mpsc::Receiver<PeerMessage>,
        state: Arc<LinkState>,
    ) {
        let mut backoff = RETRY;
        let mut was_separate = false;
        while !self.shutdown.is_cancelled() && !self.peer_table.is_removed(to) {
            let mut pause = None;
            match self.greet(to).await {
                Ok(mut stream) => {
                    tracing::info!(?to, "connected to another member");
                    backoff.reset();
                    *state.failure.lock() = None;
                    state.up.store(true, Ordering::Release);
                    let call_back = || drop(self.runtime.spawn(Arc::clone(&self).call_back(to)));
                    let silences = [&self.silence, &state.silence];
                    let error = loop {
                        stream = tokio::select! {
                            result = forward(stream, &mut messages, self.traffic.sent(to), silences, call_back) => break result,
                            direct = self.wait_for_direct_path(to) => direct,
                            () = self.peer_table.until(|peer_table| peer_table.is_removed(to)) => break no_member(),
                            () = self.shutdown.cancelled() => return,
                        };
                    };
                    if error.kind() != io::ErrorKind::TimedOut {
                        silences.into_iter().for_each(Silence::hear_close);
                    }
                    *state.lost.lock() = Some(tokio::time::Instant::now());
                    state.up.store(false, Ordering::Release);
                    state.fallen.notify_waiters();
                    tracing::info!(?to, %error, "the connection to another member is lost");
                    self.send_input(Input::Unreachable(to)).await;
                    // Only a refused direct connection shows that the process is gone. On another
                    // path, a firewall may be refusing it.
                    if self.paths.to(to) == Path::Direct && self.is_gone(to).await {
                        self.send_input(Input::Gone(to)).await;
                    }
                }
                Err(Failure::Refused(Rejection::Separate)) => {
                    if !std::mem::replace(&mut was_separate, true) {
                        let name = self.peer_table.name(to);
                        tracing::warn!(
                            "{name} has become a separate cluster by `coracle recover`, and refuses this member"
                        );
                    }
                    *state.failure.lock() = None;
                    pause = Some(SEPARATE_RETRY);
                }
                Err(Failure::Refused(Rejection::Removed)) => {
                    self.send_input(Input::Peer(to, PeerMessage::Removed)).await;
                }
                Err(Failure::Refused(Rejection::Unknown)) => {
                    tracing::debug!(?to, "another member refuses this one");
                    let address = self
                        .peer_table
                        .addresses(to)
                        .into_iter()
                        .next()
                        .unwrap_or_default();
                    let reason = "it refuses this member; if that lasts after a recovery, remove it and let it join again";
                    *state.failure.lock() = Some(format!("{address} ({reason})"));
                }
                Err(Failure::Io(error)) => {
                    tracing::debug!(?to, %error, "cannot reach another member");
                    *state.failure.lock() = Some(error.to_string());
                    // Connect to possible relays, including workers: a worker may be the only
                    // member that both sides can dial.
                    for relay in self.peer_table.others(self.me).into_iter().take(AHEAD_MAX) {
                        self.link(relay);
                    }
                }
            }
            // The queued messages were meant for the lost connection.
            while messages.try_recv().is_ok() {}
            tokio::select! {
                () = tokio::time::sleep(pause.unwrap_or_else(|| backoff.next_wait())) => {}
                () = state.again.notified() => backoff.reset(),
                () = self.shutdown.cancelled() => {}
            }
        }
        self.links.lock().remove(&to);
        self.paths.set(to, Path::Direct);
        self.peer_table
            .change(|peer_table| peer_table.forget_incarnation(to));
    }

    /// Waits for a direct control connection to replace an indirect one. Never completes if the
    /// path is already direct.
    async fn wait_for_direct_path(&self, to: MemberId) -> Stream {
        if self.paths.to(to) == Path::Direct {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(DIRECT_RETRY_INTERVAL).await;
            if let Ok(stream) = self.connect_directly(to, CONTROL).await
                && let Ok(stream) = self.greet_over(to, stream).await
            {
                self.paths.set(to, Path::Direct);
                return stream;
            }
        }
    }

    async fn send_input(&self, input: Input) {
        if let Some(server) = self.server() {
            server.replica().control_loop.send(input).await;
        }
    }

    /// Whether a member's last working address now refuses connections. A timeout or another error
    /// proves nothing about the member.
    async fn is_gone(&self, member: MemberId) -> bool {
        let Some(address) = self.peer_table.addresses(member).into_iter().next() else {
            return false;
        };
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

    /// Opens a control connection and exchanges greetings.
    async fn greet(&self, to: MemberId) -> Result<Stream, Failure> {
        self.greet_over(to, self.connect(to, CONTROL).await?).await
    }

    async fn greet_over(&self, to: MemberId, mut stream: Stream) -> Result<Stream, Failure> {
        let greeting = async {
            frame::greet(
                &mut stream,
                &Hello {
                    protocol: PROTOCOL,
                    port: self.port,
                },
            )
            .await?;
            frame::greeting::<HelloReply>(&mut stream).await
        };
        let reply = timeout(GREETING_WAIT, greeting)
            .await
            .map_err(|_| timed_out())??;
        self.peer_table
            .change(|peer_table| peer_table.handle_handshake_response(to, reply.welcome))
            .map_err(Failure::Refused)?;
        Ok(stream)
    }

    pub(super) async fn connect_at(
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
    pub(super) async fn secure(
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

    /// Returns whether a refused peer has probably joined so recently that this member has not
    /// applied its record yet, as when two machines join at once. It retries, and needs no warning.
    fn is_newcomer(&self, id: MemberId) -> bool {
        let last = self
            .peer_table
            .read(|table| table.records().last().map(|record| record.id));
        let last = last.unwrap_or(self.me);
        if id <= last {
            return false;
        }
        let mut newcomer = self.newcomer.lock();
        newcomer.take_if(|(_, known)| *known != last);
        let (since, _) = newcomer.get_or_insert((tokio::time::Instant::now(), last));
        tracing::debug!(member = id.0, "a peer is not in the list of members yet");
        since.elapsed() < NEWCOMER_WAIT
    }

    /// Serves a connection from another member, whose certificate has been verified against the
    /// peer CA.
    pub async fn accept(self: Arc<Self>, mut stream: Accepted, from: SocketAddr) {
        let connection = stream.get_ref().1;
        let Some((id, identity)) = credentials::peer_of(connection.peer_certificates()) else {
            return;
        };
        let verdict = if id == self.me {
            Verdict::Unknown
        } else {
            self.peer_table.verdict(id, &identity)
        };
        let Some(_permit) = self.admit((verdict != Verdict::Unknown).then_some(id)) else {
            return;
        };
        if verdict == Verdict::Known {
            stream.get_mut().0.enable();
        }
        let connection = stream.get_ref().1;
        if connection.alpn_protocol() != Some(CONTROL) {
            if let Either::Left(socket) = stream.get_ref().0.get_ref() {
                enable_keepalive(socket);
            }
            if connection.alpn_protocol() == Some(PATH) && verdict.may_connect() {
                if let Err(error) = self.serve_path(id, stream).await {
                    tracing::debug!(member = id.0, %error, "a callback or a relayed connection ended");
                }
            } else if connection.alpn_protocol() == Some(VOLUMES) && verdict == Verdict::Known {
                if let Err(error) = self.accept_for_volumes(id, stream) {
                    tracing::debug!(member = id.0, %error, "refused a connection for volumes");
                }
            } else if verdict == Verdict::Known {
                super::bulk::serve(&self, id, identity, stream).await;
            } else if !self.is_newcomer(id) {
                tracing::warn!(member = id.0, %from, "refused the certificate of an unknown peer");
            }
            return;
        }
        let Ok(Ok(hello)) = timeout(GREETING_WAIT, frame::greeting::<Hello>(&mut stream)).await
        else {
            return;
        };
        // Reply even to a rejected peer, so that it learns why it was rejected.
        let reply = HelloReply {
            protocol: PROTOCOL.min(hello.protocol),
            welcome: self
                .peer_table
                .read(|peer_table| peer_table.handshake_response(verdict)),
        };
        if timeout(GREETING_WAIT, frame::greet(&mut stream, &reply))
            .await
            .is_err()
        {
            return;
        }
        if !verdict.may_connect() {
            if !self.is_newcomer(id) {
                tracing::warn!(member = id.0, %from, refused = ?verdict, "rejected a member");
            }
            let _ = stream.shutdown().await;
            return;
        }
        // Only a direct connection reveals the member's own address.
        if matches!(stream.get_ref().0.get_ref(), Either::Left(_)) {
            self.peer_table
                .record_address(id, SocketAddr::new(from.ip(), hello.port));
        }
        // The member is evidently up, so retry the outgoing link now instead of after the backoff.
        if let Some(link) = self.links.lock().get(&id) {
            link.state.again.notify_one();
        }
        let hearing = Arc::clone(&self);
        let heard = self.control().spawn(async move {
            tokio::select! {
                result = hearing.receive_messages(id, &identity, stream) => {
                    if let Err(error) = result {
                        tracing::debug!(member = id.0, %error, "a connection of another member ended");
                    }
                }
                () = hearing.shutdown.cancelled() => {}
            }
        });
        // The connection is over either way, so the result does not matter.
        let _ = heard.await;
    }

    /// Hands a connection to this member's volume links.
    fn accept_for_volumes(&self, from: MemberId, mut stream: Accepted) -> io::Result<()> {
        // Only full members hold copies, and a worker must not read or change them.
        if !self.peer_table.is_full(from) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let links = self.volume_links.of(self.me);
        let links = links.ok_or(io::ErrorKind::NotConnected)?;
        if let Either::Left(socket) = stream.get_mut().0.get_mut() {
            // Otherwise every message would first wake a thread that serves the API.
            let _context = links.runtime.enter();
            let transport = Either::Left(on_this_runtime(socket)?);
            *stream.get_mut().0.get_mut() = transport;
        }
        let stream = Revocable::new(stream, from, &self.peer_table);
        links.accept(from, Box::new(stream));
        Ok(())
    }

    /// Passes a peer's messages to the control loop, and sends keepalives back.
    async fn receive_messages(
        &self,
        from: MemberId,
        identity: &str,
        mut stream: Accepted,
    ) -> io::Result<()> {
        let mut callbacks = mpsc::channel(1).1;
        if let Either::Left(socket) = stream.get_mut().0.get_mut() {
            *socket = on_this_runtime(socket)?;
            callbacks = self.paths.add_caller(from);
        }
        let (mut reader, mut writer) = tokio::io::split(stream);
        let (acknowledge, mut acknowledgments) = mpsc::channel(QUEUE_MAX);
        let alive = async {
            let mut every = tokio::time::interval(KEEPALIVE_INTERVAL);
            loop {
                let sign = tokio::select! {
                    _ = every.tick() => KEEPALIVE,
                    Some(()) = callbacks.recv() => CALL_BACK,
                    Some(()) = acknowledgments.recv() => ACKNOWLEDGMENT,
                };
                timeout(IDLE_TIMEOUT, async {
                    writer.write_all(&[sign]).await?;
                    writer.flush().await
                })
                .await
                .map_err(|_| timed_out())??;
            }
        };
        let messages = async {
            let received = self.traffic.received(from);
            // A worker sends only keepalives, which are empty frames.
            let is_in_group = self.peer_table.is_full(from)
                || self.peer_table.verdict(from, identity) == Verdict::Leaving;
            let bytes_max = if is_in_group {
                Fragment::ENCODED_BYTES
            } else {
                0
            };
            let mut assembler = Assembler::new(PEER_MESSAGE_BYTES_MAX);
            loop {
                let frame = frame::read_bounded(&mut reader, bytes_max, IDLE_TIMEOUT).await?;
                if frame.is_empty() {
                    continue;
                }
                let fragment = Fragment::decode(&frame).map_err(io::Error::other)?;
                if fragment.wants_acknowledgment {
                    acknowledge.send(()).await.map_err(io::Error::other)?;
                }
                let Some(bytes) = assembler.add(&fragment).map_err(io::Error::other)? else {
                    continue;
                };
                received.inc_by(bytes.len() as u64);
                let message = PeerMessage::decode(&bytes).map_err(|damage| {
                    tracing::warn!(member = from.0, %damage, "a message of another member cannot be read");
                    io::Error::new(io::ErrorKind::InvalidData, damage.to_string())
                })?;
                // Check every message, because the peer's role can change while it is connected.
                if self.peer_table.verdict(from, identity).may_send(&message) {
                    self.send_input(Input::Peer(from, message)).await;
                }
            }
        };
        let out = |peer_table: &PeerTable| !peer_table.verdict(from, identity).may_connect();
        tokio::select! {
            result = alive => result,
            result = messages => result,
            () = self.peer_table.until(out) => Err(no_member()),
        }
    }
}

fn no_member() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "it was removed from the cluster",
    )
}

/// Duplicates a socket and registers it with the current runtime.
fn on_this_runtime(stream: &TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(SockRef::from(stream).try_clone()?.into())
}

/// Makes a connection fail when the remote machine vanishes silently.
fn enable_keepalive(stream: &TcpStream) {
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

/// Sends queued messages until the connection fails or the peer falls silent, and returns the
/// reason.
async fn forward(
    stream: Stream,
    messages: &mut mpsc::Receiver<PeerMessage>,
    sent: Counter,
    silences: [&Silence; 2],
    call_back: impl Fn(),
) -> io::Error {
    let (mut reader, writer) = tokio::io::split(stream);
    let (acknowledge, acknowledgments) = mpsc::channel(QUEUE_MAX);
    let result: io::Result<()> = tokio::select! {
        result = listen(&mut reader, acknowledge, silences, call_back) => result,
        result = send_all(writer, messages, acknowledgments, sent) => result,
    };
    result
        .err()
        .unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Reads the peer's keepalives, its acknowledgments and its requests for callbacks.
async fn listen(
    reader: &mut ReadHalf<Stream>,
    acknowledge: mpsc::Sender<()>,
    silences: [&Silence; 2],
    call_back: impl Fn(),
) -> io::Result<()> {
    let mut signs = [0; 64];
    loop {
        let read = timeout(IDLE_TIMEOUT, reader.read(&mut signs))
            .await
            .map_err(|_| timed_out())??;
        if read == 0 {
            return Ok(());
        }
        silences.into_iter().for_each(Silence::hear);
        for sign in &signs[..read] {
            match *sign {
                CALL_BACK => call_back(),
                ACKNOWLEDGMENT => acknowledge.send(()).await.map_err(io::Error::other)?,
                _ => {}
            }
        }
    }
}

async fn send_all(
    writer: WriteHalf<Stream>,
    messages: &mut mpsc::Receiver<PeerMessage>,
    mut acknowledgments: mpsc::Receiver<()>,
    sent: Counter,
) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(64 << 10, writer);
    let mut outbox = Outbox::new();
    // The cluster is the only group here. Its heartbeats reveal what a full outbox has dropped.
    let queue = |outbox: &mut Outbox, message: PeerMessage| {
        outbox.push("", message.traffic(), message.encode().into());
    };
    loop {
        tokio::select! {
            Some(()) = acknowledgments.recv() => outbox.acknowledge(),
            message = timeout(KEEPALIVE_INTERVAL, messages.recv()) => match message {
                Ok(Some(message)) => queue(&mut outbox, message),
                Ok(None) => return Ok(()),
                // There was nothing to send, so send an empty frame as a keepalive.
                Err(_) => frame::write(&mut writer, &[]).await?,
            },
        }
        // Batch whatever else arrives meanwhile into the same flush.
        loop {
            while let Ok(message) = messages.try_recv() {
                queue(&mut outbox, message);
            }
            let Some(fragment) = outbox.pop() else {
                break;
            };
            sent.inc_by(fragment.bytes.len() as u64);
            frame::write_fragment(&mut writer, &fragment).await?;
        }
        writer.flush().await?;
    }
}

pub(super) fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no answer in time")
}

#[cfg(test)]
mod tests;
