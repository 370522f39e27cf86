//! Simulated members: their control loops, disks and clocks, and their crashes and restarts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::volume::{Packet, Route};
use coracle_base::{Instant, Now, Rng};
use coracle_engine::{
    ControlPlane, InboxOrder, Input, Interrupted, NodeSet, Output, PeerMessage, Priority,
    ProposalId, Published, QuorumLoss, Readiness, Restored, clock_jumped,
};
use coracle_raft::{MemberId, PersistId, ReadId};
use coracle_store::{Store, View};

use super::controller::Controllers;
use super::keyring::Keyring;
use super::machine::Machine;
use super::mutant::half;
use super::request::{Flow, Origin, Proposer};
use super::{Event, Settings, World};
use crate::disk::Disk;
use crate::invariants::Invariants;
use crate::invariants::credentials::ClusterKeys;
use crate::{Class, Mutation};

/// A simulated member.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: MemberId,
    /// `None` if the member needs no handshake, like the members of one process.
    pub(super) machine: Option<Machine>,
    /// Whether the member is gone for good, or belongs to an incarnation other than the observed
    /// one.
    pub(crate) is_outside: bool,
    /// Counts the member's starts. Events of an earlier start are dropped.
    pub(crate) boot: u64,
    pub(super) plane: Option<ControlPlane>,
    /// The control loop's next wakeup, as of its last step.
    wakeup: Option<Instant>,
    pub(super) disk: Disk,
    pub(super) keyring: Keyring,
    pub(super) rng: Rng,
    /// The initial voters of the member's group. Empty for a member that joins.
    voters: Vec<MemberId>,
    /// The request that each proposal and each read belongs to.
    proposals: BTreeMap<ProposalId, Proposer>,
    next_proposal: u64,
    reads: BTreeMap<ReadId, u64>,
    next_read: u64,
    /// The last durable batch, and the messages that wait for the disk.
    durable: PersistId,
    held: VecDeque<(PersistId, MemberId, PeerMessage)>,
    /// Whether the view again has every write acknowledged before this start.
    serving: bool,
    /// The state before the last crash, which must not be lost.
    pub(super) lost: Option<View>,
    /// The member's last state, kept only for the `AppliedTwice` mutation.
    stale_snapshot: Option<Vec<u8>>,
    /// The cluster's revision when this member started, which it must reach before it serves.
    pub(super) owed: coracle_api::Revision,
    /// The last revision that was observed, and the last view that the invariants checked. The view
    /// is `None` after a start.
    pub(super) noted: coracle_api::Revision,
    pub(super) checked: Option<View>,
    /// The fake nodes, while the member's process is running.
    pub(crate) fake_nodes: Option<NodeSet>,
    pub(super) is_node_sync_scheduled: bool,
    pub(super) controllers: Controllers,
    /// How far the member's wall clock is ahead, and its time at the last step.
    pub(super) ahead: Duration,
    last_step: Option<Now>,
    /// The shared address is on the machine until this time.
    pub(super) address_expires: Instant,
    /// The process is paused until this time.
    pub(super) paused: Option<Instant>,
    /// The events that arrived during a pause.
    urgent: VecDeque<Event>,
    ordinary: VecDeque<Event>,
    order: InboxOrder,
    /// The view that the member publishes until it serves.
    empty: View,
    pub(super) mutation: Option<Mutation>,
}

impl Published for Member {
    fn readiness(&self) -> Readiness {
        let plane = self.plane.as_ref().expect("the member runs");
        match (plane.readiness(), self.mutation) {
            (Readiness::Starting, Some(Mutation::ServedTooEarly)) => Readiness::Current,
            (Readiness::Starting, Some(Mutation::EmptyStoreRead))
                if plane.membership().members() == [self.id] =>
            {
                Readiness::Alone
            }
            (readiness, _) => readiness,
        }
    }

    fn view(&self) -> View {
        self.serving_view().unwrap_or(&self.empty).clone()
    }

    fn last_view(&self) -> View {
        self.plane.as_ref().expect("the member runs").view().clone()
    }

    fn quorum_loss(&self) -> Option<QuorumLoss> {
        self.plane.as_ref()?.quorum_loss().cloned()
    }
}

