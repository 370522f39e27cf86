//! The loop that drives the control plane: it receives inputs, runs one step at a time, and carries
//! out the outputs.
//!
//! The loop runs on its own thread, or inline on the caller's runtime. It never waits for anything
//! except its next input.

mod slow_log;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::Revision;
use coracle_base::Now;
use coracle_disk::{MemoryDisk, Saving, Wal};
use coracle_engine::{
    ControlPlane, Input, Interrupted, MEMBERS, Output, PeerMessage, ProposalId, ProposalOutcome,
    clock_jumped,
};
use coracle_member_handle::clock::Clock;
use coracle_member_handle::inbox::{Inbox, Message, SentSnapshot};
use coracle_member_handle::replica::Publisher;
use coracle_member_handle::supervisor::Supervisor;
use coracle_os::task::spawn_blocking;
use coracle_peers::Peers;
use coracle_raft::{MemberId, Membership, PersistId, ReadId, SnapshotMark};
use coracle_server::api_server::ApiServer;
use coracle_store::{Store, StoreOptions, View};
use tokio::sync::oneshot;

use crate::heap;

/// The maximum number of peer messages held back until the disk catches up. A healthy disk stays
/// far below this. Further messages are dropped, as they could be on a network.
const HELD_MAX: usize = 4096;
/// How many inputs the loop handles between two checks of the timer.
const INPUTS_PER_ROUND: usize = 512;
/// A round accepts no more inputs after this long. The connections to other members share the
/// thread, so they stall during a round.
const ROUND_MAX: Duration = Duration::from_millis(10);

/// Where the log is stored.
#[derive(Debug)]
pub(crate) enum Disk {
    /// Nowhere. The cluster is lost when its only member stops.
    None,
    /// In memory that outlives the member.
    Memory(Arc<MemoryDisk>),
    /// In a file.
    File(Wal),
}

/// Drives one member's control plane.
pub(crate) struct ControlLoop {
    pub(crate) id: MemberId,
    pub(crate) plane: ControlPlane,
    pub(crate) clock: Clock,
    pub(crate) inputs: Inbox,
    pub(crate) publisher: Publisher,
    pub(crate) disk: Disk,
    pub(crate) peers: Arc<Peers>,
    pub(crate) store: StoreOptions,
    /// The API server that serves the control plane's own requests.
    pub(crate) api: Arc<ApiServer>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) requests: tokio::runtime::Handle,
    /// The time of the last step, used to detect the wall clock and the monotonic clock drifting
    /// apart.
    pub(crate) last_step: Now,
    pub(crate) waits: PendingRequests,
}

/// The requests and messages that are waiting for an output of the control plane.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    proposals: BTreeMap<ProposalId, oneshot::Sender<ProposalOutcome>>,
    next_proposal: u64,
    reads: BTreeMap<ReadId, oneshot::Sender<Result<(), Interrupted>>>,
    next_read: u64,
    /// Messages to send, in order, once their batch is durable.
    messages: VecDeque<(PersistId, MemberId, PeerMessage)>,
    durable: Option<PersistId>,
    /// The latest batch of a member without a log file. The loop reports it as persisted after a
    /// round, so that the round's writes can share log entries.
    written: Option<PersistId>,
    /// Inputs for the next step, such as reports of unsent messages.
    next: Vec<Input>,
    /// The revision and Raft group at the last check of the member list.
    listed: Option<(Revision, Membership)>,
    /// [`Peers::link_changes`] at the last step.
    link_changes: u64,
    slow_log: slow_log::SlowLog,
    peak: heap::Peak,
}

impl std::fmt::Debug for ControlLoop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlLoop")
            .field("id", &self.id)
            .field("plane", &self.plane)
            .finish_non_exhaustive()
    }
}

