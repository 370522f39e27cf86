//! The transport between members. Members in one process pass messages as values, without encoding
//! them. A message is dropped if the queue is full or the receiver is absent, as it could be on a
//! network. [`Network`] reaches the members on other machines.
//!
//! Start with [`Peers`], then read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `network`, `frame`, `silence`, `peer_table`, `credentials` | control connections, and who may open one |
//! | `bulk`, `snapshot`, `tunnel`, `transfer`, `remote` | snapshots, connections to pods, images and volumes |
//! | `volume_links` | the connections that replicated volumes share |
//! | `presence`, `search`, `paths` | addresses, discovery on the LAN, and relays |
//! | `lan` | the shared address, the `.local` name, and the networks in which ports are open |
//! | `join`, `removal` | how a machine enters and leaves a cluster |
//! | `worker` | a worker's mirror of the objects that it needs |

pub mod bulk;
pub mod credentials;
pub mod frame;
mod idle;
pub mod join;
pub mod lan;
mod network;
mod outbox;
mod paths;
mod peer_table;
pub mod presence;
mod read_ahead;
mod remote;
pub mod removal;
mod revocable;
pub mod search;
mod silence;
pub mod snapshot;
pub mod transfer;
pub mod tunnel;
pub mod volume_links;
pub mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_apiserver::NodeUsage;
use coracle_engine::{Input, PeerMessage};
use coracle_member_handle::inbox::{Message, SentSnapshot};
use coracle_network::traffic::{Requests, ServiceTraffic};
use coracle_os::watch;
use coracle_raft::{MemberId, Membership, Status};
use coracle_store::View;
use futures_util::future::join_all;
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

pub use network::{DiscoverError, Network, NoUpstream};
pub use paths::{Transport, unbuffered};
pub use read_ahead::ReadAhead;

/// How long a member has to report its Raft status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The members that this process knows, by ID: its own, and those reachable over the network.
#[derive(Debug, Default)]
pub struct Peers {
    inputs: RwLock<BTreeMap<MemberId, mpsc::Sender<Message>>>,
    /// When each member of this process last stopped.
    left: RwLock<BTreeMap<MemberId, Instant>>,
    /// The links that a test has cut, from the first member to the second.
    cut: RwLock<BTreeSet<(MemberId, MemberId)>>,
    /// Counts changes to the links between the members in this process.
    link_changes: AtomicU64,
    /// Signals each of those changes.
    relinked: watch::Sender<()>,
    volume_links: volume_links::Registry,
    network: OnceLock<Arc<Network>>,
    /// Set once a member that other machines can reach has started its data plane.
    pub lan: OnceLock<Arc<lan::Lan>>,
}

/// A member's status and version.
#[derive(Debug, Deserialize, Serialize)]
pub struct MemberReport {
    /// `None` for a worker.
    pub status: Option<Status>,
    /// The version of Coracle.
    pub version: String,
    /// The wall clock of a member on another machine.
    pub wall: Option<coracle_base::Timestamp>,
    /// The local networks of a member on another machine.
    #[serde(default)]
    pub lan: Option<lan::LanReport>,
    /// The members that it reaches without a relay. `None` if all members are in one process.
    #[serde(default)]
    pub neighbors: Option<Vec<MemberId>>,
    /// Whether a member on another machine has begun to stop.
    #[serde(default)]
    pub is_stopping: bool,
    /// The incarnation of the state of a member on another machine. A worker's can change while it
    /// is connected, so that of its handshake may be outdated.
    #[serde(default)]
    pub incarnation: Option<String>,
}

impl Peers {
    /// Registers a running member.
    pub fn join(&self, id: MemberId, inputs: mpsc::Sender<Message>) {
        self.inputs.write().insert(id, inputs);
        self.links_changed();
    }

