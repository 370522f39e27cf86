//! The disaster drill: a cluster of machines and workers loses machines, its majority or
//! everything, and an administrator removes, recovers and restores as the documentation says.
//!
//! A drill has its own cluster, because its operations lose writes and force-delete pods, which the
//! other phases' invariants forbid. It uses the same faults and the same clients.

pub(super) mod claims;
mod load;

use std::fmt;
use std::time::Duration;

use coracle_base::Rng;

use super::{Fault, Plan, Report, Run, healthy_network};
use crate::invariants::Checked;
use crate::invariants::lost_machines::{self, Containers};
use crate::{Class, MemberId, Side, Wants, Who};

/// The salt that separates a drill's draws from all others.
const SEED_SALT: u64 = 0x64_7269_6c6c;
/// The number of full members at the start of every disaster.
const MEMBERS: usize = 3;
/// The maximum duration of the faults before or after a disaster.
const FAULTS_MAX: Duration = Duration::from_secs(20);
/// How long an administrator takes before a recovery or a restore. Every client has given up by
/// then, so no old request completes in the new history.
const DOWNTIME: Duration = Duration::from_secs(15);
/// An outage after which a worker would consider another incarnation.
const LONG_OUTAGE: Duration = Duration::from_secs(30);
/// How long a healed cluster may take to complete a change of its machines.
const CHANGE_MAX: Duration = Duration::from_mins(1);
/// How long its workloads may take to recover, allowing for backoffs and clock jumps.
const WORKLOADS_MAX: Duration = Duration::from_mins(20);

/// The faults that also apply in a drill. Node faults hit the workers. The drill does its own joins
/// and removals.
const FAULTS: [Fault; 22] = [
    Fault::Crash,
    Fault::CrashWhileWriting,
    Fault::CrashAndRestart,
    Fault::CrashLeader,
    Fault::CrashAll,
    Fault::Restart,
    Fault::Cut,
    Fault::CutOneWay,
    Fault::CutPair,
    Fault::Heal,
    Fault::Pause,
    Fault::ClockJump,
    Fault::TransferLead,
    Fault::NetworkConditions,
    Fault::SlowDisk,
    Fault::KillNode,
    Fault::RestartNode,
    Fault::RestartAgent,
    Fault::CutNode,
    Fault::HealNode,
    Fault::LoseMajority,
    Fault::Flap,
];

/// A disaster and the administrator's response to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disaster {
    /// A member or a worker is removed, dead or alive.
    Removal,
    /// The majority is lost, and a survivor is recovered.
    LostMajority,
    /// A member that was only cut off is recovered, and meets the majority again.
    MistakenRecovery,
    /// All machines are lost, and a backup is restored.
    LostCluster,
}

/// The drawn options of a drill.
#[derive(Clone, Debug)]
pub(super) struct Drill {
    workers: usize,
    disasters: Vec<Disaster>,
    rng: Rng,
}

impl Drill {
    /// The drill of a seed. One seed in three has one, because a second cluster takes time.
    pub(super) fn drawn(seed: u64) -> Option<Self> {
        let mut rng = Rng::seeded(seed ^ SEED_SALT);
        if rng.below(3) != 0 {
            return None;
        }
        let all = [
            Disaster::Removal,
            Disaster::LostMajority,
            Disaster::MistakenRecovery,
            Disaster::LostCluster,
        ];
        let count = 1 + rng.below(2);
        let disasters = (0..count)
            .map(|_| all[rng.below(all.len() as u64) as usize])
            .collect();
        Some(Self {
            workers: 1 + rng.below(2) as usize,
            disasters,
            rng,
        })
    }

    /// Runs the drill with the disks, the network and the faults of `plan`.
    pub(super) fn run(&self, plan: &Plan) -> Report {
        let mut plan = Plan {
            members: MEMBERS,
            nodes: 0,
            registers: 3,
            workloads: Vec::new(),
            storage: None,
            admin_every: None,
            ..plan.clone()
        };
        plan.faults.retain(|(fault, _)| FAULTS.contains(fault));
        let mut run = Run::begin(&plan);
        run.rng = self.rng.clone();
        run.c.install_machines();
        run.create_drill_workloads();
        for disaster in &self.disasters {
            run.replace_machines(self.workers);
            match disaster {
                Disaster::Removal => run.remove_a_machine(),
                Disaster::LostMajority => run.lose_the_majority(),
                Disaster::MistakenRecovery => run.recover_by_mistake(),
                Disaster::LostCluster => run.lose_the_cluster(),
            }
            run.check_cluster_is_complete();
        }
        run.end()
    }
}

