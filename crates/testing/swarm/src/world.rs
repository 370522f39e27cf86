//! The simulator's driver: an event queue under a virtual clock, and the state machines that
//! receive the events.
//!
//! Events at the same instant run in the order in which they were scheduled, followed by that
//! instant's timers. This module decides nothing about Kubernetes. It passes inputs to the state
//! machines and simulates their outputs.

mod address;
mod admin;
mod controller;
mod guests;
mod keyring;
mod machine;
mod member;
mod mutant;
mod namespace_restores;
mod node;
mod replication;
mod request;
mod restore;
mod storage;
mod task;
mod update;
mod watch;
mod worker;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::Response;
use coracle_apiserver::ServerOptions;
use coracle_base::{DelayQueue, Instant, Now, Rng, Timestamp};
use coracle_engine::{ControlPlaneOptions, Input, Interrupted, Priority, ProposalOutcome, Waited};
use coracle_node::fake::Script;
use coracle_raft::{Config, MemberId, PersistId};
use coracle_runtime::RuntimeEvent;
use coracle_store::{Change, StoreOptions, View};

use crate::disk::Latency;
use crate::history::History;
use crate::invariants::{Agreement, Invariants};
use crate::network::Network;
use crate::timeline::Timelines;
use crate::trace::Trace;
use crate::{Mutation, Totals};

pub(crate) use admin::{Delivery, HOST_NAME};
pub(crate) use member::Member;
pub(crate) use node::SimulatedNode;
pub(crate) use replication::Replacement;
pub(crate) use request::{Flow, Origin};
pub use restore::Backup;
pub(crate) use task::Process;
pub(crate) use worker::Call;

/// The salt that separates the member network's draws from all others.
const NETWORK: u64 = 0x6e65_7477_6f72_6b00;
/// The salt for the draws of mutations.
const MUTANT: u64 = 0x6d75_7461_6e74;
/// The wall time at which every simulation starts.
const START: &str = "2026-11-22T10:00:00Z";
/// The maximum latency of a request, a response or a watch event, in microseconds. A home network
/// takes a millisecond or two.
const NETWORK_MICROS_MAX: u64 = 2_000;

/// When an event is due, and its number.
type EventKey = (Instant, u64);

/// A scheduled event.
pub(crate) enum Event {
    /// An input for a member's control loop.
    ControlLoop {
        member: usize,
        boot: u64,
        input: Input,
    },
    /// A batch is durable.
    Persisted {
        member: usize,
        boot: u64,
        id: PersistId,
    },
    /// A snapshot is durable.
    Snapshot {
        member: usize,
        boot: u64,
        index: u64,
        term: u64,
        bytes: Vec<u8>,
    },
    /// Transactions are forwarded once more, to the current leader.
    ForwardAgain {
        from: usize,
        transactions: Vec<(u64, coracle_store::Transaction)>,
        boot: u64,
    },
    /// A message of one member reaches another.
    Peer {
        from: usize,
        to: usize,
        bytes: Vec<u8>,
    },
    /// A part of a message has crossed a slow link.
    Packet(crate::volume::Packet),
    /// A snapshot has fully arrived. `boot` identifies the run of the receiver that it was sent to.
    State {
        from: usize,
        to: usize,
        boot: u64,
        message: coracle_raft::Message,
        index: u64,
        bytes: Vec<u8>,
    },
    /// A member stops, because it was removed.
    Leave { member: usize, boot: u64 },
    /// A client gives up waiting.
    GiveUp { ticket: crate::history::Ticket },
    /// A watching client sends a request to a member.
    Follow { follower: usize, attempt: u64 },
    /// A watching client gives up waiting for a response.
    Unfollow { follower: usize, attempt: u64 },
    /// A watch stream wakes up, if only to send a bookmark.
    Watch { follower: usize, attempt: u64 },
    /// A watching client receives frames.
    Frames {
        follower: usize,
        attempt: u64,
        frames: Vec<Bytes>,
        closed: bool,
    },
    /// A worker's process continues.
    Worker(worker::WorkerStep),
    /// A node looks for a member that answers.
    Reconnect { node: String },
    /// A request reaches the API server.
    Arrive(Box<Flow>),
    /// A request resumes.
    Resume { flow: u64, waited: Waited },
    /// A request's wait times out. `is_work` is set if it waits for a revision, in which case no
    /// other event is in flight for it.
    Deadline { flow: u64, is_work: bool },
    /// A paused member continues with the inputs that arrived in the meantime.
    Unpause {
        member: usize,
        boot: u64,
        is_work: bool,
    },
    /// A node's agent gets a response.
    Response {
        to: node::Requester,
        response: Response,
    },
    /// An event from a node's runtime. `later` marks a timer, as opposed to work in flight.
    Runtime {
        node: String,
        power: u64,
        event: RuntimeEvent,
        later: bool,
    },
    /// A node's checkpoint is durable.
    Checkpoint {
        node: String,
        agent: u64,
        power: u64,
        bytes: Vec<u8>,
    },
    /// A member passes the latest changes to its nodes.
    SyncNodes { member: usize },
    /// A task of a member's process continues.
    Task(task::TaskStep),
}

