//! Workers. Each steps a [`Mirror`], which a full member's [`coracle_engine::worker::Feed`] fills,
//! and runs a node on the mirrored objects.
//!
//! A worker's process starts and stops with its node's agent, so the faults of nodes hit it too.

mod call;
mod stream;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::Revision;
use coracle_api::well_known::WORKER_ROLE;
use coracle_base::Instant;
use coracle_engine::membership::{PeerTable, Rejection};
use coracle_engine::worker::{Links, Mirror, RETRY_WAIT, SILENCE_MAX, SavedObjects, Upstreams};
use coracle_engine::{MemberRecord, QuorumLoss};
use coracle_raft::MemberId;
use coracle_store::View;

use super::task::{Callback, Process};
use super::{Event, World};
use crate::Class;
use crate::invariants::worker_side::{Incarnation, WorkerSide};
use call::PendingCall;
use stream::Stream;

pub(crate) use call::Call;

/// The minimum interval between two writes of a worker's objects, as in production.
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// A worker's machine.
#[derive(Debug)]
pub(super) struct Worker {
    id: MemberId,
    identity: String,
    /// Counts the starts of its process. Steps of an earlier start are dropped.
    starts: u64,
    process: Option<WorkerProcess>,
    disk: WorkerDisk,
    side: WorkerSide,
    /// Whether the worker's machine is gone for good.
    is_discarded: bool,
}

/// The state that survives a worker's restart.
#[derive(Debug)]
struct WorkerDisk {
    objects: Option<SavedObjects>,
    upstreams: Upstreams,
    list: Vec<MemberRecord>,
}

#[derive(Debug)]
struct WorkerProcess {
    mirror: Mirror,
    peer_table: PeerTable,
    /// The full members that accepted the last greeting.
    connected: Vec<MemberId>,
    stream: Option<Stream>,
    /// The member of the last batch.
    followed: Option<MemberId>,
    /// The cluster's revision that the mirror has reached.
    reached: Revision,
    /// The error with which calls fail immediately, until the next batch.
    quorum_loss: Option<QuorumLoss>,
    calls: BTreeMap<u64, PendingCall>,
    /// Numbers the streams and the calls.
    next_number: u64,
    /// When the objects are saved next, if they have changed since the last time.
    save_at: Option<Instant>,
}

/// One run of a worker's process.
#[derive(Clone, Debug)]
struct WorkerRun {
    node: String,
    start: u64,
}

/// The next step of a worker's process.
#[derive(Debug)]
pub(crate) struct WorkerStep {
    run: WorkerRun,
    label: &'static str,
    then: Callback<WorkerRun>,
}

impl std::fmt::Display for WorkerStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.run.node, self.label)
    }
}

impl Worker {
    pub(super) fn belongs_to(&self, incarnation: Incarnation) -> bool {
        !self.is_discarded && self.side.incarnation() == incarnation
    }
}

impl World {
    /// Starts a worker that has just joined with this record.
    pub(crate) fn add_worker(&mut self, record: &MemberRecord) {
        let worker = Worker {
            id: record.id,
            identity: record.identity.clone(),
            starts: 0,
            process: None,
            disk: WorkerDisk {
                objects: None,
                upstreams: Upstreams::default(),
                list: MemberRecord::all(&self.seen),
            },
            side: WorkerSide::new(&record.name, self.machines.observed, self.now.mono),
            is_discarded: false,
        };
        self.machines.workers.insert(record.name.clone(), worker);
        self.add_node(self.machine_node_config(&record.name, WORKER_ROLE));
    }

