//! The transport between members. Members of one process pass messages as values, without encoding.
//! A full queue or an absent receiver loses the message, as a network would. [`Network`] reaches
//! the members on other machines.

mod bulk;
pub(crate) mod credentials;
pub(crate) mod frame;
mod idle;
mod incarnations;
mod network;
mod passage;
mod paths;
mod revocable;
mod roster;
pub(crate) mod search;
pub(crate) mod snapshot;
pub(crate) mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;

use coracle_apiserver::NodeUsage;
use coracle_engine::{Input, MemberRecord, PeerMessage};
use coracle_network::traffic::ServiceTraffic;
use coracle_raft::{MemberId, Membership, Status};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::inbox::{Message, SentSnapshot};

pub(crate) use network::Network;
pub(crate) use paths::Transport;

/// How long a member has to report its Raft status.
const STATUS_WAIT: Duration = Duration::from_secs(2);

/// The members that this process knows, by id: its own, and those behind its network.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    inputs: RwLock<BTreeMap<MemberId, mpsc::Sender<Message>>>,
    /// When each member of this process last stopped.
    left: RwLock<BTreeMap<MemberId, Instant>>,
    /// The links that a test has cut, from the first member to the second.
    cut: RwLock<BTreeSet<(MemberId, MemberId)>>,
    /// Counts the changes of the links between the members of this process.
    link_changes: AtomicU64,
    network: OnceLock<Arc<Network>>,
}

impl SentSnapshot {
    /// Gives the state to a brain, and waits until it is decoded and durable. Returns false after a
    /// failure.
    async fn deliver(self, brain: &mpsc::Sender<Message>) -> bool {
        let (reply, kept) = oneshot::channel();
        brain
            .send(Message::Snapshot(Box::new(self), reply))
            .await
            .is_ok()
            && kept.await.is_ok()
    }
}

/// A member's status and version.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct MemberReport {
    /// `None` for a worker.
    pub(crate) status: Option<Status>,
    /// The version of Coracle.
    pub(crate) version: String,
    /// The wall clock of a member on another machine.
    pub(crate) wall: Option<coracle_base::Timestamp>,
}

impl Peers {
    /// Registers a running member.
    pub(crate) fn join(&self, id: MemberId, inputs: mpsc::Sender<Message>) {
        self.inputs
            .write()
            .expect("nothing panics while it holds the lock")
            .insert(id, inputs);
        self.links_changed();
    }

    /// Wakes quiescent members. Call it after each change to the links that [`Self::send`] uses
    /// within this process.
    pub(crate) fn links_changed(&self) {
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
    pub(crate) fn link_changes(&self) -> u64 {
        self.link_changes.load(Ordering::Relaxed)
    }

    /// Unregisters a member, which then neither sends nor receives.
    pub(crate) fn leave(&self, id: MemberId) {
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
    pub(crate) fn set_link(&self, from: MemberId, to: MemberId, delivers: bool) {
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
    pub(crate) fn connect(&self, network: Arc<Network>) {
        let _ = self.network.set(network);
    }

    /// The way to other machines, if this process has one.
    pub(crate) fn network(&self) -> Option<&Arc<Network>> {
        self.network.get()
    }

    /// The list of members is this now, and so is Raft's configuration.
    pub(crate) fn list(&self, records: Vec<MemberRecord>, group: &Membership) {
        if let Some(network) = self.network.get() {
            network.roster.forget_pruned(&records);
            network.roster.update(records);
            network.roster.regroup(group.members());
            network.connect_ahead();
        }
    }

    /// Sends a message without waiting; false when it is lost for certain.
    pub(crate) fn send(&self, from: MemberId, to: MemberId, message: PeerMessage) -> bool {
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
    pub(crate) async fn send_snapshot(&self, to: MemberId, snapshot: SentSnapshot) -> bool {
        if let Some(inputs) = self.inputs_of(snapshot.from, to) {
            return !self.is_cut(snapshot.from, to) && snapshot.deliver(&inputs).await;
        }
        match self.network.get() {
            Some(network) => network.send_state(to, snapshot).await,
            None => false,
        }
    }

    /// A member's Raft status; `None` when it does not run or does not answer in time.
    pub(crate) async fn report(&self, id: MemberId) -> Option<MemberReport> {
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
    pub(crate) async fn usage(&self) -> Vec<NodeUsage> {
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
    pub(crate) async fn traffic(&self) -> Vec<Option<Vec<ServiceTraffic>>> {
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
    pub(crate) fn elsewhere(&self, node: &str) -> Option<(Arc<Network>, MemberId)> {
        let network = self.network.get()?;
        let member = network
            .roster
            .of_node(node)
            .filter(|member| *member != network.me)?;
        Some((Arc::clone(network), member))
    }

    /// Whether a node is on another machine that does not answer at the moment.
    pub(crate) fn is_silent(&self, node: &str) -> bool {
        self.elsewhere(node)
            .is_some_and(|(network, member)| network.is_silent(member))
    }

    /// Whether a member is known not to answer.
    pub(crate) fn is_away(&self, id: MemberId) -> bool {
        self.network.get().map_or_else(
            || self.inputs_of(id, id).is_none(),
            |network| network.is_silent(id),
        )
    }

    /// Whether a member has become a separate cluster by a recovery.
    pub(crate) fn is_separate(&self, id: MemberId) -> bool {
        self.network
            .get()
            .is_some_and(|network| network.is_separate(id))
    }

    /// The addresses of a member on another machine, each with the reason why it failed, while no
    /// path works.
    pub(crate) fn failure(&self, id: MemberId) -> Option<String> {
        self.network.get()?.failure(id)
    }

    /// When this process last lost a member.
    pub(crate) fn lost_at(&self, id: MemberId) -> Option<Instant> {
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