    /// Wakes quiescent members. Call it after each change to the links that [`Self::send`] uses
    /// within this process.
    pub fn links_changed(&self) {
        self.link_changes.fetch_add(1, Ordering::Relaxed);
        self.relinked.send_replace(());
        for inputs in self.inputs.read().values() {
            // If the queue is full, the member will step anyway, and each step reads the counter.
            let _ = inputs.try_send(Input::Tick.into());
        }
    }

    /// How often the links between the members of this process have changed.
    pub fn link_changes(&self) -> u64 {
        self.link_changes.load(Ordering::Relaxed)
    }

    /// Unregisters a member, which then neither sends nor receives.
    pub fn leave(&self, id: MemberId) {
        let mut inputs = self.inputs.write();
        inputs.remove(&id);
        self.left.write().insert(id, Instant::now());
        for others in inputs.values() {
            // A member whose queue is full finds out through its timeout instead.
            let _ = others.try_send(Input::Gone(id).into());
        }
        drop(inputs);
        self.links_changed();
    }

    /// Cuts or repairs one direction of a link between two members of this process.
    pub fn set_link(&self, from: MemberId, to: MemberId, delivers: bool) {
        let mut cut = self.cut.write();
        if delivers {
            cut.remove(&(from, to));
        } else {
            cut.insert((from, to));
        }
        drop(cut);
        self.links_changed();
    }

    /// Returns whether a test has cut this direction of a link.
    pub fn is_cut(&self, from: MemberId, to: MemberId) -> bool {
        self.cut.read().contains(&(from, to))
    }

    /// Attaches the network that reaches members on other machines.
    pub fn connect(&self, network: Arc<Network>) {
        let _ = self.network.set(network);
    }

    /// Returns the network to other machines, if this process has one.
    pub fn network(&self) -> Option<&Arc<Network>> {
        self.network.get()
    }

    /// Updates the peer table after the member list or the Raft group has changed.
    pub fn follow(&self, view: &View, group: &Membership) {
        if let Some(network) = self.network.get() {
            network.relist(|peer_table| peer_table.follow(view, group));
        }
    }

    /// Sends a message without waiting. Returns `false` if the message is certainly lost.
    pub fn send(&self, from: MemberId, to: MemberId, message: PeerMessage) -> bool {
        if let Some(inputs) = self.inputs_of(from, to) {
            // A cut link drops messages silently, so the sender sees success.
            return self.is_cut(from, to)
                || inputs.try_send(Input::Peer(from, message).into()).is_ok();
        }
        self.network
            .get()
            .is_some_and(|network| network.send(to, message))
    }

    /// Sends a snapshot. Returns `false` if it was not delivered.
    pub async fn send_snapshot(&self, to: MemberId, snapshot: SentSnapshot) -> bool {
        if let Some(inputs) = self.inputs_of(snapshot.from, to) {
            return !self.is_cut(snapshot.from, to) && snapshot.deliver(&inputs).await;
        }
        match self.network.get() {
            Some(network) => network.transfer_snapshot(to, snapshot).await,
            None => false,
        }
    }

    /// Returns a member's Raft status, or `None` if the member is not running or does not respond
    /// in time.
    pub async fn report(&self, id: MemberId) -> Option<MemberReport> {
        let inputs = self.inputs.read().get(&id).cloned();
        let Some(inputs) = inputs else {
            return self.network.get()?.report(id).await;
        };
        let (reply, status) = oneshot::channel();
        inputs.try_send(Message::Status(reply)).ok()?;
        let status = tokio::time::timeout(STATUS_TIMEOUT, status)
            .await
            .ok()?
            .ok()?;
        Some(MemberReport {
            status: Some(status),
            version: coracle_engine::member_version(),
            wall: None,
            lan: None,
            neighbors: self.network.get().map(|network| network.neighbors()),
            is_stopping: false,
            incarnation: None,
        })
    }