impl ControlLoop {
    /// Runs until the member stops.
    pub(crate) async fn run(mut self) {
        self.step(Input::Tick);
        loop {
            self.report_written();
            let message = match self.next().await {
                Next::Message(message) => Some(*message),
                Next::Timer => None,
                Next::Stop => break,
            };
            match message {
                None => self.step(Input::Tick),
                Some(message) => {
                    let end = self.clock.now().mono + ROUND_MAX;
                    self.take(message);
                    for _ in 0..INPUTS_PER_ROUND {
                        if self.last_step.mono >= end {
                            break;
                        }
                        let Some(message) = self.inputs.try_recv() else {
                            break;
                        };
                        self.take(message);
                    }
                    self.report_written();
                    // The tasks that send to other members run on this thread, and under virtual
                    // time so do the clients. Otherwise the wait for the next input lets them run,
                    // which takes fewer system calls.
                    if !self.inputs.is_empty() || self.clock.is_virtual() {
                        tokio::task::yield_now().await;
                    }
                }
            }
        }
        self.peers.leave(self.id);
        // Closing the queue releases blocked senders, including the log's threads.
        self.inputs.close();
        if let Disk::File(wal) = self.disk {
            // Closing the log blocks until everything is written.
            let _ = spawn_blocking(move || wal.close()).await;
        }
    }

    fn report_written(&mut self) {
        // Reporting one batch can cause the control plane to write another.
        while let Some(id) = self.waits.written.take() {
            self.take(Input::Persisted(id).into());
        }
    }

    async fn next(&mut self) -> Next {
        let timer = self.clock.wake_at(self.plane.next_wakeup());
        tokio::select! {
            biased;
            message = self.inputs.recv() => message.map_or(Next::Stop, |message| Next::Message(Box::new(message))),
            () = self.api.replica().shutdown.cancelled() => Next::Stop,
            () = timer => Next::Timer,
        }
    }

    fn take(&mut self, message: Message) {
        let input = match message {
            Message::Submit(transaction, reply) => {
                let id = ProposalId(self.waits.next_proposal);
                self.waits.next_proposal += 1;
                self.waits.proposals.insert(id, reply);
                Input::Submit(id, transaction)
            }
            Message::Read(reply) => {
                let id = ReadId(self.waits.next_read);
                self.waits.next_read += 1;
                self.waits.reads.insert(id, reply);
                Input::Read(id)
            }
            Message::Snapshot(snapshot, reply) => return self.receive(*snapshot, reply),
            Message::Status(reply) => {
                // The caller may have stopped waiting.
                let _ = reply.send(self.plane.status());
                return;
            }
            Message::Statistics(reply) => return drop(reply.send(self.plane.statistics())),
            Message::State(reply) => {
                let _ = reply.send((self.plane.view().clone(), self.plane.applied()));
                return;
            }
            Message::Call(..) => unreachable!("only a worker calls a full member"),
            Message::Failed(reason) => return self.supervisor.fail(reason),
            Message::Input(input) => input,
        };
        match &input {
            Input::Heartbeat(node) => {
                self.api
                    .heartbeats()
                    .note(self.plane.view(), node, self.clock.now().wall);
            }
            Input::Peer(_, coracle_engine::PeerMessage::Heartbeat { nodes }) => {
                for node in nodes {
                    self.api
                        .heartbeats()
                        .note(self.plane.view(), node, self.clock.now().wall);
                }
            }
            Input::Persisted(id) => self.send_until(*id),
            _ => {}
        }
        self.step(input);
    }

    fn step(&mut self, input: Input) {
        let name = self.waits.slow_log.note(&input);
        let before = self.plane.view().revision();
        let mut inputs = vec![input];
        let now = self.clock.now();
        if clock_jumped(self.last_step, now) {
            tracing::info!("the machine slept, or its clock was set");
            inputs.push(Input::ClockJumped);
        }
        let link_changes = self.peers.link_changes();
        if std::mem::replace(&mut self.waits.link_changes, link_changes) != link_changes {
            inputs.push(Input::LinksChanged);
        }
        self.last_step = now;
        while let Some(input) = inputs.pop() {
            let outputs = self.plane.step(self.last_step, input);
            // Publish first, so that a client that receives an outcome can read its own write.
            self.publish();
            for output in outputs {
                self.execute(output);
            }
            inputs.append(&mut self.waits.next);
            // The clock can also jump during a step.
            let after = self.clock.now();
            if clock_jumped(std::mem::replace(&mut self.last_step, after), after) {
                inputs.push(Input::ClockJumped);
            }
        }
        let memory_bytes = self.plane.memory_bytes();
        heap::lower_trim_threshold_if_large(memory_bytes);
        if self.waits.peak.has_fallen_to(memory_bytes) {
            self.requests.spawn(heap::trim_soon());
        }
        let revisions = self.plane.view().revision().0.saturating_sub(before.0);
        self.waits
            .slow_log
            .stepped(self.id, now.mono, self.last_step.mono, name, revisions);
    }