impl Event {
    /// Whether this event is work in flight rather than a timer.
    fn is_work(&self) -> bool {
        if let Self::Deadline { is_work, .. } | Self::Unpause { is_work, .. } = self {
            return *is_work;
        }
        if let Self::Task(step) = self {
            return !step.is_timer;
        }
        let timer = matches!(
            self,
            Self::Runtime { later: true, .. } | Self::GiveUp { .. } | Self::Reconnect { .. }
        );
        let follows = matches!(
            self,
            Self::Follow { .. } | Self::Unfollow { .. } | Self::Watch { .. } | Self::Frames { .. }
        );
        // Members and workers exchange messages all the time, so counting those would keep the
        // cluster from ever being idle.
        !timer
            && !follows
            && !matches!(
                self,
                Self::Peer { .. }
                    | Self::Packet(_)
                    | Self::State { .. }
                    | Self::ForwardAgain { .. }
                    | Self::Worker(_)
            )
    }

    /// The queue in which this event waits while its member is paused.
    fn priority(&self) -> Priority {
        match self {
            Self::ControlLoop { input, .. } => input.priority(),
            // These become inputs from the disk and from other members.
            Self::Persisted { .. }
            | Self::Snapshot { .. }
            | Self::Peer { .. }
            | Self::State { .. } => Priority::Urgent,
            _ => Priority::Ordinary,
        }
    }