    /// Returns the node usage of the remote members that respond in time.
    pub async fn usage(&self) -> Vec<NodeUsage> {
        let Some(network) = self.network.get() else {
            return Vec::new();
        };
        let requests = network
            .peer_table
            .others(network.me)
            .into_iter()
            .map(|member| network.usage(member));
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns the traffic through each other machine that is believed reachable, with `None` for
    /// any that does not respond.
    pub async fn traffic(&self) -> Vec<Option<Vec<ServiceTraffic>>> {
        let Some(network) = self.network.get() else {
            return Vec::new();
        };
        let living = network
            .peer_table
            .others(network.me)
            .into_iter()
            .filter(|member| !network.is_unresponsive(*member));
        join_all(living.map(|member| network.measured(member, "/traffic"))).await
    }

    /// Returns the state of a node's copies of replicated volumes, or `None` if the node is not on
    /// another full member that responds in time.
    pub async fn volume_copies<T: DeserializeOwned>(&self, node: &str) -> Option<T> {
        let (network, member) = self.remote_member(node)?;
        if network.is_unresponsive(member) || !network.peer_table.is_full(member) {
            return None;
        }
        network.measured(member, "/volumes").await
    }

    /// Returns the request counts of each other machine, with `None` for any that does not respond.
    pub async fn requests(&self) -> Vec<Option<Vec<Requests>>> {
        let Some(network) = self.network.get() else {
            return Vec::new();
        };
        let others = network.peer_table.others(network.me).into_iter();
        join_all(others.map(|member| network.request_counts(member))).await
    }

    /// Returns the network and the member that runs `node`, if that member is on another machine.
    pub fn remote_member(&self, node: &str) -> Option<(Arc<Network>, MemberId)> {
        let network = self.network.get()?;
        let member = network
            .peer_table
            .of_node(node)
            .filter(|member| *member != network.me)?;
        Some((Arc::clone(network), member))
    }

    /// Returns whether a node is on another machine that is currently unresponsive.
    pub fn is_unresponsive(&self, node: &str) -> bool {
        self.remote_member(node)
            .is_some_and(|(network, member)| network.is_unresponsive(member))
    }

    /// Returns whether a member is known to be unresponsive.
    pub fn is_member_unresponsive(&self, id: MemberId) -> bool {
        self.network.get().map_or_else(
            || self.inputs_of(id, id).is_none(),
            |network| network.is_unresponsive(id),
        )
    }

    /// Returns whether a recovery has turned a member into a separate cluster.
    pub fn is_separate(&self, id: MemberId) -> bool {
        self.network
            .get()
            .is_some_and(|network| network.is_separate(id))
    }

    /// While a remote member is unreachable, returns its addresses and the reason that each one
    /// failed.
    pub fn failure(&self, id: MemberId) -> Option<String> {
        self.network.get()?.failure(id)
    }

    /// Returns when this process last lost contact with a member.
    pub fn lost_at(&self, id: MemberId) -> Option<Instant> {
        let left = self.left.read().get(&id).copied();
        left.or_else(|| self.network.get()?.lost_at(id))
    }

    /// Returns whether two members of this process run, and can send to each other.
    fn are_linked(&self, one: MemberId, other: MemberId) -> bool {
        self.inputs_of(one, other).is_some() && !self.is_cut(one, other) && !self.is_cut(other, one)
    }

    /// Waits until two members of this process are no longer linked. Never completes for a member
    /// on another machine.
    async fn until_unlinked(&self, one: MemberId, other: MemberId) {
        if self.network.get().is_some() {
            return std::future::pending().await;
        }
        // Subscribe before checking, so that no change is missed in between.
        let mut relinked = self.relinked.subscribe();
        while self.are_linked(one, other) && relinked.changed().await.is_ok() {}
    }

    fn inputs_of(&self, from: MemberId, to: MemberId) -> Option<mpsc::Sender<Message>> {
        let inputs = self.inputs.read();
        // Drop late messages from a member that has stopped.
        inputs
            .contains_key(&from)
            .then(|| inputs.get(&to).cloned())
            .flatten()
    }
}
