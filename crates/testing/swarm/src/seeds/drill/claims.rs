//! The drill for replicated claims: programs write to them on one to four machines, which fail,
//! shut down, join and leave, and are recovered and restored.
//!
//! Every sync is checked as it happens. After each incident, every claim must take writes again and
//! have all its copies in time.

mod restores;

use std::fmt;
use std::time::Duration;

use coracle_api::resources::{PERSISTENT_VOLUMES, PODS};
use coracle_api::storage::{DATABASE, RELEASE_COPIES, REPLICATED_CLASS};
use coracle_api::typed::PersistentVolume;
use coracle_api::typed::Pod;
use coracle_base::Rng;
use coracle_engine::membership::removal::Remove;
use coracle_engine::recovery::namespace::record::Restore;
use coracle_volume::placement::COPIES;
use serde_json::json;

use super::{FAULTS, FAULTS_MAX};
use crate::seeds::plan::Claims;
use crate::seeds::{Plan, Report, Run, healthy_network};
use crate::{Class, MemberId, Propagation, Script, Side, TestCluster, Wants, Who};

/// The salt that separates these draws from all others.
const SEED_SALT: u64 = 0x636c_6169_6d73;
/// The number of incidents in a drill.
const INCIDENTS: usize = 2;
const REMOVAL_REQUESTS_MAX: usize = 10;
const CAREFUL_REMOVAL: Remove = Remove {
    silent: Vec::new(),
    accepts_losses: false,
};
/// The size of the Deployment without a claim that a shutdown must move.
const WEB_REPLICAS: usize = 2;
/// How long a claim may take to recover. That is enough to notice a dead node, but not to evict its
/// pods, which a failover must not wait for.
const PROGRESS_MAX: Duration = Duration::from_mins(2);
/// About how many revisions, and at most how long, a new claim needs for its first write.
const CREATION_REVISIONS: u64 = 40;
const CREATION_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Incident {
    /// Only the swarm's usual faults.
    Faults,
    /// A machine dies at about the time at which a claim is created, and stays away.
    Outage,
    /// A healthy machine is shut down, or all of them in turn.
    Shutdown,
    /// A machine is shut down while a new claim's copies get their votes, and stays away.
    EarlyShutdown,
    /// A machine crashes, is shut down as soon as it is back, and stays away.
    BriefReturn,
    /// A machine joins, and another is removed.
    Replacement,
    /// All machines but one are lost. The cluster is recovered, and the claims are revived.
    LostMajority,
    /// All machines are lost, and a backup is restored.
    LostCluster,
    /// One claim is restored from an archive.
    RestoredClaim,
}

/// The drawn options of a drill.
#[derive(Clone, Debug)]
pub(in crate::seeds) struct ClaimDrill {
    machines: usize,
    incidents: [Incident; INCIDENTS],
    /// Whether the cluster has the shortest patience, so that short faults move claims too.
    is_impatient: bool,
    /// Whether the namespace is restored after the incidents.
    restores_namespace: bool,
    rng: Rng,
}

/// A drill in progress.
struct ClaimRun<'a> {
    run: Run<'a>,
    claims: Vec<String>,
    /// The objects that own the claims' pods, as `KIND/NAME`.
    workloads: Vec<String>,
}

impl ClaimDrill {
    pub(in crate::seeds) fn drawn(seed: u64) -> Self {
        let mut rng = Rng::seeded(seed ^ SEED_SALT);
        let machines = [1, 2, 2, 3, 3, 3, 3, 4][rng.below(8) as usize];
        let mut possible = vec![
            Incident::Faults,
            Incident::Shutdown,
            Incident::Replacement,
            Incident::LostCluster,
            Incident::RestoredClaim,
        ];
        if machines > 1 {
            possible.extend([
                Incident::Outage,
                Incident::EarlyShutdown,
                Incident::BriefReturn,
            ]);
        }
        // The survivor must have a copy of every claim.
        if (2..=COPIES).contains(&machines) {
            possible.push(Incident::LostMajority);
        }
        let incidents =
            std::array::from_fn(|_| possible[rng.below(possible.len() as u64) as usize]);
        Self {
            machines,
            incidents,
            is_impatient: seed % 2 == 1,
            restores_namespace: seed.is_multiple_of(3),
            rng,
        }
    }

