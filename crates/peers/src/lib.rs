//! The transport between members. Members of one process pass messages as values, without encoding.
//! A full queue or an absent receiver loses the message, as a network would. [`Network`] reaches
//! the members on other machines.
//!
//! Start with [`Peers`], then read the modules in this order:
//!
//! | module | holds |
//! | --- | --- |
//! | `network`, `frame`, `roster`, `credentials` | control connections, and who may open one |
//! | `bulk`, `snapshot`, `tunnel`, `transfer`, `remote` | snapshots, connections to pods, images and volumes |
//! | `presence`, `search`, `paths` | addresses, discovery on the LAN, and relays |
//! | `join`, `removal` | how a machine enters and leaves a cluster |
//! | `worker` | a worker's mirror of the objects that it needs |

pub mod bulk;
pub mod credentials;
pub mod frame;
mod idle;
pub mod join;
mod network;
mod paths;
pub mod presence;
mod remote;
pub mod removal;
mod revocable;
mod roster;
pub mod search;
pub mod snapshot;
pub mod transfer;
pub mod tunnel;
pub mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;

use coracle_apiserver::NodeUsage;
use coracle_engine::{Input, PeerMessage};
use coracle_network::traffic::ServiceTraffic;
use coracle_raft::{MemberId, Membership, Status};
use coracle_replica::inbox::{Message, SentSnapshot};
use coracle_store::View;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

pub use network::Network;
pub use paths::Transport;

/// How long a member has to report its Raft status.
const STATUS_WAIT: Duration = Duration::from_secs(2);

/// The members that this process knows, by id: its own, and those behind its network.
#[derive(Debug, Default)]
pub struct Peers {
    inputs: RwLock<BTreeMap<MemberId, mpsc::Sender<Message>>>,
    /// When each member of this process last stopped.
    left: RwLock<BTreeMap<MemberId, Instant>>,
    /// The links that a test has cut, from the first member to the second.
    cut: RwLock<BTreeSet<(MemberId, MemberId)>>,
    /// Counts the changes of the links between the members of this process.
    link_changes: AtomicU64,
    network: OnceLock<Arc<Network>>,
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
}

impl Peers {
    /// Registers a running member.
    pub fn join(&self, id: MemberId, inputs: mpsc::Sender<Message>) {
        self.inputs
            .write()
            .expect("nothing panics while it holds the lock")
            .insert(id, inputs);
        self.links_changed();
    }

    /// Wakes quiescent members. Call it after each change to the links that [`Self::send`] uses
    /// within this process.
    pub fn links_changed(&self) {
        self.link_changes.fetch_add(1, Ordering::Relaxed);
        for inputs in self
            .inputs
            .read()
            .expect("nothing panics while it holds the lock")
            .values()
        {
            // A member with a full queue steps anyway, and each step reads the count.
            let _ = inputs.try_send(Input::Tick.into());
        }
    }

    /// How often the links between the members of this process have changed.
    pub fn link_changes(&self) -> u64 {
        self.link_changes.load(Ordering::Relaxed)
    }

    /// Unregisters a member, which then neither sends nor receives.
    pub fn leave(&self, id: MemberId) {
        let mut inputs = self
            .inputs
            .write()
            .expect("nothing panics while it holds the lock");
        inputs.remove(&id);
        self.left
            .write()
            .expect("nothing panics while it holds the lock")
            .insert(id, Instant::now());
        for others in inputs.values() {
            // A member with a full queue finds out by its timeout.
            let _ = others.try_send(Input::Gone(id).into());
        }
        drop(inputs);
        self.links_changed();
    }

    /// Cuts or repairs one direction of a link between two members of this process.
    pub fn set_link(&self, from: MemberId, to: MemberId, delivers: bool) {
        let mut cut = self
            .cut
            .write()
            .expect("nothing panics while it holds the lock");
        if delivers {
            cut.remove(&(from, to));
        } else {
            cut.insert((from, to));
        }
        drop(cut);
        self.links_changed();
    }

    fn is_cut(&self, from: MemberId, to: MemberId) -> bool {
        self.cut
            .read()
            .expect("nothing panics while it holds the lock")
            .contains(&(from, to))
    }

    /// Adds the network to members on other machines.
    pub fn connect(&self, network: Arc<Network>) {
        let _ = self.network.set(network);
    }

    /// The way to other machines, if this process has one.
    pub fn network(&self) -> Option<&Arc<Network>> {
        self.network.get()
    }