impl Member {
    pub(crate) fn new(id: MemberId, voters: Vec<MemberId>, settings: &Settings, rng: Rng) -> Self {
        Self {
            id,
            machine: None,
            is_outside: false,
            boot: 0,
            plane: None,
            wakeup: None,
            disk: Disk::new(settings.disk, settings.mutation),
            keyring: Keyring::new(id, ClusterKeys::default()),
            rng,
            voters,
            proposals: BTreeMap::new(),
            next_proposal: 0,
            reads: BTreeMap::new(),
            next_read: 0,
            durable: PersistId(0),
            held: VecDeque::new(),
            serving: false,
            lost: None,
            stale_snapshot: None,
            owed: coracle_api::Revision(0),
            noted: coracle_api::Revision(0),
            checked: None,
            fake_nodes: None,
            is_node_sync_scheduled: false,
            controllers: Controllers::default(),
            ahead: Duration::ZERO,
            last_step: None,
            address_expires: Instant::ZERO,
            paused: None,
            urgent: VecDeque::new(),
            ordinary: VecDeque::new(),
            order: InboxOrder::default(),
            empty: Store::new(settings.store.clone()).view(),
            mutation: settings.mutation,
        }
    }

    /// Returns the member's name in the member list, which is also its node's name.
    pub(crate) fn name(&self) -> String {
        match &self.machine {
            Some(machine) => machine.name.clone(),
            None => format!("member-{}", self.id.0),
        }
    }

    /// Whether the member's disk is in the middle of a write.
    pub(crate) fn is_writing(&self) -> bool {
        self.disk.is_writing()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.plane.is_some()
    }

    /// Whether the member has caught up since its start.
    pub(crate) fn is_serving(&self) -> bool {
        self.serving
    }

    /// Returns the member's view, once it has caught up since its start.
    pub(crate) fn serving_view(&self) -> Option<&View> {
        self.plane
            .as_ref()
            .filter(|_| self.serving)
            .map(ControlPlane::view)
    }

    /// Whether the member is the leader and its controllers are running.
    pub(crate) fn leads(&self) -> bool {
        self.plane.as_ref().is_some_and(ControlPlane::is_leading)
    }

    /// Returns the control loop of a running member.
    pub(crate) fn plane(&self) -> Option<&ControlPlane> {
        self.plane.as_ref()
    }

    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        let due = self.wakeup?;
        Some(self.paused.map_or(due, |until| due.max(until)))
    }

    pub(super) fn propose(&mut self, from: Proposer) -> ProposalId {
        let id = ProposalId(self.next_proposal);
        self.next_proposal += 1;
        self.proposals.insert(id, from);
        id
    }

    pub(super) fn read(&mut self, flow: u64) -> ReadId {
        let id = ReadId(self.next_read);
        self.next_read += 1;
        self.reads.insert(id, flow);
        id
    }

    /// The requests that wait for a read or a proposal.
    pub(super) fn waiting_flows(&self) -> Vec<u64> {
        self.reads
            .values()
            .chain(self.proposals.values().map(|proposer| &proposer.flow))
            .copied()
            .collect()
    }

    /// Drops the reads and proposals of a request.
    pub(super) fn forget_waits(&mut self, flow: u64) {
        self.reads.retain(|_, waiting| *waiting != flow);
        self.proposals.retain(|_, proposer| proposer.flow != flow);
    }

    /// Whether a new event must wait, because the member is paused or still has a backlog from its
    /// last pause.
    pub(crate) fn is_behind(&self, now: Instant) -> bool {
        self.paused.is_some_and(|until| until > now)
            || !self.urgent.is_empty()
            || !self.ordinary.is_empty()
    }

    fn backlog(&mut self, priority: Priority) -> &mut VecDeque<Event> {
        if priority == Priority::Urgent {
            &mut self.urgent
        } else {
            &mut self.ordinary
        }
    }
}