    /// Publishes the new view before any client learns that its write succeeded.
    fn publish(&mut self) {
        let listed = self.plane.view().last_change(&MEMBERS);
        let group = self.plane.membership();
        if self
            .waits
            .listed
            .as_ref()
            .is_none_or(|(last, known)| *last != listed || known != group)
        {
            self.peers.follow(self.plane.view(), group);
            self.waits.listed = Some((listed, group.clone()));
        }
        // Update the keyring first, so that requests with a revoked credential are canceled before
        // they can see this view.
        if let Err(error) = self.api.keyring().follow(self.plane.view()) {
            self.supervisor
                .fail(format!("cannot use the cluster's new keys: {error}"));
        }
        self.publisher.publish(self.api.replica(), &self.plane);
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Persist(id, batch) => match &self.disk {
                Disk::File(wal) => wal.write(id, batch),
                Disk::Memory(disk) => {
                    disk.write(batch);
                    self.waits.written = Some(id);
                }
                Disk::None => self.waits.written = Some(id),
            },
            Output::Outcome(id, outcome) => {
                if let Some(reply) = self.waits.proposals.remove(&id) {
                    let _ = reply.send(outcome);
                }
            }
            Output::Readable(id) => self.complete_read(id, Ok(())),
            Output::Unreadable(id) => self.complete_read(id, Err(Interrupted::TimedOut)),
            Output::CheckLinks(members) => {
                if let Some(network) = self.peers.network() {
                    let down = members.into_iter().filter(|member| !network.reaches(*member));
                    self.waits.next.push(Input::LinksDown(down.map(|member| (member, network.peer_table.name(member))).collect()));
                }
            }
            Output::Prepare { id, term, request } => {
                let api = Arc::clone(&self.api);
                self.requests.spawn(async move {
                    let response = api.respond_in_term(request, term).await;
                    api.replica().control_loop.send(Input::Responded(id, response)).await;
                });
            }
            Output::SaveSnapshot { index, term, view } => self.save_snapshot(index, term, view),
            Output::Send { to, message, after } => match after.filter(|after| self.waits.durable < Some(*after)) {
                // A leader's messages are never held, and only a leader needs to learn of a loss.
                Some(_) if self.waits.messages.len() >= HELD_MAX => {}
                Some(after) => self.waits.messages.push_back((after, to, message)),
                None => self.send(to, message),
            },
            Output::SendSnapshot { to, message, mark } => self.send_snapshot(to, message, mark),
            Output::Installed(mark) => tracing::info!(index = mark.index, "installed another member's snapshot"),
            Output::Leader(leader) => self.waits.slow_log.leader_changed(self.id, leader, self.last_step.mono),
            Output::Membership(membership) => tracing::info!(member = self.id.0, ?membership, "the members changed"),
            Output::Outdated { cluster, own } => self.supervisor.fail(format!(
                "the cluster is of feature level {cluster}, and this version of Coracle knows {own}: start the member with a newer one"
            )),
            Output::Removed => {
                tracing::warn!(member = self.id.0, "this member was removed from the cluster, and stops");
                self.supervisor.leave();
                if self.peers.network().is_some() {
                    self.supervisor.stop_process();
                }
            }
            other => tracing::error!(?other, "an output that this driver does not know"),
        }
    }

    fn complete_read(&mut self, id: ReadId, readable: Result<(), Interrupted>) {
        if let Some(reply) = self.waits.reads.remove(&id) {
            let _ = reply.send(readable);
        }
    }

    /// Sends the messages that were waiting for batch `id` or an earlier one.
    fn send_until(&mut self, id: PersistId) {
        self.waits.durable = self.waits.durable.max(Some(id));
        while self
            .waits
            .messages
            .front()
            .is_some_and(|(after, _, _)| *after <= id)
        {
            if let Some((_, to, message)) = self.waits.messages.pop_front() {
                self.send(to, message);
            }
        }
    }

    fn send(&mut self, to: MemberId, message: PeerMessage) {
        // A forwarded transaction that was never sent cannot have reached a leader, so a failed
        // send is reported as declined.
        let forwarded = match &message {
            PeerMessage::Forward {
                boot, transactions, ..
            } => Some((
                *boot,
                transactions.iter().map(|(number, _)| *number).collect(),
            )),
            _ => None,
        };
        if self.peers.send(self.id, to, message) {
            return;
        }
        tracing::trace!(
            member = self.id.0,
            ?to,
            "a message to another member is lost"
        );
        self.waits.next.push(match forwarded {
            Some((boot, numbers)) => Input::Peer(to, PeerMessage::Declined { boot, numbers }),
            None => Input::Unreachable(to),
        });
    }

    fn save_snapshot(&mut self, index: u64, term: u64, view: View) {
        match &self.disk {
            Disk::File(wal) => wal.save(Saving {
                index,
                term,
                state: Box::new(move || view.snapshot()),
            }),
            Disk::Memory(disk) => {
                let disk = Arc::clone(disk);
                let control_loop = self.api.replica().control_loop.clone();
                self.requests.spawn(async move {
                    let encoded = spawn_blocking(move || {
                        disk.save(index, view.snapshot().into());
                    })
                    .await;
                    if encoded.is_ok() {
                        control_loop
                            .send(Input::SnapshotSaved { index, term })
                            .await;
                    }
                });
            }
            // A sole member never reads a snapshot, but Raft does not drop log entries without one.
            Disk::None => self.waits.next.push(Input::SnapshotSaved { index, term }),
        }
    }

    /// Sends this member's snapshot to another member from a background task.
    fn send_snapshot(&self, to: MemberId, message: coracle_raft::Message, mark: SnapshotMark) {
        let source = match &self.disk {
            Disk::File(wal) => Source::File(wal.snapshots()),
            Disk::Memory(disk) => Source::Memory(Arc::clone(disk)),
            Disk::None => return,
        };
        let from = self.id;
        let peers = Arc::clone(&self.peers);
        let control_loop = self.api.replica().control_loop.clone();
        self.requests.spawn(async move {
            let state = spawn_blocking(move || source.read(mark.index))
                .await
                .ok()
                .flatten();
            let sent = if let Some(state) = state {
                peers
                    .send_snapshot(
                        to,
                        SentSnapshot {
                            from,
                            message,
                            mark,
                            state,
                        },
                    )
                    .await
            } else {
                control_loop
                    .send(Input::SnapshotUnreadable(mark.index))
                    .await;
                false
            };
            control_loop.send(Input::SnapshotSent(to, sent)).await;
        });
    }

    /// Accepts a complete snapshot, which another thread decodes and syncs to disk.
    fn receive(&self, snapshot: SentSnapshot, reply: oneshot::Sender<()>) {
        let SentSnapshot {
            from,
            message,
            mark,
            state,
        } = snapshot;
        let target = match &self.disk {
            Disk::File(wal) => Source::File(wal.snapshots()),
            Disk::Memory(disk) => Source::Memory(Arc::clone(disk)),
            Disk::None => return,
        };
        let options = self.store.clone();
        let control_loop = self.api.replica().control_loop.clone();
        self.requests.spawn(async move {
            let read = spawn_blocking(move || {
                // Decode first, so that a corrupt snapshot is never stored.
                let store = Store::restore(options, &state).map_err(std::io::Error::other)?;
                target.write(mark.index, state)?;
                Ok::<_, std::io::Error>(Box::new(store))
            });
            match read.await {
                Ok(Ok(store)) => {
                    if control_loop
                        .send(Input::SnapshotReceived {
                            from,
                            message,
                            store,
                        })
                        .await
                    {
                        let _ = reply.send(());
                    }
                }
                Ok(Err(error)) => tracing::error!(%error, "cannot store another member's snapshot"),
                Err(error) => tracing::error!(%error, "cannot decode another member's snapshot"),
            }
        });
    }
}

/// Where snapshots are stored.
enum Source {
    Memory(Arc<MemoryDisk>),
    File(coracle_disk::Snapshots),
}

impl Source {
    fn read(&self, index: u64) -> Option<Bytes> {
        match self {
            Self::Memory(disk) => disk.snapshot(index),
            Self::File(snapshots) => snapshots.read(index).unwrap_or_else(|error| {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::error!(%error, cause, "a snapshot is unreadable, so the member saves a new one; check the disk (dmesg)");
                None
            }),
        }
    }

    fn write(&self, index: u64, state: Bytes) -> std::io::Result<()> {
        match self {
            Self::Memory(disk) => {
                disk.save(index, state);
                Ok(())
            }
            Self::File(snapshots) => snapshots.write(index, &state),
        }
    }
}

enum Next {
    Message(Box<Message>),
    Timer,
    Stop,
}