    /// Takes the member list and the Raft group of this process's member, after either has changed.
    pub fn follow(&self, view: &View, group: &Membership) {
        if let Some(network) = self.network.get() {
            network.relist(|roster| roster.follow(view, group));
        }
    }

    /// Sends a message without waiting; false when it is lost for certain.
    pub fn send(&self, from: MemberId, to: MemberId, message: PeerMessage) -> bool {
        if let Some(inputs) = self.inputs_of(from, to) {
            // A cut link tells the sender nothing.
            return self.is_cut(from, to)
                || inputs.try_send(Input::Peer(from, message).into()).is_ok();
        }
        self.network
            .get()
            .is_some_and(|network| network.send(to, message))
    }

    /// Sends a whole state; false when it did not arrive.
    pub async fn send_snapshot(&self, to: MemberId, snapshot: SentSnapshot) -> bool {
        if let Some(inputs) = self.inputs_of(snapshot.from, to) {
            return !self.is_cut(snapshot.from, to) && snapshot.deliver(&inputs).await;
        }
        match self.network.get() {
            Some(network) => network.send_state(to, snapshot).await,
            None => false,
        }
    }

    /// A member's Raft status; `None` when it does not run or does not answer in time.
    pub async fn report(&self, id: MemberId) -> Option<MemberReport> {
        let inputs = self
            .inputs
            .read()
            .expect("nothing panics while it holds the lock")
            .get(&id)
            .cloned();
        let Some(inputs) = inputs else {
            return self.network.get()?.report(id).await;
        };
        let (reply, status) = oneshot::channel();
        inputs.try_send(Message::Status(reply)).ok()?;
        let status = tokio::time::timeout(STATUS_WAIT, status).await.ok()?.ok()?;
        Some(MemberReport {
            status: Some(status),
            version: env!("CARGO_PKG_VERSION").into(),
            wall: None,
        })
    }

    /// The node usage of the remote members that answer in time.
    pub async fn usage(&self) -> Vec<NodeUsage> {
        let Some(network) = self.network.get() else {
            return Vec::new();
        };
        let asked = network
            .roster
            .others(network.me)
            .into_iter()
            .map(|member| network.usage(member));
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// The traffic through each other machine that is not silent; `None` for one that does not
    /// answer.
    pub async fn traffic(&self) -> Vec<Option<Vec<ServiceTraffic>>> {
        let Some(network) = self.network.get() else {
            return Vec::new();
        };
        let living = network
            .roster
            .others(network.me)
            .into_iter()
            .filter(|member| !network.is_silent(*member));
        join_all(living.map(|member| network.measured(member, "/traffic"))).await
    }

    /// The member on another machine that a node belongs to, and the way there.
    pub fn elsewhere(&self, node: &str) -> Option<(Arc<Network>, MemberId)> {
        let network = self.network.get()?;
        let member = network
            .roster
            .of_node(node)
            .filter(|member| *member != network.me)?;
        Some((Arc::clone(network), member))
    }

    /// Whether a node is on another machine that does not answer at the moment.
    pub fn is_silent(&self, node: &str) -> bool {
        self.elsewhere(node)
            .is_some_and(|(network, member)| network.is_silent(member))
    }

    /// Whether a member is known not to answer.
    pub fn is_away(&self, id: MemberId) -> bool {
        self.network.get().map_or_else(
            || self.inputs_of(id, id).is_none(),
            |network| network.is_silent(id),
        )
    }

    /// Whether a member has become a separate cluster by a recovery.
    pub fn is_separate(&self, id: MemberId) -> bool {
        self.network
            .get()
            .is_some_and(|network| network.is_separate(id))
    }

    /// The addresses of a member on another machine, each with the reason why it failed, while no
    /// path works.
    pub fn failure(&self, id: MemberId) -> Option<String> {
        self.network.get()?.failure(id)
    }

    /// When this process last lost a member.
    pub fn lost_at(&self, id: MemberId) -> Option<Instant> {
        let left = self
            .left
            .read()
            .expect("nothing panics while it holds the lock")
            .get(&id)
            .copied();
        left.or_else(|| self.network.get()?.lost_at(id))
    }

    fn inputs_of(&self, from: MemberId, to: MemberId) -> Option<mpsc::Sender<Message>> {
        let inputs = self
            .inputs
            .read()
            .expect("nothing panics while it holds the lock");
        // Drops the late messages of a stopped member.
        inputs
            .contains_key(&from)
            .then(|| inputs.get(&to).cloned())
            .flatten()
    }
}