impl World {
    /// Starts a member from its disk.
    pub(crate) fn start_member(&mut self, m: usize) {
        let owed = if self.members.len() > 1 && !self.members[m].is_outside {
            self.seen.revision()
        } else {
            coracle_api::Revision(0)
        };
        let store = &self.settings.store;
        let member = &mut self.members[m];
        assert!(member.plane.is_none(), "the member runs");
        member.boot += 1;
        member.owed = owed;
        member.checked = None;
        member.last_step = None;
        member.fake_nodes = Some(NodeSet::new(
            self.scripts.clone(),
            member.rng.clone().fork(),
        ));
        let seed = member.rng.next_u64();
        let id = member.id;
        let voters = member.voters.clone();
        let restored = member.disk.restored(store);
        if !member.is_outside {
            let term = restored.as_ref().map_or(0, |(_, log)| log.hard_state.term);
            self.agreement.started(id, term);
        }
        let stale_snapshot = member.stale_snapshot.take().map(|stale_snapshot| {
            Store::restore(store.clone(), &stale_snapshot).expect("a snapshot is intact")
        });
        let restored = restored.map(|(store, raft)| Restored {
            store: stale_snapshot.or(store),
            raft,
        });
        let options = self.plane_options(id, voters, seed);
        let now = self.time_of(m);
        self.members[m].plane = Some(ControlPlane::new(now, options, restored));
        self.start_machine(m);
        self.start_member_node(m);
        self.step_member(m, Input::Tick);
    }

    /// Kills a member's process, which loses some unsynced writes.
    pub(crate) fn crash_member(&mut self, m: usize) {
        self.totals.add(Class::Crashes, 1);
        self.stop_member(m);
    }

    pub(crate) fn stop_member(&mut self, m: usize) {
        let seen = self.seen.clone();
        let alone = self.members.len() == 1;
        let applies_twice = self.has_mutation(Mutation::AppliedTwice);
        let member = &mut self.members[m];
        let plane = member.plane.take().expect("the member runs");
        member.stale_snapshot = applies_twice.then(|| plane.view().snapshot());
        member.wakeup = None;
        member.fake_nodes = None;
        member.controllers = Controllers::default();
        let serving = std::mem::replace(&mut member.serving, false);
        if serving && alone {
            member.lost = Some(seen);
        }
        // A new boot number invalidates the events that are still scheduled for this run.
        member.boot += 1;
        member.proposals.clear();
        member.reads.clear();
        member.held.clear();
        member.keyring.crash();
        member.durable = PersistId(0);
        member.paused = None;
        let backlog: Vec<Event> = member
            .urgent
            .drain(..)
            .chain(member.ordinary.drain(..))
            .collect();
        member.is_node_sync_scheduled &= alone;
        let mut rng = member.rng.fork();
        let lost = member.disk.crash(&mut rng);
        self.totals.add(Class::TornWrites, u64::from(lost > 0));
        self.totals.add(Class::LostWrites, lost.saturating_sub(1));
        // Dispatch the backlog, so that the senders of waiting messages and snapshots learn of the
        // stop.
        for event in backlog {
            self.schedule(Duration::ZERO, event);
        }
        self.stop_member_node(m);
        self.requests_lost(m);
        self.streams_lost(m);
        if !alone {
            self.reconnect_nodes_of(m);
        }
    }

    /// Stops a member that was removed.
    pub(super) fn leave(&mut self, m: usize, boot: u64) {
        if self.members[m].boot == boot && self.members[m].is_running() {
            self.totals.add(Class::Removals, 1);
            if self.members[m].machine.is_some() {
                self.check_exit(self.members[m].id);
            }
            self.stop_member(m);
        }
    }

    /// Queues an event until its member resumes. Each queued event has one [`Event::Unpause`].
    pub(super) fn queue(&mut self, m: usize, event: Event) {
        let member = &mut self.members[m];
        let boot = member.boot;
        let is_work = event.is_work();
        let until = member.paused.unwrap_or_default();
        member.backlog(event.priority()).push_back(event);
        self.schedule_at(
            until.max(self.now.mono),
            Event::Unpause {
                member: m,
                boot,
                is_work,
            },
        );
    }

    /// Dispatches the next event of a member's backlog, unless the member was paused again.
    pub(super) fn unpause(&mut self, m: usize, boot: u64, is_work: bool) {
        let Member {
            urgent,
            ordinary,
            order,
            paused,
            boot: current,
            ..
        } = &mut self.members[m];
        if boot != *current {
            return;
        }
        if let Some(until) = paused.filter(|until| *until > self.now.mono) {
            return self.schedule_at(
                until,
                Event::Unpause {
                    member: m,
                    boot,
                    is_work,
                },
            );
        }
        let next = order.next(|queue| {
            if queue == Priority::Urgent {
                urgent.pop_front()
            } else {
                ordinary.pop_front()
            }
        });
        self.dispatch(next.expect("an event waits"));
    }