    /// The member whose process handles this event.
    fn member(&self) -> Option<usize> {
        match self {
            Self::ControlLoop { member, .. }
            | Self::Persisted { member, .. }
            | Self::Snapshot { member, .. }
            | Self::SyncNodes { member }
            | Self::Leave { member, .. }
            | Self::Response {
                to:
                    node::Requester {
                        host: node::Host::Member(member),
                        ..
                    },
                ..
            } => Some(*member),
            Self::Peer { to, .. } | Self::State { to, .. } => Some(*to),
            Self::Task(step) => Some(step.process.member),
            _ => None,
        }
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ControlLoop {
                input: Input::Responded(id, response),
                ..
            } => {
                write!(f, "control loop answered {} {}", id.0, response.status)
            }
            Self::ControlLoop {
                input: Input::Heartbeat(node),
                ..
            } => write!(f, "control loop heartbeat {node}"),
            Self::ControlLoop {
                input: Input::Submit(id, transaction),
                ..
            } => {
                let writes: Vec<String> = transaction
                    .writes
                    .iter()
                    .map(|write| write.key().to_string())
                    .collect();
                write!(f, "control loop submit {} {}", id.0, writes.join(", "))
            }
            Self::ControlLoop { input, .. } => write!(f, "control loop {input:?}"),
            Self::Persisted { member, id, .. } => {
                write!(f, "disk {} persisted {}", member + 1, id.0)
            }
            Self::Packet(packet) => write!(
                f,
                "a packet of the connection from member {} to member {}",
                packet.route.from + 1,
                packet.route.to + 1
            ),
            Self::Peer { from, to, bytes } => match coracle_engine::PeerMessage::decode(bytes) {
                Ok(coracle_engine::PeerMessage::Raft(message)) => write!(f, "peer {message:?}"),
                other => write!(f, "peer {} -> {} {other:?}", from + 1, to + 1),
            },
            Self::ForwardAgain { from, .. } => write!(f, "{} forwards again", from + 1),
            Self::State {
                from, to, index, ..
            } => write!(f, "state {index} of {} on {}", from + 1, to + 1),
            Self::Leave { member, .. } => write!(f, "member {} leaves", member + 1),
            Self::GiveUp { ticket } => write!(f, "client gives up {}", ticket.0),
            Self::Follow { follower, .. } => write!(f, "follower {follower} requests"),
            Self::Unfollow { follower, attempt } => {
                write!(f, "follower {follower} times out in attempt {attempt}")
            }
            Self::Watch { follower, .. } => write!(f, "stream of follower {follower} wakes"),
            Self::Frames {
                follower,
                frames,
                closed,
                ..
            } => {
                write!(
                    f,
                    "follower {follower} receives {} frames{}",
                    frames.len(),
                    if *closed { ", the last" } else { "" }
                )
            }
            Self::Worker(step) => write!(f, "{step}"),
            Self::Reconnect { node } => write!(f, "{node} reconnects"),
            Self::Snapshot { index, bytes, .. } => {
                write!(f, "disk snapshot {index} of {} bytes", bytes.len())
            }
            Self::Arrive(flow) => {
                let (method, path, user) = flow.summary();
                write!(f, "request {method:?} {path} of {user}")
            }
            Self::Resume { flow, waited } => {
                let how = match waited {
                    Waited::Read(Ok(())) => "may read",
                    Waited::Submitted(Ok(ProposalOutcome::Applied(Ok(_)))) => "is applied",
                    Waited::Submitted(Ok(ProposalOutcome::Applied(Err(_)))) => "is refused",
                    Waited::Read(Err(_)) | Waited::Submitted(_) => "has no result",
                    Waited::SubmittedAll(_) => "has the outcomes of its round",
                    _ => "resumes",
                };
                write!(f, "flow {flow} {how}")
            }
            Self::Deadline { flow, .. } => write!(f, "flow {flow} times out"),
            Self::Unpause { member, .. } => {
                write!(f, "member {} takes a waiting input", member + 1)
            }
            Self::Response { to, response } => {
                write!(f, "{} answered {}", to.node, response.status)
            }
            Self::Runtime { node, event, .. } => match event {
                RuntimeEvent::ContainerStarted { id, result } => {
                    write!(f, "{node} started {id} {}", result.is_ok())
                }
                RuntimeEvent::ContainerExited { id, exit } => {
                    write!(f, "{node} exited {id} {}", exit.code)
                }
                RuntimeEvent::ImageReady { image, result, .. } => {
                    write!(f, "{node} image {image} {}", result.is_ok())
                }
                other => write!(f, "{node} {other:?}"),
            },
            Self::Checkpoint { node, bytes, .. } => {
                write!(f, "{node} checkpoint of {} bytes", bytes.len())
            }
            Self::SyncNodes { member } => write!(f, "nodes of {} sync", member + 1),
            Self::Task(step) => write!(f, "member {} {}", step.process.member + 1, step.label),
        }
    }
}

/// The configuration of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) seed: u64,
    pub(crate) members: usize,
    /// The log size that triggers a snapshot, and the number of entries kept after it.
    pub(crate) snapshot_after: usize,
    pub(crate) tail: u64,
    /// The store's limits.
    pub(crate) store: StoreOptions,
    /// The minimum and maximum write latency of a member's disk.
    pub(crate) disk: Latency,
    /// How many of the last events are printed when a run fails.
    pub(crate) trace_lines: usize,
    /// The deliberate fault of the driver.
    pub(crate) mutation: Option<Mutation>,
}