    /// Runs the drill with the disks, the network and the faults of `plan`.
    pub(in crate::seeds) fn run(&self, plan: &Plan) -> Report {
        let mut plan = Plan {
            members: self.machines,
            nodes: 0,
            storage: None,
            claims: Claims::Only,
            ..plan.clone()
        };
        plan.faults.retain(|(fault, _)| FAULTS.contains(fault));
        // A cluster begins with one machine. The second does not vote until a third joins.
        let founding = Plan {
            members: 1,
            ..plan.clone()
        };
        let mut run = Run::begin(&founding);
        run.plan = &plan;
        run.rng = self.rng.clone();
        let saves = Script {
            stop_after: Some(Duration::from_secs(1)),
            ..Script::runs()
        };
        run.c.script("saves", saves);
        run.c.install_machines_with_copies();
        let mut drill = ClaimRun {
            run,
            claims: Vec::new(),
            workloads: Vec::new(),
        };
        if drill.run.coin() {
            drill.settle();
        }
        drill.create_claim_anywhere();
        drill.settle();
        if self.is_impatient {
            drill.run.c.change_setting("podTolerationSeconds", 0);
        }
        for incident in self.incidents {
            match incident {
                Incident::Faults => {
                    drill.create_claim_anywhere();
                    drill.under_faults();
                }
                Incident::Outage => drill.lose_a_machine(),
                Incident::Shutdown => drill.shut_down_a_machine(),
                Incident::EarlyShutdown => drill.shut_down_beside_a_new_claim(),
                Incident::BriefReturn => drill.shut_down_after_a_restart(),
                Incident::Replacement => drill.replace_a_machine(),
                Incident::LostMajority => drill.lose_the_majority(),
                Incident::LostCluster => drill.lose_the_cluster(),
                Incident::RestoredClaim => drill.restore_a_claim(),
            }
            drill.settle();
        }
        if self.restores_namespace {
            drill.restore_the_namespace();
            drill.settle();
        }
        drill.delete_claims();
        drill.run.end()
    }
}

impl fmt::Display for ClaimDrill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {} machines", self.incidents, self.machines)
    }
}

/// Counts the ready pods without a claim on all nodes but one.
fn web_pods_beside(c: &TestCluster, node: &str) -> usize {
    let pods = c.view().list(&PODS, None);
    pods.filter(|pod| pod.key().name.starts_with("web-") && !pod.is_terminating())
        .filter(|pod| pod.attribute("spec.nodeName") != node && Pod(&pod.value(None)).is_ready())
        .count()
}