impl fmt::Display for Drill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} with {} workers", self.disasters, self.workers)
    }
}

// The disasters.
impl Run<'_> {
    fn remove_a_machine(&mut self) {
        self.run_under_faults(FAULTS_MAX);
        let candidates = if self.coin() {
            self.c.member_ids()
        } else {
            self.c.worker_ids()
        };
        let leaving = self.pick(&candidates);
        let is_dead = self.rng.below(3) == 0;
        if is_dead {
            self.switch_off(leaving);
            self.c.discard(leaving);
        } else {
            self.removed.push(leaving);
        }
        // The faults may swallow this request, so the administrator repeats it later.
        if let Some(via) = self.c.running_members().first() {
            self.c.request_role(*via, leaving, Wants::Removed);
        }
        self.run_under_faults(FAULTS_MAX);
        self.heal_all();
        self.c.want(leaving, Wants::Removed);
        if !is_dead {
            self.wait_until("a removed machine exits", |run| !run.c.is_on(leaving));
            self.c.discard(leaving);
            self.removed.clear();
        }
        self.c.count(Class::MachineRemovals);
    }

    fn lose_the_majority(&mut self) {
        let marker = self.write_marker();
        self.run_under_faults(FAULTS_MAX);
        let mut lost = self.c.member_ids();
        let survivor = self.pick(&lost);
        lost.retain(|id| *id != survivor);
        self.recover_from(survivor, marker);
        if self.coin() {
            // The others were only switched off. They continue the old cluster, and neither side
            // may stop the other or take its workers.
            for id in &lost {
                self.c.power_on(*id);
            }
            self.run_under_faults(FAULTS_MAX);
            self.heal_all();
            for id in &lost {
                self.c.discard(*id);
            }
        }
    }

    fn recover_by_mistake(&mut self) {
        let marker = self.write_marker();
        let members = self.c.member_ids();
        let laptop = self.pick(&members);
        self.c.cut(laptop, Side::All);
        for worker in self.c.worker_ids() {
            self.c.cut_machines(laptop, worker);
        }
        self.run_up_to(Duration::from_secs(5));
        self.switch_off(laptop);
        self.c.recover_beside_majority(laptop);
        self.c.power_on(laptop);
        self.run_up_to(Duration::from_secs(5));
        self.c.heal();
        // Until a worker has seen both sides, a long silence would rightly make it follow the
        // laptop. A batch comes every two seconds.
        self.wait_for_workers();
        self.c.run_for(Duration::from_secs(3));

        self.run_under_faults(FAULTS_MAX);
        self.heal_all();
        let majority = self.c.member_ids();
        for id in &majority {
            self.switch_off(*id);
        }
        self.c.run_for(LONG_OUTAGE);
        // The workers must still reject the laptop after a restart.
        for worker in self.c.worker_ids() {
            self.switch_off(worker);
            self.c.power_on(worker);
        }
        self.c.run_for(LONG_OUTAGE);
        if self.rng.below(3) == 0 {
            // Now the majority is really lost. The workers' warning asks for a second recovery.
            self.switch_off(laptop);
            return self.recover_from(laptop, marker);
        }
        for id in &majority {
            self.c.power_on(*id);
        }
        self.heal_all();
        self.c.want(laptop, Wants::Removed);
        self.c.discard(laptop);
    }

    fn lose_the_cluster(&mut self) {
        let marker = self.write_marker();
        // The backup catches the workloads in the middle of a change.
        self.change_drill_workload();
        self.run_up_to(Duration::from_secs(2));
        let leader = self.c.who(Who::Leader);
        let backup = self.c.back_up(leader);
        self.run_under_faults(FAULTS_MAX);
        for id in self.machines() {
            self.switch_off(id);
        }
        self.wait_out_downtime();
        let name = if self.coin() {
            self.c.node_of(MemberId(1))
        } else {
            format!("restored-{}", self.c.elapsed().as_secs())
        };
        let restored = self.c.restore_on_machine(&backup, &name);
        self.check_new_incarnation(restored, marker);
    }

    /// Switches off every member, and recovers the cluster from one machine.
    fn recover_from(&mut self, survivor: MemberId, marker: u64) {
        for member in self.c.member_ids() {
            self.switch_off(member);
        }
        self.wait_out_downtime();
        self.c.recover(survivor);
        self.c.power_on(survivor);
        self.check_new_incarnation(survivor, marker);
    }

    fn wait_out_downtime(&mut self) {
        self.c.heal();
        self.c.set_network(healthy_network());
        self.c.run_for(DOWNTIME);
    }

    /// Checks that the first member of a new incarnation has the old data, accepts writes, and gets
    /// the workers.
    fn check_new_incarnation(&mut self, member: MemberId, marker: u64) {
        if self.coin() {
            // A crash in the first moments must not leave a Node behind.
            let events = self.rng.below(200);
            self.c.advance_events(events);
            self.c.crash(member);
            self.c.restart(member);
        }
        let marker = marker.to_string();
        let stored = self.c.get("configmap/marker");
        assert!(
            stored.is_some_and(|stored| stored["data"]["value"] == marker),
            "a new incarnation lacks a write that every member had"
        );
        self.overwrite_registers(member);
        self.heal_all();
        self.wait_for_workers();
    }
}

