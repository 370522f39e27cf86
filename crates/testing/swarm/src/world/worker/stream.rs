//! The stream of objects from a full member to a worker: the member's task, and the worker's
//! handling of each batch.

use std::time::Duration;

use coracle_api::Revision;
use coracle_base::Instant;
use coracle_engine::NodeSetInput;
use coracle_engine::worker::{self, CONFIRM_EVERY, Feed, Item, Links, Position};
use coracle_store::View;

use super::{SAVE_EVERY, WorkerRun};
use crate::disk::Latency;
use crate::invariants::worker_access;
use crate::world::World;
use crate::world::node::Host;
use crate::world::task::Process;
use crate::{Class, Mutation};

/// The minimum and maximum pause between two batches. It exceeds the network latency, so batches
/// arrive in order.
const BATCH_PAUSE: Latency = Latency {
    min: Duration::from_millis(5),
    max: Duration::from_millis(300),
};

/// The worker's end of a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    number: u64,
    pub(super) sender: Process,
    /// When the stream was opened, or delivered its last batch.
    pub(super) last_contact: Instant,
    pub(super) has_delivered: bool,
}

/// The member's end of a stream.
#[derive(Debug)]
struct Sender {
    number: u64,
    process: Process,
    worker: WorkerRun,
    feed: Feed,
    /// When the stream must pass the read barrier again.
    confirm_at: Instant,
    /// The revision of the last batch.
    sent: Revision,
}

// The member's side.
impl World {
    /// Sends the next batch if one is due, and otherwise sleeps.
    fn continue_stream(&mut self, mut sender: Sender) {
        if !self.is_open(&sender.worker, sender.number) {
            return;
        }
        if self.now.mono >= sender.confirm_at {
            return self.catch_up(sender.process, |world, passed| {
                if passed.is_err() {
                    return world.close_stream(sender);
                }
                sender.confirm_at = world.now.mono + CONFIRM_EVERY;
                world.send_batch(sender);
            });
        }
        if self.served_view(sender.process).revision() == sender.sent {
            self.pause_stream(sender);
        } else {
            self.send_batch(sender);
        }
    }

    fn pause_stream(&mut self, sender: Sender) {
        let due = self.now.mono + BATCH_PAUSE.sample(&mut self.machines.rng);
        self.sleep_until(sender.process, due, "feeds a worker", |world| {
            world.continue_stream(sender);
        });
    }

    fn send_batch(&mut self, mut sender: Sender) {
        let member = sender.process.member;
        let view = self.served_view(sender.process);
        let id = self.worker(&sender.worker.node).id;
        if worker::record_of(&view, id).is_none() {
            return self.close_stream(sender);
        }
        // A stream cannot skip a batch, so a partition breaks it. The worker notices the silence.
        if !self.has_path(&sender.worker.node, member) {
            return;
        }
        let mut items = sender.feed.poll(&self.options, &view);
        items.extend(self.leak_secrets(&view));
        let plane = self.members[member].plane().expect("the sender runs");
        items.push(Item::End(Position {
            revision: view.revision(),
            leader: plane.leader(),
            voters: plane.membership().voters.clone(),
            ..Position::default()
        }));
        sender.sent = view.revision();
        let number = sender.number;
        let delay = self.travel_of_worker();
        let run = sender.worker.clone();
        self.on_worker(run, delay, "receives a batch", move |world, run| {
            if world.is_open(&run, number) {
                world.receive_batch(&run, items, &view);
            }
        });
        self.pause_stream(sender);
    }

    fn close_stream(&mut self, sender: Sender) {
        if !self.has_path(&sender.worker.node, sender.process.member) {
            return;
        }
        let number = sender.number;
        let delay = self.travel_of_worker();
        self.on_worker(
            sender.worker,
            delay,
            "loses its stream",
            move |world, run| {
                if world.is_open(&run, number) {
                    world.end_stream(&run);
                }
            },
        );
    }