/// The whole state of a simulation.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: Now,
    pub(crate) members: Vec<Member>,
    pub(crate) machines: machine::Machines,
    pub(crate) network: Network,
    pub(crate) agreement: Agreement,
    pub(crate) totals: Totals,
    settings: Settings,
    /// The member that the last event was for.
    stepped: Option<usize>,
    pub(crate) nodes: BTreeMap<String, SimulatedNode>,
    pub(crate) storage: storage::Storage,
    pub(crate) replication: replication::Replication,
    pub(crate) scripts: BTreeMap<String, Script>,
    /// How webhooks answer, by name.
    pub(crate) webhooks: BTreeMap<String, crate::WebhookScript>,
    pub(crate) history: History,
    pub(crate) guests: guests::Guests,
    pub(crate) timelines: Timelines,
    pub(crate) trace: Trace,
    /// How many events have happened.
    pub(crate) steps: u64,
    options: Arc<ServerOptions>,
    rng: Rng,
    /// The generator for deliberate faults.
    mutant: Rng,
    events: BTreeMap<EventKey, Event>,
    next_event: u64,
    /// How many of the scheduled events are work in flight.
    work: usize,
    timers: DelayQueue<node::Host>,
    flows: BTreeMap<u64, request::Running>,
    next_flow: u64,
    pub(crate) followers: Vec<watch::Follower>,
    pub(crate) invariants: Invariants,
    /// The state at the last check.
    seen: View,
}

impl World {
    /// Creates a simulation with only its members.
    pub(crate) fn new(settings: Settings) -> Self {
        let Settings {
            seed,
            members,
            trace_lines,
            ..
        } = settings;
        let mut rng = Rng::seeded(seed);
        let options = Arc::new(ServerOptions {
            advertise: String::new(),
            ..ServerOptions::default()
        });
        let wall = Timestamp::parse(START).expect("a constant");
        let now = Now {
            mono: Instant::ZERO,
            wall,
        };
        let voters: Vec<MemberId> = (1..=members as u64).map(MemberId).collect();
        let new = |id: &MemberId| Member::new(*id, voters.clone(), &settings, rng.fork());
        let members: Vec<Member> = voters.iter().map(new).collect();
        let network = Network::new(Rng::seeded(seed ^ NETWORK));
        let seen = coracle_store::Store::new(settings.store.clone()).view();
        let mut world = Self {
            now,
            members,
            machines: machine::Machines::new(seed),
            network,
            agreement: Agreement::default(),
            totals: Totals::default(),
            settings,
            stepped: None,
            nodes: BTreeMap::new(),
            storage: storage::Storage::new(seed),
            replication: replication::Replication::new(seed),
            scripts: BTreeMap::new(),
            webhooks: BTreeMap::new(),
            history: History::default(),
            guests: guests::Guests::new(seed),
            timelines: Timelines::default(),
            trace: Trace::keeping(trace_lines),
            steps: 0,
            options,
            rng,
            mutant: Rng::seeded(seed ^ MUTANT),
            events: BTreeMap::new(),
            next_event: 0,
            work: 0,
            timers: DelayQueue::default(),
            flows: BTreeMap::new(),
            next_flow: 0,
            followers: Vec::new(),
            invariants: Invariants::default(),
            seen,
        };
        for m in 0..world.members.len() {
            world.start_member(m);
        }
        world
    }

    /// Adds a stopped member that is not in any group yet.
    pub(crate) fn add_member(&mut self, id: MemberId) -> usize {
        let rng = self.rng.fork();
        self.members
            .push(Member::new(id, Vec::new(), &self.settings, rng));
        self.members.len() - 1
    }

    /// Whether this mutation is active.
    pub(crate) fn has_mutation(&self, mutation: Mutation) -> bool {
        self.settings.mutation == Some(mutation)
    }