    /// Returns a member's time. Its clocks advance with the simulation's, but its wall clock may be
    /// offset.
    pub(super) fn time_of(&self, m: usize) -> Now {
        Now {
            mono: self.now.mono,
            wall: self.now.wall + self.members[m].ahead,
        }
    }

    /// Runs one step of a member's control loop.
    pub(super) fn step_member(&mut self, m: usize, input: Input) {
        let now = self.time_of(m);
        self.stepped = Some(m);
        let last = self.members[m].last_step.replace(now);
        if last.is_some_and(|last| clock_jumped(last, now)) {
            self.step_plane(m, now, Input::ClockJumped);
        }
        self.step_plane(m, now, input);
    }

    fn step_plane(&mut self, m: usize, now: Now, input: Input) {
        let Member {
            plane: Some(plane),
            wakeup,
            ..
        } = &mut self.members[m]
        else {
            return;
        };
        let led = plane.is_leading();
        let had_lease = plane.address_lease().is_some();
        let outputs = plane.step(now, input);
        let serves = plane.current_view().is_some()
            || self.settings.mutation == Some(Mutation::ServedTooEarly);
        let lead_changed = led != plane.is_leading();
        *wakeup = plane.next_wakeup();
        self.follow_address_lease(m, had_lease);
        self.follow_keys(m);
        self.update_peer_table(m);
        for output in outputs {
            self.execute(m, output);
        }
        if serves && !std::mem::replace(&mut self.members[m].serving, true) {
            self.serve(m);
        }
        self.interrupt_without_quorum(m);
        if lead_changed {
            self.schedule_node_sync(m, Duration::ZERO);
        }
    }

    /// Opens a member to nodes and clients, once it has every acknowledged write.
    fn serve(&mut self, m: usize) {
        let member = &mut self.members[m];
        let Some(plane) = &member.plane else { return };
        let view = plane.view().clone();
        assert!(
            view.revision() >= member.owed,
            "member {} serves a state that is too old",
            member.id.0
        );
        if let Some(lost) = member.lost.take()
            && let Err(broken) = Invariants::recovered(&lost, &view)
        {
            panic!("{broken}; the log: {:?}", self.members[m].disk);
        }
        self.feed_nodes(m, &view);
        self.start_controllers(m);
    }

    fn execute(&mut self, m: usize, output: Output) {
        let boot = self.members[m].boot;
        match output {
            Output::Persist(id, batch) => {
                let now = self.now.mono;
                let member = &mut self.members[m];
                if !member.is_outside
                    && let Err(broken) = self.agreement.appended(member.id, &batch.entries)
                {
                    panic!("{broken}");
                }
                let durable = member.disk.write(id, batch, now, &mut member.rng);
                self.schedule_at(
                    durable,
                    Event::Persisted {
                        member: m,
                        boot,
                        id,
                    },
                );
            }
            Output::Send { to, message, after } => match after {
                Some(after)
                    if after > self.members[m].durable
                        && !self.has_mutation(Mutation::AckBeforeFsync) =>
                {
                    self.members[m].held.push_back((after, to, message));
                }
                _ => self.transmit(m, to, &message),
            },
            Output::SendSnapshot { to, message, mark } => {
                self.send_snapshot(m, to, message, mark.index);
            }
            Output::Outcome(id, outcome) => {
                if let Some(from) = self.members[m].proposals.remove(&id) {
                    self.proposal_ended(from, outcome);
                }
            }
            Output::Readable(id) => {
                let has_view = self.members[m]
                    .plane
                    .as_ref()
                    .is_none_or(|plane| plane.current_view().is_some());
                assert!(
                    has_view,
                    "member {} allows a read before it shows its state",
                    m + 1
                );
                if let Some(flow) = self.members[m].reads.remove(&id) {
                    self.readable(flow);
                }
            }
            Output::Unreadable(id) => {
                if let Some(flow) = self.members[m].reads.remove(&id) {
                    self.interrupt(flow, Interrupted::TimedOut);
                }
            }
            Output::CheckLinks(others) => {
                let down = others
                    .into_iter()
                    .filter(|other| !self.is_linked(self.members[m].id, *other));
                self.send_input(
                    m,
                    Input::LinksDown(
                        down.map(|other| (other, format!("member-{}", other.0)))
                            .collect(),
                    ),
                );
            }
            Output::Prepare { id, request, .. } if self.skips_failover(&request) => {
                let refusal = coracle_engine::unavailable("the failover is skipped");
                self.respond(Origin::ControlLoop(m, boot, id), refusal.into());
            }
            Output::Prepare { id, term, request } => {
                let flow = Flow::new(Origin::ControlLoop(m, boot, id), Some(term), request).via(m);
                self.schedule(Duration::ZERO, Event::Arrive(Box::new(flow)));
            }
            Output::SaveSnapshot { index, term, view } => {
                let bytes = view.snapshot();
                let took = self.snapshot_latency(m);
                self.schedule(
                    took,
                    Event::Snapshot {
                        member: m,
                        boot,
                        index,
                        term,
                        bytes,
                    },
                );
            }
            Output::Installed(_) => {
                self.totals.add(Class::Snapshots, 1);
                self.members[m].checked = None;
            }
            Output::Membership(_) => self.totals.add(Class::Memberships, 1),
            Output::Removed => self.schedule(Duration::ZERO, Event::Leave { member: m, boot }),
            Output::Leader(_) => {}
            other => panic!("an output that this driver does not know: {other:?}"),
        }
    }

