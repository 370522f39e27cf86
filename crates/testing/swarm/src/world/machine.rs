//! Members on machines of their own. Each has a key, a node and a [`PeerTable`], and greets its
//! peers as the production network does.
//!
//! A member without a [`Machine`] is like one of several in a process: it admits every peer.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use coracle_api::Revision;
use coracle_base::Rng;
use coracle_engine::membership::{PeerTable, Rejection, Verdict};
use coracle_engine::{Input, MEMBERS, MemberRecord, PeerMessage};
use coracle_node::{NodeConfig, RuntimeFeature};
use coracle_raft::{MemberId, Membership};

use super::World;
use super::task::Process;
use super::worker::Worker;
use crate::Class;
use crate::invariants::minority::Exits;
use crate::invariants::worker_side::Incarnation;
use crate::node_config::node_config;

/// The salt that separates the draws of machines and workers from all others.
const SEED_SALT: u64 = 0x6d61_6368_696e;
/// How often a member greets its peers. The production network retries at least every two seconds.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(1);

/// The machine of a full member.
#[derive(Debug)]
pub(crate) struct Machine {
    /// The name of the member and of its node.
    pub(crate) name: String,
    /// Stands for the member's public key.
    pub(crate) identity: String,
    pub(super) incarnation: Incarnation,
    pub(super) peer_table: PeerTable,
    /// The member list on disk, which the member uses to greet its peers after a start.
    saved_list: Vec<MemberRecord>,
    /// The last change of the member list, and the Raft group, that the peer table has seen.
    followed: Option<(Revision, Membership)>,
}

/// The simulation-wide state of machines, apart from each member's [`Machine`].
#[derive(Debug)]
pub(crate) struct Machines {
    /// The workers, by the names of their nodes.
    pub(super) workers: BTreeMap<String, Worker>,
    /// The incarnation that the clients use and the invariants check.
    pub(super) observed: Incarnation,
    pub(super) newest: Incarnation,
    pub(crate) exits: Exits,
    pub(super) rng: Rng,
}

impl Machines {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            workers: BTreeMap::new(),
            observed: Incarnation::default(),
            newest: Incarnation::default(),
            exits: Exits::default(),
            rng: Rng::seeded(seed ^ SEED_SALT),
        }
    }
}

/// Each side's verdict on the other's key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Verdicts {
    of_sender: Verdict,
    of_receiver: Verdict,
}

impl Verdicts {
    pub(super) fn allow_connection(self) -> bool {
        self.of_sender.may_connect() && self.of_receiver.may_connect()
    }

    pub(super) fn allow_message(self, message: &PeerMessage) -> bool {
        self.of_sender.may_send(message) && self.of_receiver.may_connect()
    }

    /// A snapshot travels on a bulk connection, which a leaving member does not get.
    pub(super) fn allow_snapshot(self) -> bool {
        self.of_sender == Verdict::Known && self.of_receiver == Verdict::Known
    }
}

impl World {
    /// Puts a member on a machine with the name and the key of `record`. The machine has a node.
    pub(crate) fn install_machine(&mut self, m: usize, record: &MemberRecord) {
        self.members[m].machine = Some(Machine {
            name: record.name.clone(),
            identity: record.identity.clone(),
            incarnation: self.machines.observed,
            peer_table: PeerTable::default(),
            saved_list: MemberRecord::all(&self.seen),
            followed: None,
        });
        if self.members[m].is_running() {
            self.start_machine(m);
            self.start_member_node(m);
            self.list_for_member_node(m);
        }
    }

    /// The node of a new machine, which registers itself with a free pod range.
    pub(super) fn machine_node_config(&self, name: &str, role: &str) -> NodeConfig {
        let mut config = node_config(name);
        config.labels.insert(role.to_owned(), String::new());
        let offset = (self.nodes.len() as u32 + 1) << 8;
        let network = self.options.ranges.pod_network.to_bits() + offset;
        config.pod_range = (Ipv4Addr::from_bits(network), 24);
        if self.replication.is_enabled {
            config.fakes_volumes = false;
            for runtime in config.runtimes.values_mut() {
                runtime.features.insert(RuntimeFeature::HostPaths);
                runtime.features.insert(RuntimeFeature::ReplicatedVolumes);
            }
        }
        config
    }