// The incidents.
impl ClaimRun<'_> {
    fn lose_a_machine(&mut self) {
        let members = self.run.c.member_ids();
        let victim = self.any_spare_member();
        let mut surviving = self.claims_that_survive(victim);
        let other = self.any_member();
        let preferred = self.run.pick(&[victim, other]);
        // With two machines, a claim that has its first writer may already depend on the victim.
        if members.len() < COPIES || self.run.coin() {
            self.run.c.power_off(victim);
            self.wait_until("the others have a leader", |c| {
                c.leader_of(Side::All).is_some()
            });
            surviving.push(self.create_claim(preferred));
        } else {
            surviving.push(self.create_claim(preferred));
            self.run_some_revisions();
            self.run.c.power_off(victim);
        }
        self.wait_for_writes(&surviving);
        self.run.c.count(Class::ClaimOutages);
    }

    fn shut_down_a_machine(&mut self) {
        self.run
            .c
            .apply(&format!("deployment/web replicas={WEB_REPLICAS}"));
        self.wait_until("the stateless pods are ready", |c| {
            web_pods_beside(c, "") == WEB_REPLICAS
        });
        let claim = self.run.pick(&self.claims);
        let volume = self.run.c.replicated_volume(&claim).unwrap_or_default();
        let mut writers = self.run.c.member_ids();
        writers.retain(|id| volume.epoch_on(&self.run.c.node_of(*id)).is_some());
        let member = match writers.first() {
            Some(writer) if self.run.coin() => *writer,
            _ => self.any_member(),
        };
        let mut all = self.run.c.running_members();
        // More machines could end the cluster's majority before that of a claim.
        if all.len() <= COPIES && self.run.coin() {
            all.sort_by_key(|other| *other == member);
            return self.run.c.shut_down_without_loss(&all);
        }
        let is_spare = self.is_spare(member);
        self.run.c.shut_down_without_loss(&[member]);
        if all.len() > 1 {
            let moved = web_pods_beside(&self.run.c, &self.run.c.node_of(member));
            assert!(
                moved >= WEB_REPLICAS,
                "a member has stopped before its pods had moved"
            );
        }
        if is_spare && self.run.coin() {
            self.wait_for_writes(&self.claims.clone());
        }
        if self.run.coin() {
            for other in self.run.c.running_members() {
                self.run.c.shut_down(other);
            }
        }
    }

    fn shut_down_beside_a_new_claim(&mut self) {
        let member = self.any_spare_member();
        self.create_claim(member);
        self.run_some_revisions();
        self.run.c.shut_down(member);
        self.wait_for_writes(&self.claims.clone());
    }

    fn shut_down_after_a_restart(&mut self) {
        let member = self.any_spare_member();
        let claim = self.create_claim(member);
        self.wait_for_writes(&[claim]);
        self.run.c.crash(member);
        let latest = self.run.c.view().revision();
        self.run.c.restart(member);
        // A real member handles a signal as an orderly stop only once it has caught up.
        self.run.c.run_until(|c| {
            let view = c.world.members[c.world.index_of(member)].serving_view();
            view.is_some_and(|view| view.revision() >= latest)
        });
        self.run.c.shut_down(member);
        self.wait_for_writes(&self.claims.clone());
    }

    fn replace_a_machine(&mut self) {
        let leaving = self.any_member();
        let node = self.run.c.node_of(leaving);
        let is_dead = self.run.c.member_ids().len() >= COPIES && self.run.coin();
        self.run.c.join_machine(Wants::Auto);
        if is_dead {
            self.run.c.discard(leaving);
            self.run.c.want(leaving, Wants::Removed);
            return self.under_faults();
        }
        if leaving.0.is_multiple_of(2) || self.run.c.member_ids().len() == 2 {
            return self.remove_under_faults(leaving);
        }
        let release = json!({RELEASE_COPIES: "true"});
        self.run.c.apply(&format!(
            "node/{node} spec.unschedulable=true metadata.annotations={release}"
        ));
        self.under_faults();
        self.heal();
        for claim in self.claims.clone() {
            self.wait_until("a leaving machine gives up its copies", |c| {
                let volume = c.replicated_volume(&claim);
                volume.is_some_and(|volume| volume.placement.copy_on(&node).is_none())
            });
        }
        self.run.c.want(leaving, Wants::Removed);
        self.wait_until("a removed machine exits", |c| !c.is_on(leaving));
        self.run.c.discard(leaving);
    }

    /// Leaves the cordon, the pods and the copies of a running member to the controller.
    fn remove_under_faults(&mut self, leaving: MemberId) {
        self.settle();
        let via = *self
            .run
            .c
            .member_ids()
            .last()
            .expect("a machine has just joined");
        self.run.c.request_removal(via, leaving, CAREFUL_REMOVAL);
        self.under_faults();
        self.heal();
        // A fault may have lost the request.
        for _ in 0..REMOVAL_REQUESTS_MAX {
            if self.run.c.wanted(leaving) != Some(Wants::Removed) {
                self.run.c.request_removal(via, leaving, CAREFUL_REMOVAL);
                self.run.c.advance(Duration::from_secs(5));
            }
        }
        self.wait_until("a removed machine exits", |c| !c.is_on(leaving));
        self.run.c.discard(leaving);
    }

    fn lose_the_majority(&mut self) {
        self.under_faults();
        let survivor = self.any_member();
        self.lose_power();
        self.run.c.recover(survivor);
        self.run.c.power_on(survivor);
        self.wait_until("the lost Nodes go away", |c| c.list("nodes").len() == 1);
        for claim in self.claims.clone() {
            let start = self.run.c.world.replication.next_number();
            let incarnation =
                |c: &TestCluster| Some(c.replicated_volume(&claim)?.placement.incarnation);
            let before = incarnation(&self.run.c);
            // A survivor that was the only voter needs no revival.
            self.wait_until("a claim can be revived", |c| {
                let is_done = incarnation(c) != before || has_written(c, &claim, start);
                if !is_done {
                    c.revive(&claim, survivor);
                }
                is_done
            });
        }
        self.continue_alone(survivor);
    }

    fn lose_the_cluster(&mut self) {
        // The backup catches a claim at any stage of its creation.
        self.create_claim_anywhere();
        let acknowledged = self.run.c.view().revision();
        self.run_some_revisions();
        let leader = self.run.c.who(Who::Leader);
        // A follower may acknowledge a write that the leader has yet to apply. A real backup waits
        // for it at the read barrier.
        self.wait_until("the leader has the acknowledged writes", |c| {
            let plane = c.world.members[c.world.index_of(leader)].plane();
            plane.is_some_and(|plane| plane.view().revision() >= acknowledged)
        });
        let backup = self.run.c.back_up(leader);
        self.lose_power();
        let name = if self.run.coin() {
            self.run.c.node_of(MemberId(1))
        } else {
            format!("restored-{}", self.run.c.elapsed().as_secs())
        };
        let restored = self.run.c.restore_on_machine(&backup, &name);
        self.continue_alone(restored);
    }

    fn restore_a_claim(&mut self) {
        let claim = self.run.pick(&self.claims);
        let to = self.any_member();
        let archive = vec![self.run.c.world.replication.next_number()];
        self.run.c.restore_claim(&claim, to, archive.clone());
        self.run.run_up_to(Duration::from_secs(2));
        self.under_faults();
        self.heal();
        // A fault may lose the request or fail the restore, and the user then repeats it.
        self.wait_until("a claim is restored", |c| {
            let volume = c.volume_of(&claim).expect("it is bound").value(None);
            let volume = PersistentVolume(&volume);
            if volume.pending_move().is_some() {
                return false;
            }
            let is_restored = !volume.awaits_restore() && c.journal(&claim).starts_with(&archive);
            if !is_restored {
                c.restore_claim(&claim, to, archive.clone());
            }
            is_restored
        });
    }

    /// Deletes all claims, and checks that their files go, even from a machine that was away.
    fn delete_claims(&mut self) {
        let absent = self.any_member();
        let claims = self.claims.iter().map(|claim| format!("pvc/{claim}"));
        for object in self.workloads.iter().cloned().chain(claims) {
            self.run.c.delete(&object, Propagation::Background);
        }
        self.run.c.power_off(absent);
        self.run.run_up_to(Duration::from_secs(4));
        self.heal();
        self.wait_until("deleted claims leave no files", |c| {
            c.view().list(&PERSISTENT_VOLUMES, None).next().is_none() && c.has_only_placed_copies()
        });
    }
}