    /// The view of a member that has passed the read barrier since its start.
    pub(super) fn served_view(&self, process: Process) -> View {
        let view = self.members[process.member].serving_view();
        view.expect("the member has caught up").clone()
    }
}

// The worker's side.
impl World {
    pub(super) fn open_stream(&mut self, run: &WorkerRun, member: Process) {
        let now = self.now.mono;
        let process = self.running(run);
        let number = process.take_number();
        process.stream = Some(Stream {
            number,
            sender: member,
            last_contact: now,
            has_delivered: false,
        });
        let sender = Sender {
            number,
            process: member,
            worker: run.clone(),
            feed: Feed::new(run.node.clone(), Vec::new()),
            confirm_at: now,
            sent: Revision(0),
        };
        let delay = self.travel_of_worker();
        self.after(member, delay, "opens a stream to a worker", |world| {
            world.continue_stream(sender);
        });
    }

    fn is_open(&mut self, run: &WorkerRun, number: u64) -> bool {
        let stream = self.process_of(run).and_then(|process| process.stream);
        stream.is_some_and(|stream| stream.number == number)
    }

    pub(super) fn end_stream(&mut self, run: &WorkerRun) {
        let now = self.now.mono;
        let process = self.running(run);
        process.stream = None;
        process.mirror.stream_ended(now);
        process.note_quorum_loss(now);
    }

    /// Applies a batch that the sender has selected from `source`.
    fn receive_batch(&mut self, run: &WorkerRun, items: Vec<Item>, source: &View) {
        let now = self.now;
        let process = self.running(run);
        let before = process.mirror.view().revision();
        let batch = items
            .into_iter()
            .find_map(|item| process.mirror.receive(now, item))
            .expect("the last item ends the batch");
        let view = process.mirror.view();
        let stream = process.stream.as_mut().expect("the stream is open");
        stream.last_contact = now.mono;
        stream.has_delivered = true;
        let sender = stream.sender;
        process.reached = batch.position.revision;
        process.quorum_loss = None;
        let has_changed = view.revision() != before;
        if has_changed {
            process.save_at.get_or_insert(now.mono + SAVE_EVERY);
        }
        if batch.changes_members {
            process.peer_table.follow_mirror(&view);
            let list = process.peer_table.records().cloned().collect();
            self.worker(&run.node).disk.list = list;
        }
        self.confirm_majority(run);

        let member = self.members[sender.member].id;
        let followed = self.running(run).followed.replace(member);
        if followed.is_some_and(|followed| followed != member) {
            self.totals.add(Class::WorkerFailovers, 1);
        }
        let incarnation = self.incarnation_of(member);
        let connected = self.connected_incarnations(run);
        let side = &mut self.worker(&run.node).side;
        let is_new_incarnation = side.incarnation() != incarnation;
        side.received(now.mono, incarnation, &connected);
        self.totals
            .add(Class::FollowedRecoveries, u64::from(is_new_incarnation));
        if let Err(broken) = worker_access::check_objects(&run.node, &view, source) {
            panic!("{broken}");
        }

        let host = Host::Node(run.node.clone());
        if followed.is_none() {
            self.step_set(&host, NodeSetInput::List(run.node.as_str().into(), view));
        } else if has_changed {
            self.step_set(&host, NodeSetInput::View { view, leads: false });
        }
        self.advance_calls(run);
    }

    fn confirm_majority(&mut self, run: &WorkerRun) {
        let forgets = self.has_mutation(Mutation::WorkerForgetsRecovery);
        let process = self.running(run);
        let links = Links {
            peer_table: &process.peer_table,
            connected: &process.connected,
        };
        let recovered = process.mirror.confirm_majority(links);
        if !recovered.is_empty() && !forgets {
            let upstreams = process.mirror.upstreams().clone();
            self.worker(&run.node).disk.upstreams = upstreams;
        }
    }
}