// Helpers shared by all disasters.
impl Run<'_> {
    fn coin(&mut self) -> bool {
        self.rng.below(2) == 0
    }

    fn run_up_to(&mut self, most: Duration) {
        let time = self.up_to(most);
        self.c.run_for(time);
    }

    /// The members and the workers of the observed cluster.
    fn machines(&self) -> Vec<MemberId> {
        [self.c.member_ids(), self.c.worker_ids()].concat()
    }

    /// Cuts a machine's power, so that no repair starts its node again.
    fn switch_off(&mut self, id: MemberId) {
        let node = self.c.node_of(id);
        self.dead_nodes.retain(|dead| *dead != node);
        self.c.power_off(id);
    }

    /// Lets new machines join until the cluster has its voters and `workers` workers.
    fn replace_machines(&mut self, workers: usize) {
        while self.c.member_ids().len() < MEMBERS {
            self.c.join_machine(Wants::Auto);
        }
        while self.c.worker_ids().len() < workers {
            self.c.join_machine(Wants::Worker);
        }
        let members = self.c.member_ids();
        self.wait_until("the new members become voters", |run| {
            let statuses = run.c.statuses();
            statuses
                .iter()
                .all(|status| status.membership.voters == members)
        });
        self.check_cluster_is_complete();
        // A worker that has saved no objects yet would follow any incarnation after a restart.
        self.c.run_for(Duration::from_secs(3));
    }

    /// Checks that only the current machines have Nodes and pods, and that all workloads run on
    /// them.
    fn check_cluster_is_complete(&mut self) {
        self.wait_for_workers();
        self.eventually(CHANGE_MAX, lost_machines::check_gone);
        self.eventually(WORKLOADS_MAX, lost_machines::check_workloads_run);
    }

    fn wait_for_workers(&mut self) {
        self.wait_until("every worker follows a member of its cluster", |run| {
            let members = run.c.member_ids();
            run.c.worker_ids().into_iter().all(|worker| {
                let upstream = run.c.upstream_of(worker);
                upstream.is_some_and(|member| members.contains(&member))
            })
        });
    }

    fn wait_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let until = self.c.elapsed() + CHANGE_MAX;
        while !holds(self) {
            assert!(
                self.c.elapsed() < until,
                "{what}: not within {CHANGE_MAX:?}"
            );
            self.c.run_for(Duration::from_millis(500));
        }
    }

    fn eventually(
        &mut self,
        most: Duration,
        check: fn(&coracle_store::View, &Containers) -> Checked,
    ) {
        let until = self.c.elapsed() + most;
        loop {
            let mut containers = Containers::new();
            for id in self.machines() {
                let node = self.c.node_of(id);
                let running = self.c.running_containers(&node);
                containers.insert(node, running);
            }
            let Err(broken) = check(self.c.view(), &containers) else {
                return;
            };
            assert!(
                self.c.elapsed() < until,
                "{broken}\n{}",
                self.c.show("pods")
            );
            self.c.run_for(Duration::from_secs(1));
        }
    }
}