    /// Loads a starting member's peer table from its saved list, and starts its handshakes.
    pub(super) fn start_machine(&mut self, m: usize) {
        let Some(machine) = &mut self.members[m].machine else {
            return;
        };
        machine.peer_table = PeerTable::default();
        machine.peer_table.update(machine.saved_list.clone());
        machine.followed = None;
        self.update_peer_table(m);
        self.schedule_handshakes(self.process(m));
    }

    /// Passes a changed member list or Raft group to a member's peer table.
    pub(super) fn update_peer_table(&mut self, m: usize) {
        let member = &mut self.members[m];
        let (Some(machine), Some(plane)) = (&mut member.machine, &member.plane) else {
            return;
        };
        let listed = plane.view().last_change(&MEMBERS);
        let group = plane.membership();
        let is_known = |(last, known): &(Revision, Membership)| *last == listed && known == group;
        if machine.followed.as_ref().is_some_and(is_known) {
            return;
        }
        machine.followed = Some((listed, group.clone()));
        machine.peer_table.follow(plane.view(), group);
        machine.saved_list = machine.peer_table.records().cloned().collect();
    }

    /// Returns two members' verdicts on each other.
    pub(super) fn verdicts(&self, from: usize, to: usize) -> Verdicts {
        let sender = &self.members[from];
        let receiver = &self.members[to];
        match (&sender.machine, &receiver.machine) {
            (Some(sending), Some(receiving)) => Verdicts {
                of_sender: receiving.peer_table.verdict(sender.id, &sending.identity),
                of_receiver: sending.peer_table.verdict(receiver.id, &receiving.identity),
            },
            _ => Verdicts {
                of_sender: Verdict::Known,
                of_receiver: Verdict::Known,
            },
        }
    }

    /// The machine of a member that would respond to a handshake from `from` now.
    pub(super) fn answering_machine(&self, from: MemberId, m: usize) -> Option<&Machine> {
        let member = &self.members[m];
        let is_reachable = member.is_running()
            && !member.is_behind(self.now.mono)
            && !self.network.is_cut(from, member.id)
            && !self.network.is_cut(member.id, from);
        member.machine.as_ref().filter(|_| is_reachable)
    }

    fn schedule_handshakes(&mut self, process: Process) {
        let due = self.now.mono + HANDSHAKE_INTERVAL;
        self.sleep_until(process, due, "greets its peers", move |world| {
            world.schedule_handshakes(process);
            for peer in (0..world.members.len()).filter(|peer| *peer != process.member) {
                world.handshake(process.member, peer);
            }
        });
    }

    /// Runs one handshake. A connection stays open exactly as long as a new one would be accepted,
    /// so the simulator need not model connections.
    fn handshake(&mut self, m: usize, peer: usize) {
        let peer_id = self.members[peer].id;
        let verdicts = self.verdicts(m, peer);
        let responder = self.answering_machine(self.members[m].id, peer);
        let Some(responder) = responder.filter(|_| verdicts.of_receiver.may_connect()) else {
            return;
        };
        let handshake_response =
            self.misread(responder.peer_table.handshake_response(verdicts.of_sender));
        let Some(machine) = &mut self.members[m].machine else {
            return;
        };
        match machine
            .peer_table
            .handle_handshake_response(peer_id, handshake_response)
        {
            Err(Rejection::Removed) => {
                self.send_input(m, Input::Peer(peer_id, PeerMessage::Removed));
            }
            Err(Rejection::Separate) => self.totals.add(Class::SeparateGreetings, 1),
            Ok(()) | Err(Rejection::Unknown) => {}
        }
    }

    /// Checks a machine that exits because it was told of its removal.
    pub(super) fn check_exit(&self, id: MemberId) {
        if let Err(broken) = self.machines.exits.check(id) {
            panic!("{broken}");
        }
    }

    /// Whether a node runs the pods of the observed cluster.
    pub(crate) fn is_observed(&self, node: &str) -> bool {
        match self.machines.workers.get(node) {
            Some(worker) => worker.belongs_to(self.machines.observed),
            None => self
                .member_with(node)
                .is_none_or(|m| !self.members[m].is_outside),
        }
    }
}