    /// The seed of all draws.
    pub(crate) fn seed(&self) -> u64 {
        self.settings.seed
    }

    /// The index of a member in the list.
    #[track_caller]
    pub(crate) fn index_of(&self, id: MemberId) -> usize {
        self.members
            .iter()
            .position(|member| member.id == id)
            .unwrap_or_else(|| panic!("there is no member {}", id.0))
    }

    /// The members of the observed cluster, running or not.
    pub(crate) fn observed_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_outside)
    }

    /// The member that leads in the highest term.
    pub(crate) fn leader(&self, among: impl Fn(MemberId) -> bool) -> Option<usize> {
        let leads = |m: &usize| {
            let member = &self.members[*m];
            among(member.id)
                && !member.is_outside
                && member
                    .plane()
                    .is_some_and(coracle_engine::ControlPlane::is_leading)
        };
        let term = |m: &usize| self.members[*m].plane().map(|plane| plane.status().term);
        (0..self.members.len()).filter(leads).max_by_key(term)
    }

    /// Returns the options for a simulated control plane.
    fn plane_options(&self, id: MemberId, voters: Vec<MemberId>, seed: u64) -> ControlPlaneOptions {
        let Settings {
            snapshot_after,
            tail,
            ref store,
            ..
        } = self.settings;
        ControlPlaneOptions {
            raft: Config {
                voters,
                tail,
                ..Config::single(id)
            },
            autopilot: coracle_engine::AutopilotOptions::default(),
            server: Arc::clone(&self.options),
            store: store.clone(),
            controllers: coracle_engine::default_controllers,
            seed,
            snapshot_after,
            feature_level: coracle_engine::FEATURE_LEVEL,
        }
    }

    /// The current state; while the member is down, as it last was.
    pub(crate) fn view(&self) -> &View {
        &self.seen
    }

    /// Schedules an event after a delay.
    pub(crate) fn schedule(&mut self, after: Duration, event: Event) {
        self.schedule_at(self.now.mono + after, event);
    }

    fn schedule_at(&mut self, at: Instant, event: Event) {
        self.schedule_keyed(at, event);
    }

    /// Schedules an event, and returns a key that can cancel it.
    fn schedule_keyed(&mut self, at: Instant, event: Event) -> EventKey {
        let key = (at, self.next_event);
        self.work += usize::from(event.is_work());
        self.events.insert(key, event);
        self.next_event += 1;
        key
    }

    fn cancel(&mut self, key: EventKey) {
        self.work -= usize::from(
            self.events
                .remove(&key)
                .is_some_and(|event| event.is_work()),
        );
    }

    /// Draws a network latency.
    fn network_delay(&mut self) -> Duration {
        Duration::from_micros(self.rng.below(NETWORK_MICROS_MAX))
    }

    /// Whether no work is in flight, so that only timers remain.
    pub(crate) fn is_idle(&self) -> bool {
        self.work == 0 && self.next_due().is_none_or(|due| due > self.now.mono)
    }

    /// When the next event or timer is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let event = self.events.first_key_value().map(|((at, _), _)| *at);
        let wakeups = self.members.iter().filter_map(Member::next_wakeup);
        let due = [event, self.timers.next()]
            .into_iter()
            .flatten()
            .chain(wakeups)
            .min();
        due.map(|due| due.max(self.now.mono))
    }

    /// Advances the clock without running any events.
    pub(crate) fn advance_clock_to(&mut self, at: Instant) {
        self.now = self.now.after(at.saturating_since(self.now.mono));
    }

    /// Sets the wall clock of all members and nodes this far ahead of the elapsed time.
    pub(crate) fn set_wall_clock(&mut self, ahead: Duration) {
        let start = Timestamp::parse(START).expect("a constant");
        self.now.wall = start + self.now.mono.saturating_since(Instant::ZERO) + ahead;
    }

    /// Runs the next event if it is due by `until`, then checks the invariants.
    pub(crate) fn step(&mut self, until: Instant) -> bool {
        let Some(due) = self.next_due().filter(|due| *due <= until) else {
            return false;
        };
        self.advance_clock_to(due);
        self.steps += 1;
        if let Some(event) = self.pop() {
            self.trace.note(due, format_args!("{event:?}"));
            self.handle_event(event);
        } else if let Some(host) = self.timers.pop(due) {
            self.trace.note(due, format_args!("{host:?} timer"));
            self.tick_nodes(host);
        } else {
            let wakeup = |m: &usize| {
                self.members[*m]
                    .next_wakeup()
                    .map_or((true, Instant::ZERO), |due| (false, due))
            };
            let m = (0..self.members.len()).min_by_key(wakeup);
            let m = m.expect("there is a member");
            self.trace
                .note(due, format_args!("control loop {} timer", m + 1));
            self.step_member(m, Input::Tick);
        }
        self.observe();
        true
    }

    fn pop(&mut self) -> Option<Event> {
        let first = self
            .events
            .first_entry()
            .filter(|entry| entry.key().0 <= self.now.mono)?;
        let event = first.remove();
        self.work -= usize::from(event.is_work());
        Some(event)
    }

    fn handle_event(&mut self, event: Event) {
        match event
            .member()
            .or_else(|| self.member_of_node_event(&event))
            .filter(|m| self.members[*m].is_behind(self.now.mono))
        {
            Some(member) => self.queue(member, event),
            None => self.dispatch(event),
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::ControlLoop {
                member,
                boot,
                input,
            } => {
                // Drop inputs that were meant for an earlier run of the member.
                if boot == self.members[member].boot {
                    self.step_member(member, input);
                }
            }
            Event::Persisted { member, boot, id } => self.persisted(member, boot, id),
            Event::Snapshot {
                member,
                boot,
                index,
                term,
                bytes,
            } => {
                self.snapshot_saved(member, boot, index, term, bytes);
            }
            Event::ForwardAgain {
                from,
                transactions,
                boot,
            } => self.forward_again(from, transactions, boot),
            Event::Packet(packet) => self.packet_arrived(packet),
            Event::Peer { from, to, bytes } => self.delivered(from, to, &bytes),
            Event::State {
                from,
                to,
                boot,
                message,
                index,
                bytes,
            } => {
                self.snapshot_arrived(from, to, boot, message, index, bytes);
            }
            Event::Leave { member, boot } => self.leave(member, boot),
            Event::GiveUp { ticket } => {
                let now = self.now.mono;
                self.history
                    .end(now, ticket, crate::history::Outcome::Unknown);
            }
            Event::Follow { follower, attempt } => self.begin_following(follower, attempt),
            Event::Unfollow { follower, attempt } => self.stop_waiting(follower, attempt),
            Event::Watch { follower, attempt } => self.wake_watch(follower, attempt),
            Event::Frames {
                follower,
                attempt,
                frames,
                closed,
            } => self.frames(follower, attempt, &frames, closed),
            Event::Worker(step) => self.step_worker(step),
            Event::Reconnect { node } => self.reconnect(&node),
            Event::Arrive(flow) => self.arrive(*flow),
            Event::Resume { flow, waited } => self.resume(flow, waited),
            Event::Deadline { flow, .. } => self.interrupt(flow, Interrupted::TimedOut),
            Event::Unpause {
                member,
                boot,
                is_work,
            } => self.unpause(member, boot, is_work),
            Event::Response { to, response } => self.respond_to_node(to, response),
            Event::Runtime {
                node, power, event, ..
            } => self.runtime_event(&node, power, event),
            Event::Checkpoint {
                node,
                agent,
                power,
                bytes,
            } => self.keep_checkpoint(&node, agent, power, bytes),
            Event::SyncNodes { member } => self.sync_nodes(member),
            Event::Task(step) => self.run_task(step),
        }
    }

    /// Checks the changes of the last event.
    fn observe(&mut self) {
        let Some(m) = self.stepped.take() else { return };
        let is_observed = !self.members[m].is_outside;
        if self.members.len() > 1 && is_observed {
            self.check_agreement(m);
        }
        self.wake_controllers(m);
        let Some(view) = self.members[m].serving_view() else {
            return;
        };
        let revision = view.revision();
        if revision > self.seen.revision() && is_observed {
            let view = view.clone();
            self.record_view(view);
        }
        if std::mem::replace(&mut self.members[m].noted, revision) == revision {
            return;
        }
        self.reached(m, revision);
        self.poll_watches(m);
        if !self.members[m].is_node_sync_scheduled {
            let delay = self.network_delay();
            self.schedule_node_sync(m, delay);
        }
    }

    /// Lets a member's nodes see its view, unless that is scheduled already.
    fn schedule_node_sync(&mut self, member: usize, delay: Duration) {
        if !std::mem::replace(&mut self.members[member].is_node_sync_scheduled, true) {
            self.schedule(delay, Event::SyncNodes { member });
        }
    }

    /// Records a newer cluster state, and checks the invariants against its changes.
    fn record_view(&mut self, view: View) {
        let before = self.seen.revision();
        let (changes, missed) = changes_since(&view, &self.seen);
        for change in &changes {
            if let Some(object) = change.new.as_ref().or(change.old.as_ref()) {
                self.trace.note(
                    self.now.mono,
                    format_args!("r{} {}", change.revision, object.key()),
                );
            }
            self.trace
                .bytes(change.new.as_ref().map_or(&[], |object| object.body()));
            self.timelines.changed(self.now.mono, change);
        }
        self.note_for_followers(self.seen.time(), &changes);
        if missed {
            self.followers
                .iter_mut()
                .for_each(|follower| follower.topic.missed(view.revision()));
        }
        self.seen = view;
        self.storage_changed(&changes);
        self.follow_restore();
        let checked = self
            .invariants
            .changed(self.now, before, &self.seen, &changes);
        if let Err(broken) = checked {
            panic!("{broken}");
        }
    }

    /// Checks that a member agrees with the others after one of its steps.
    fn check_agreement(&mut self, m: usize) {
        let member = &self.members[m];
        let Some(plane) = member.plane() else { return };
        let id = member.id;
        let view = plane.view();
        let mut checked = plane
            .lead_term()
            .map_or(Ok(()), |term| self.agreement.leads(id, term));
        let moved = match &member.checked {
            // After a start, and after a snapshot, the whole state is checked.
            None => Some(self.agreement.check_full_state(id, view)),
            Some(before) if before.revision() != view.revision() => {
                let (changes, missed) = changes_since(view, before);
                // If one resource's changes are missing, a transaction that spans several would
                // hash differently.
                Some(if missed {
                    self.agreement.check_full_state(id, view)
                } else {
                    self.agreement.changed(id, view, &changes)
                })
            }
            Some(_) => None,
        };
        if let Some(moved) = moved {
            checked = checked.and(moved);
            let view = view.clone();
            self.members[m].checked = Some(view);
        }
        if let Err(broken) = checked {
            panic!("{broken}");
        }
    }

    /// Checks the invariants at rest.
    pub(crate) fn check_converged(&self) {
        if let Err(broken) = Invariants::converged(&self.seen) {
            panic!("{broken}");
        }
    }
}

/// The changes between two views in revision order, and whether some are already gone. An entry
/// that commits late can leave the window in the step that applies it, if a much newer entry
/// follows.
fn changes_since(view: &View, before: &View) -> (Vec<Change>, bool) {
    let after = before.revision();
    let mut changes = Vec::new();
    let mut missed = false;
    for resource in view.changed_after(after) {
        match view.changes_after(resource, after) {
            Ok(found) => changes.extend(found),
            Err(_) => missed = true,
        }
    }
    changes.sort_by_key(|change| change.revision);
    (changes, missed)
}
