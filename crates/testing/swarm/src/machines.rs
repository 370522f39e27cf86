//! Scenario commands for machines: joining members and workers, power, recovery and restore.
//!
//! A machine has one member or worker, and a node of the same name. Its peers admit it by the
//! member list and its key, as in a cluster of several computers.

use std::time::Duration;

use coracle_api::Request;
use coracle_engine::recovery::FIRST_MEMBER;
use coracle_engine::{MemberRecord, Wants};
use coracle_raft::MemberId;
use coracle_store::View;

use crate::world::Call;
use crate::{Backup, Class, History, TestCluster, Who};

/// How many times a record is proposed before a scenario gives up.
const LIST_ATTEMPTS: usize = 100;

impl TestCluster {
    /// Lists the founding members, and gives each one a machine with a node.
    #[track_caller]
    pub fn install_machines(&mut self) {
        let records: Vec<MemberRecord> = self
            .member_ids()
            .into_iter()
            .map(|id| new_record(id, Wants::Auto))
            .collect();
        for record in &records {
            self.list_member(record);
        }
        self.run_until_members_agree();
        for record in &records {
            let m = self.world.index_of(record.id);
            self.world.install_machine(m, record);
        }
    }

    /// Lets a new machine join as a full member or as a worker.
    #[track_caller]
    pub fn join_machine(&mut self, wants: Wants) -> MemberId {
        // The id of a machine outside the cluster may be free, but the simulator finds members by
        // their ids.
        let members = self.world.members.iter().map(|member| member.id);
        let highest = members.chain(self.world.highest_worker_id()).max();
        let record = new_record(MemberId(highest.map_or(1, |id| id.0 + 1)), wants);
        self.list_member(&record);
        if wants == Wants::Worker {
            self.world.add_worker(&record);
        } else {
            let m = self.world.add_member(record.id);
            self.world.install_machine(m, &record);
            self.world.start_member(m);
        }
        record.id
    }

    /// Writes a record through the leader, and waits until the list has it.
    #[track_caller]
    fn list_member(&mut self, record: &MemberRecord) {
        for _ in 0..LIST_ATTEMPTS {
            let leader = self.who(Who::Leader);
            let view = self.view();
            if MemberRecord::find(view, record.id).as_ref() == Some(record) {
                return;
            }
            let transaction = record.update(view).or_else(|| record.create(view));
            let transaction = transaction.expect("the list has room");
            let process = self.world.process(self.world.index_of(leader));
            self.world.propose(process, transaction, |_, _| {});
            self.run_for(Duration::from_millis(200));
        }
        panic!("the list of members does not take {record:?}");
    }

    /// The workers, running or not.
    pub fn worker_ids(&self) -> Vec<MemberId> {
        self.world.workers().map(|(id, _)| id).collect()
    }

    /// The name of the node on a member's or a worker's machine.
    #[track_caller]
    pub fn node_of(&self, id: MemberId) -> String {
        match self.world.workers().find(|(worker, _)| *worker == id) {
            Some((_, node)) => node.to_owned(),
            None => self.world.members[self.world.index_of(id)].name(),
        }
    }

    /// The member whose object stream a worker currently follows.
    #[track_caller]
    pub fn upstream_of(&self, worker: MemberId) -> Option<MemberId> {
        self.world.upstream_of(&self.node_of(worker))
    }

    /// The objects that a running worker has.
    #[track_caller]
    pub fn mirror_of(&self, worker: MemberId) -> Option<View> {
        self.world.mirror_of(&self.node_of(worker))
    }

    /// Cuts the network between two machines, in both directions. Either may be a worker.
    pub fn cut_machines(&mut self, one: MemberId, other: MemberId) {
        self.count(Class::Partitions);
        self.world.network.cut(one, other);
        self.world.network.cut(other, one);
    }

