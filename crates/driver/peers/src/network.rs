//! Control connections to and from the members on other machines.
//!
//! A connection carries messages in one direction, so each pair of connected members has two. The
//! network drops messages that it cannot send immediately, which Raft tolerates. The [`PeerTable`]
//! decides whom to admit and what a rejection means.

mod dial;
mod discovery;
mod greeting;
mod inbound;
mod outbound;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_engine::membership::{PeerTable, Rejection};
use coracle_engine::{Input, PeerMessage};
use coracle_member_handle::metrics::PeerTraffic;
use coracle_member_handle::supervisor::watched;
use coracle_os::watch;
use coracle_raft::MemberId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use self::discovery::DiscoverError;
use super::bulk::PeerHandler;
use super::credentials::Credentials;
use super::paths::{Paths, Transport};
use super::peer_table::SharedPeerTable;
use super::read_ahead::ReadAhead;
use crate::silence::Silence;

/// The capacity of the outgoing message queue for each member.
const QUEUE_MAX: usize = 1024;
pub(super) const GREETING_WAIT: Duration = Duration::from_secs(3);
/// How long each side of a control connection may stay silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a machine may be silent on a connection that has no keepalive of its own. A connection
/// to a Service ends sooner if another pod can take its client.
const GONE_AFTER: Duration = Duration::from_secs(10);
/// The bytes that the receiver of a control connection sends back: a keepalive, a request for a
/// callback, and the acknowledgment of a [`coracle_raft::link::Fragment`].
const KEEPALIVE: u8 = 0;
const CALL_BACK: u8 = 1;
const ACKNOWLEDGMENT: u8 = 2;
/// The maximum number of members to connect to in advance.
const AHEAD_MAX: usize = 16;

pub(crate) type Stream = tokio_rustls::client::TlsStream<ReadAhead<Transport>>;
pub(crate) type Accepted = tokio_rustls::server::TlsStream<ReadAhead<Transport>>;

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

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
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

    async fn send_input(&self, input: Input) {
        if let Some(server) = self.server() {
            server.replica().control_loop.send(input).await;
        }
    }
}

fn no_member() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "it was removed from the cluster",
    )
}

pub(super) fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no answer in time")
}

#[cfg(test)]
mod tests;