// The users and the faults.
impl ClaimRun<'_> {
    fn any_member(&mut self) -> MemberId {
        let members = self.run.c.member_ids();
        self.run.pick(&members)
    }

    fn any_spare_member(&mut self) -> MemberId {
        let mut spare = self.run.c.member_ids();
        spare.retain(|member| self.is_spare(*member));
        self.run.pick(&spare)
    }

    fn create_claim_anywhere(&mut self) {
        let preferred = self.any_member();
        self.create_claim(preferred);
    }

    /// Creates a database, or a claim with a workload whose pod prefers a member's node.
    fn create_claim(&mut self, preferred: MemberId) -> String {
        let name = format!("data-{}", self.claims.len());
        self.claims.push(name.clone());
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": REPLICATED_CLASS,
            "resources": {"requests": {"storage": "1Mi"}},
        });
        let mut claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name}, "spec": spec,
        });
        let is_database = self.run.rng.below(4) == 0;
        if is_database {
            claim["metadata"]["annotations"] = json!({DATABASE: "true"});
        }
        self.run.c.apply(&claim.to_string());
        if is_database {
            return name;
        }
        let node = self.run.c.node_of(preferred);
        let term = json!({"key": "metadata.name", "operator": "In", "values": [node]});
        let pod = json!({
            "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "preference": {"matchFields": [term]}},
            ]}},
            "terminationGracePeriodSeconds": 5,
            "containers": [{"name": "c", "image": "saves", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        });
        let kind = self.run.pick(&["Deployment", "StatefulSet"]);
        let workload = json!({
            "apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name},
            "spec": {
                "selector": {"matchLabels": {"app": name}},
                "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
            },
        });
        self.run.c.apply(&workload.to_string());
        self.workloads
            .push(format!("{}/{name}", kind.to_lowercase()));
        name
    }

    fn under_faults(&mut self) {
        let until = self.run.c.elapsed() + self.run.up_to(FAULTS_MAX).max(FAULTS_MAX / 4);
        self.run.c.set_network(self.run.plan.network_conditions);
        while self.run.c.elapsed() < until {
            let member = self.any_member();
            match self.run.rng.below(8) {
                0 if self.run.c.is_on(member) => self.run.c.shut_down(member),
                1 => self.delete_a_pod(member),
                _ => self.run.inject(),
            }
            self.run.run_up_to(Duration::from_secs(3));
        }
    }

    fn delete_a_pod(&mut self, via: MemberId) {
        let pods = self.run.c.view().list(&PODS, None);
        let pods: Vec<String> = pods.map(|pod| format!("pod/{}", pod.key().name)).collect();
        if !pods.is_empty() {
            let pod = self.run.pick(&pods);
            self.run.c.delete_via(via, &pod, Propagation::Background);
        }
    }

    fn run_some_revisions(&mut self) {
        let last = self.run.c.view().revision().0 + self.run.rng.below(CREATION_REVISIONS);
        let until = self.run.c.elapsed() + CREATION_MAX;
        self.run
            .c
            .run_until(|c| c.view().revision().0 >= last || c.elapsed() >= until);
    }

    fn lose_power(&mut self) {
        for member in self.run.c.member_ids() {
            self.run.c.power_off(member);
        }
        self.run.wait_out_downtime();
    }

    /// Checks that one machine serves all claims, even after a crash in its first moments.
    fn continue_alone(&mut self, member: MemberId) {
        if self.run.coin() {
            self.run_some_revisions();
            self.run.c.crash(member);
            self.run.c.restart(member);
        }
        self.wait_for_writes(&self.claims.clone());
    }

    fn heal(&mut self) {
        self.run.c.heal();
        self.run.c.set_network(healthy_network());
        for member in self.run.c.member_ids() {
            self.run.wake(member);
        }
    }
}