    /// Sends a write that no worker may make from a worker's machine. The run fails if a member
    /// ever accepts it.
    #[track_caller]
    pub fn attack_from(&mut self, worker: MemberId, request: Request) {
        let node = self.node_of(worker);
        self.world.call_from_worker(&node, Call::Attack(request));
    }

    /// Whether the process of a machine runs, in any incarnation.
    #[track_caller]
    pub fn is_on(&self, id: MemberId) -> bool {
        match self.world.members.iter().find(|member| member.id == id) {
            Some(member) => member.is_running(),
            None => self.world.nodes[&self.node_of(id)].is_running(),
        }
    }

    /// Cuts the power of a machine, unless it is off already.
    #[track_caller]
    pub fn power_off(&mut self, id: MemberId) {
        if !self.is_on(id) {
            return;
        }
        if self.worker_ids().contains(&id) {
            self.kill_node(&self.node_of(id));
        } else {
            self.crash(id);
        }
    }

    /// Starts a machine that is switched off.
    #[track_caller]
    pub fn power_on(&mut self, id: MemberId) {
        if self.worker_ids().contains(&id) {
            self.restart_node(&self.node_of(id));
        } else {
            self.restart(id);
        }
    }

    /// Switches a machine off permanently. The other commands no longer count it as a member.
    #[track_caller]
    pub fn discard(&mut self, id: MemberId) {
        self.power_off(id);
        if self.worker_ids().contains(&id) {
            let node = self.node_of(id);
            self.world.discard_worker(&node);
        } else {
            let m = self.world.index_of(id);
            self.world.members[m].is_outside = true;
        }
    }

    /// Runs `coracle recover --force-new-cluster` on a machine that is switched off, and observes
    /// its new cluster from now on. The history restarts, because the latest writes may be lost.
    #[track_caller]
    pub fn recover(&mut self, survivor: MemberId) {
        let m = self.world.index_of(survivor);
        let view = self.world.recover(m);
        self.world.observe_only(m, view);
        self.world.invariants.forget_containers();
        self.restart_history();
        self.count(Class::Recoveries);
    }

    /// Like [`Self::recover`], but by mistake. The other members remain the observed cluster.
    #[track_caller]
    pub fn recover_beside_majority(&mut self, member: MemberId) {
        self.world.recover(self.world.index_of(member));
        self.count(Class::MistakenRecoveries);
    }

    /// Loses every member, and starts a cluster of one member from a backup. The history restarts,
    /// because the writes since the backup are lost.
    #[track_caller]
    pub fn restore(&mut self, backup: &Backup) -> MemberId {
        let m = self.world.restore(backup);
        self.world.start_member(m);
        self.restart_history();
        FIRST_MEMBER
    }

    /// Discards every machine, and restores a backup on a new one of this name. With the name of
    /// the first member's machine, it takes over that Node.
    #[track_caller]
    pub fn restore_on_machine(&mut self, backup: &Backup, name: &str) -> MemberId {
        for id in self.member_ids().into_iter().chain(self.worker_ids()) {
            self.discard(id);
        }
        let m = self.world.restore(backup);
        self.restart_history();
        self.count(Class::MachineRestores);
        let record = MemberRecord {
            name: name.to_owned(),
            identity: format!("key made at {:?}", self.elapsed()),
            ..MemberRecord::voter(FIRST_MEMBER)
        };
        self.world.machines.exits.reuse(record.id);
        self.world.install_machine(m, &record);
        self.world.start_member(m);
        self.list_member(&record);
        record.id
    }

    fn restart_history(&mut self) {
        let totals = self.totals();
        self.world.history = History::default();
        self.world.totals.keep_outcomes(&totals);
    }
}

fn new_record(id: MemberId, wants: Wants) -> MemberRecord {
    let role = if wants.is_full() { "member" } else { "worker" };
    MemberRecord {
        id,
        name: format!("{role}-{}", id.0),
        addresses: Vec::new(),
        wants,
        identity: format!("key {}", id.0),
    }
}