    /// The workers that are not discarded, each with the name of its node.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (MemberId, &str)> {
        let workers = self.machines.workers.iter();
        workers
            .filter(|(_, worker)| !worker.is_discarded)
            .map(|(node, worker)| (worker.id, node.as_str()))
    }

    /// The highest id that any worker has had.
    pub(crate) fn highest_worker_id(&self) -> Option<MemberId> {
        self.machines.workers.values().map(|it| it.id).max()
    }

    /// Notes that a worker's machine is gone for good.
    pub(crate) fn discard_worker(&mut self, node: &str) {
        self.worker(node).is_discarded = true;
    }

    /// The member whose stream a worker follows at the moment.
    pub(crate) fn upstream_of(&self, node: &str) -> Option<MemberId> {
        let process = self.machines.workers.get(node)?.process.as_ref()?;
        Some(self.members[process.upstream()?.member].id)
    }

    /// The objects of a running worker.
    pub(crate) fn mirror_of(&self, node: &str) -> Option<View> {
        let process = self.machines.workers.get(node)?.process.as_ref()?;
        Some(process.mirror.view())
    }

    /// Starts the process of a node's worker, if the node has one.
    pub(super) fn start_worker(&mut self, node: &str) {
        let now = self.now;
        let Some(worker) = self.machines.workers.get_mut(node) else {
            return;
        };
        let disk = &worker.disk;
        let mirror = Mirror::new(now, worker.id, disk.objects.clone(), disk.upstreams.clone());
        let mut peer_table = PeerTable::default();
        peer_table.update(disk.list.clone());
        peer_table.resume_mirror(&mirror.view());
        worker.starts += 1;
        worker.process = Some(WorkerProcess {
            mirror,
            peer_table,
            connected: Vec::new(),
            stream: None,
            followed: None,
            reached: Revision(0),
            quorum_loss: None,
            calls: BTreeMap::new(),
            next_number: 0,
            save_at: None,
        });
        let run = self.run_of(node);
        self.on_worker(run, Duration::ZERO, "starts", Self::tick_worker);
    }

    /// Kills the process of a node's worker, if the node has one.
    pub(super) fn stop_worker(&mut self, node: &str) {
        if let Some(worker) = self.machines.workers.get_mut(node) {
            worker.process = None;
        }
    }

    pub(super) fn step_worker(&mut self, step: WorkerStep) {
        if self.process_of(&step.run).is_some() {
            step.then.run(self, step.run);
        }
    }

    /// Continues a worker's process after `delay`, unless it has stopped by then.
    fn on_worker(
        &mut self,
        run: WorkerRun,
        delay: Duration,
        label: &'static str,
        then: impl FnOnce(&mut Self, WorkerRun) + Send + 'static,
    ) {
        let then = Callback::new(then);
        self.schedule(delay, Event::Worker(WorkerStep { run, label, then }));
    }

    fn run_of(&self, node: &str) -> WorkerRun {
        WorkerRun {
            node: node.to_owned(),
            start: self.machines.workers[node].starts,
        }
    }

    fn worker(&mut self, node: &str) -> &mut Worker {
        let worker = self.machines.workers.get_mut(node);
        worker.unwrap_or_else(|| panic!("there is no worker {node:?}"))
    }

    fn process_of(&mut self, run: &WorkerRun) -> Option<&mut WorkerProcess> {
        let worker = self.worker(&run.node);
        worker
            .process
            .as_mut()
            .filter(|_| worker.starts == run.start)
    }

    /// The process of the step that is running.
    fn running(&mut self, run: &WorkerRun) -> &mut WorkerProcess {
        self.process_of(run)
            .expect("only a running worker takes steps")
    }

    /// Whether the network connects a worker and a member.
    fn has_path(&self, node: &str, member: usize) -> bool {
        let worker = self.machines.workers[node].id;
        let member = self.members[member].id;
        self.nodes[node].connected
            && !self.network.is_cut(worker, member)
            && !self.network.is_cut(member, worker)
    }

    /// Draws the latency between a worker and a member.
    fn travel_of_worker(&mut self) -> Duration {
        Duration::from_micros(self.machines.rng.below(super::NETWORK_MICROS_MAX))
    }

    /// Does everything for which the production worker has a timer.
    fn tick_worker(&mut self, run: WorkerRun) {
        if self.handshake_with_members(&run) == Err(Rejection::Removed) {
            self.totals.add(Class::WorkerRemovals, 1);
            let id = self.worker(&run.node).id;
            self.check_exit(id);
            return self.kill_node(&run.node);
        }
        let now = self.now.mono;
        match self.running(&run).stream {
            None => self.follow_a_member(&run),
            Some(stream) => {
                let is_reset =
                    !self.is_alive(stream.sender) && self.has_path(&run.node, stream.sender.member);
                if is_reset || now >= stream.last_contact + SILENCE_MAX {
                    self.end_stream(&run);
                }
            }
        }
        self.advance_calls(&run);
        let process = self.running(&run);
        if process.save_at.take_if(|due| *due <= now).is_some() {
            let objects = SavedObjects::of(&process.mirror.view());
            self.worker(&run.node).disk.objects = Some(objects);
        }
        self.on_worker(run, RETRY_WAIT, "ticks", Self::tick_worker);
    }

    /// Greets every full member, and notes which ones accept. Fails only with
    /// [`Rejection::Removed`].
    fn handshake_with_members(&mut self, run: &WorkerRun) -> Result<(), Rejection> {
        let worker = self.worker(&run.node);
        let id = worker.id;
        let identity = worker.identity.clone();
        self.running(run).connected.clear();
        for m in 0..self.members.len() {
            let member = self.members[m].id;
            let answering = self.answering_machine(id, m);
            let Some(machine) = answering.filter(|_| self.has_path(&run.node, m)) else {
                continue;
            };
            let member_identity = machine.identity.clone();
            let verdict = machine.peer_table.verdict(id, &identity);
            let handshake_response = machine.peer_table.handshake_response(verdict);
            let process = self.running(run);
            if !process
                .peer_table
                .verdict(member, &member_identity)
                .may_connect()
            {
                continue;
            }
            match process
                .peer_table
                .handle_handshake_response(member, handshake_response)
            {
                Ok(()) => process.connected.push(member),
                Err(Rejection::Removed) => return Err(Rejection::Removed),
                Err(Rejection::Separate | Rejection::Unknown) => {}
            }
        }
        Ok(())
    }

    /// Opens a stream to the member that the mirror chooses, if there is one.
    fn follow_a_member(&mut self, run: &WorkerRun) {
        let now = self.now.mono;
        let process = self.running(run);
        let links = Links {
            peer_table: &process.peer_table,
            connected: &process.connected,
        };
        let attempt = process.mirror.choose(now, links);
        self.totals
            .add(Class::RejectedRecoveries, attempt.rejected.len() as u64);
        let Some(member) = attempt.member else {
            return self.running(run).note_quorum_loss(now);
        };
        let chosen = self.incarnation_of(member);
        let connected = self.connected_incarnations(run);
        if let Err(broken) = self.worker(&run.node).side.chose(now, chosen, &connected) {
            panic!("{broken}");
        }
        self.open_stream(run, self.process(self.index_of(member)));
    }

    fn incarnation_of(&self, member: MemberId) -> Incarnation {
        let machine = self.members[self.index_of(member)].machine.as_ref();
        machine.expect("a worker greets only machines").incarnation
    }

    fn connected_incarnations(&mut self, run: &WorkerRun) -> Vec<Incarnation> {
        let connected = self.running(run).connected.clone();
        connected
            .into_iter()
            .map(|member| self.incarnation_of(member))
            .collect()
    }
}

impl WorkerProcess {
    /// The member's process that takes the worker's calls.
    fn upstream(&self) -> Option<Process> {
        let stream = self.stream.filter(|stream| stream.has_delivered)?;
        Some(stream.sender)
    }

    fn note_quorum_loss(&mut self, now: Instant) {
        if let Some(loss) = self.mirror.quorum_loss(now, &self.peer_table) {
            self.quorum_loss = Some(loss);
        }
    }

    fn take_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }
}