    /// Whether a member has a connection to another. A connection needs both directions.
    pub(super) fn is_linked(&self, from: MemberId, to: MemberId) -> bool {
        let accepts = self.members.iter().enumerate().any(|(peer, member)| {
            member.id == to
                && member.is_running()
                && self.verdicts(self.index_of(from), peer).allow_connection()
        });
        accepts && !self.network.is_cut(from, to) && !self.network.is_cut(to, from)
    }

    /// Delivers what a removed member learns from a refused handshake.
    pub(crate) fn refuse_as_removed(&mut self, by: MemberId, dialer: MemberId) {
        self.transmit(self.index_of(by), dialer, &PeerMessage::Removed);
    }

    /// Sends a message through the simulated network.
    fn transmit(&mut self, from: usize, to: MemberId, message: &PeerMessage) {
        let Some(target) = self.members.iter().position(|member| member.id == to) else {
            return;
        };
        self.note_forward(from, message);
        let route = Route { from, to: target };
        let bytes = message.encode();
        let Some(links) = &mut self.network.links else {
            return self.apply_conditions(route, &bytes);
        };
        links.send(self.now.mono, route, message.traffic(), bytes.into());
        for packet in links.take_packets() {
            self.schedule(packet.delay, Event::Packet(packet));
        }
    }

    pub(super) fn packet_arrived(&mut self, packet: Packet) {
        let route = packet.route;
        let links = self.network.links.as_mut().expect("a link has sent it");
        let message = links.arrive(self.now.mono, packet);
        for packet in links.take_packets() {
            self.schedule(packet.delay, Event::Packet(packet));
        }
        if let Some(bytes) = message {
            self.apply_conditions(route, &bytes);
        }
    }

    /// Loses, duplicates or delays a message.
    fn apply_conditions(&mut self, Route { from, to }: Route, message: &[u8]) {
        for delay in self
            .network
            .send(self.members[from].id, self.members[to].id)
        {
            let bytes = message.to_vec();
            self.schedule(delay, Event::Peer { from, to, bytes });
        }
    }

    pub(super) fn delivered(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let sender = self.members[from].id;
        let target = self.members[to].id;
        if self.network.is_cut(sender, target) {
            return;
        }
        if !self.members[to].is_running() {
            // The connection is refused, which the sender sees.
            if self.members[from].is_running() {
                self.step_member(from, Input::Unreachable(target));
            }
            return;
        }
        let message = PeerMessage::decode(bytes).expect("a message is read as it was written");
        if self.verdicts(from, to).allow_message(&message) {
            self.step_member(to, Input::Peer(sender, message));
        }
    }