// The checks.
impl ClaimRun<'_> {
    /// Whether the cluster keeps its majority without a member.
    fn is_spare(&self, member: MemberId) -> bool {
        let voters = &self.run.c.statuses()[0].membership.voters;
        voters.len() > 2 || !voters.contains(&member)
    }

    /// The claims that must stay writable without a member. With three machines, that is all.
    fn claims_that_survive(&self, member: MemberId) -> Vec<String> {
        let c = &self.run.c;
        let mut claims = self.claims.clone();
        if c.member_ids().len() < COPIES {
            claims.retain(|claim| !c.voting_nodes(claim).contains(&c.node_of(member)));
        }
        claims
    }

    /// Heals the cluster, replaces its lost machines, and waits until it is fully redundant.
    fn settle(&mut self) {
        self.heal();
        let machines = self.run.plan.members;
        while self.run.c.member_ids().len() < machines {
            self.run.c.join_machine(Wants::Auto);
        }
        let voters = if machines < 3 { 1 } else { 3 };
        self.wait_until("the cluster has its voters", |c| {
            let members = c.member_ids();
            c.statuses()
                .iter()
                .map(|status| &status.membership)
                .all(|group| {
                    !group.is_joint() && group.voters.len() == voters && group.members() == members
                })
        });
        // A member may still be paused, or its disk slow.
        self.run.c.run_until_members_agree();
        self.wait_for_writes(&self.claims.clone());
        for claim in self.claims.clone() {
            let records = self.run.c.journal(&claim).to_vec();
            self.wait_until("a claim has all its copies", |c| {
                c.is_replicated(&claim, &records)
            });
            let promised = self.run.c.world.replication.promises.entry(claim);
            promised.or_default().replicated = records.len();
        }
        self.wait_until("needless copies are deleted", |c| {
            c.has_only_placed_copies()
        });
        let has_web = self.run.c.get("deployment/web").is_some();
        let pods = self.workloads.len() + if has_web { WEB_REPLICAS } else { 0 };
        self.wait_until("each workload runs one container", |c| {
            let mut all = c.view().list(&PODS, None);
            all.all(|pod| !pod.is_terminating()) && running_containers(c) == pods
        });
        // A copy may have applied records that are still on their way to its disk.
        self.run.c.run_until_idle();
    }

    fn wait_for_writes(&mut self, claims: &[String]) {
        let start = self.run.c.world.replication.next_number();
        for claim in claims {
            self.wait_until(&format!("{claim} takes a write"), |c| {
                has_written(c, claim, start)
            });
        }
    }

    fn wait_until(&mut self, what: &str, mut holds: impl FnMut(&mut TestCluster) -> bool) {
        let until = self.run.c.elapsed() + PROGRESS_MAX;
        while !holds(&mut self.run.c) {
            assert!(
                self.run.c.elapsed() < until,
                "{what}: not within {PROGRESS_MAX:?}\n{self}"
            );
            self.run.c.run_for(Duration::from_millis(500));
        }
    }
}

impl fmt::Display for ClaimRun<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let c = &self.run.c;
        for status in c.statuses() {
            writeln!(
                f,
                "{} runs in {:?}",
                c.node_of(status.id),
                status.membership
            )?;
        }
        for claim in &self.claims {
            writeln!(f, "{claim}: {:?}", c.replicated_volume(claim))?;
            f.write_str(&c.show(&format!("pvc/{claim} events")))?;
        }
        writeln!(f, "{:?}", Restore::find(c.view(), "default"))?;
        f.write_str(&c.show("pods"))
    }
}

/// Whether a program has synced a record that it wrote after this number was drawn.
fn has_written(c: &TestCluster, claim: &str, start: u64) -> bool {
    c.journal(claim)
        .last()
        .is_some_and(|record| *record > start)
}

fn running_containers(c: &TestCluster) -> usize {
    let nodes = c.member_ids().into_iter().map(|member| c.node_of(member));
    nodes.map(|node| c.world.nodes[&node].running()).sum()
}