    /// Transfers a snapshot to another member.
    fn send_snapshot(
        &mut self,
        m: usize,
        to: MemberId,
        message: coracle_raft::Message,
        index: u64,
    ) {
        let from = self.members[m].id;
        let boot = self.members[m].boot;
        let target = self.members.iter().position(|member| member.id == to);
        let bytes = self.members[m].disk.snapshot(index);
        let arrives = target.is_some_and(|target| self.members[target].is_running())
            && !self.network.is_cut(from, to);
        let took = self.snapshot_latency(m);
        match (target, bytes) {
            (Some(target), Some(bytes)) if arrives => {
                let receiver = self.members[target].boot;
                let links = self.network.links.as_ref();
                let sending = links.map(|links| links.speed.time_for(bytes.len()));
                self.schedule(
                    took + sending.unwrap_or_default(),
                    Event::State {
                        from: m,
                        to: target,
                        boot: receiver,
                        message,
                        index,
                        bytes,
                    },
                );
            }
            _ => {
                let input = Input::SnapshotSent(to, false);
                self.schedule(
                    took,
                    Event::ControlLoop {
                        member: m,
                        boot,
                        input,
                    },
                );
            }
        }
    }

    /// Draws how long a member's disk takes for a snapshot, which needs several operations.
    fn snapshot_latency(&mut self, m: usize) -> Duration {
        let now = self.now.mono;
        let Member { disk, rng, .. } = &mut self.members[m];
        (0..8).map(|_| disk.latency(now, rng)).sum()
    }

    pub(super) fn snapshot_arrived(
        &mut self,
        from: usize,
        to: usize,
        boot: u64,
        message: coracle_raft::Message,
        index: u64,
        bytes: Vec<u8>,
    ) {
        let sender = self.members[from].id;
        let target = self.members[to].id;
        let complete = self.members[to].boot == boot
            && !self.network.is_cut(sender, target)
            && self.verdicts(from, to).allow_snapshot();
        if complete {
            let mut store =
                Store::restore(self.settings.store.clone(), &bytes).expect("a snapshot is intact");
            if self.has_mutation(Mutation::HalfSnapshot) {
                store = half(&store);
            }
            self.members[to].disk.keep_snapshot(index, bytes);
            self.step_member(
                to,
                Input::SnapshotReceived {
                    from: sender,
                    message,
                    store: Box::new(store),
                },
            );
        }
        let boot = self.members[from].boot;
        let input = Input::SnapshotSent(target, complete);
        self.schedule(
            Duration::from_millis(1),
            Event::ControlLoop {
                member: from,
                boot,
                input,
            },
        );
    }

    pub(super) fn persisted(&mut self, m: usize, boot: u64, id: PersistId) {
        let member = &mut self.members[m];
        if boot == member.boot {
            member.disk.written(id);
            member.durable = id;
            while let Some((_, to, message)) = self.members[m]
                .held
                .pop_front_if(|(after, ..)| *after <= id)
            {
                self.transmit(m, to, &message);
            }
            self.step_member(m, Input::Persisted(id));
        }
    }

    pub(super) fn snapshot_saved(
        &mut self,
        m: usize,
        boot: u64,
        index: u64,
        term: u64,
        bytes: Vec<u8>,
    ) {
        if boot == self.members[m].boot {
            self.members[m].disk.keep_snapshot(index, bytes);
            self.step_member(m, Input::SnapshotSaved { index, term });
        }
    }
}

// A scenario's operations on a member.
impl World {
    /// Schedules an input for a member's control loop.
    pub(crate) fn send_input(&mut self, m: usize, input: Input) {
        let boot = self.members[m].boot;
        self.schedule(
            Duration::ZERO,
            Event::ControlLoop {
                member: m,
                boot,
                input,
            },
        );
    }

    /// Pauses a member's process until the given time.
    pub(crate) fn pause_member(&mut self, m: usize, until: Instant) {
        self.members[m].paused = Some(until);
    }

    /// Slows a member's disk by `factor` until `until`.
    pub(crate) fn slow_disk(&mut self, m: usize, factor: u32, until: Instant) {
        self.totals.add(Class::SlowDisks, 1);
        self.members[m].disk.slow_down(factor, until);
    }

    /// Sets how far ahead a member's wall clock is.
    pub(crate) fn set_clock(&mut self, m: usize, ahead: Duration) {
        self.members[m].ahead = ahead;
    }

    /// Compares the whole states of the running members, which must have applied the same entries.
    pub(crate) fn check_replicas(&mut self) {
        for member in self.members.iter().filter(|member| !member.is_outside) {
            if let Some(plane) = member.plane()
                && let Err(broken) = self.agreement.check_full_state(member.id, plane.view())
            {
                panic!("{broken}");
            }
        }
    }
}
