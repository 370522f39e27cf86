//! A node: it follows its view of the placement, and does the IO of its copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_base::{Instant, Now, Timestamp};
use coracle_raft::{PersistId, WalBatch};
use coracle_volume::Operation;
use coracle_volume::copy::{Input, Message, Output, Task, VolumeCopy};
use coracle_volume::placement::{Duty, Identity, Placement, Report, StoreId};

use super::client::Client;
use super::{Checked, Event, NODES, NodeEvent, Phase, World, node_named};
use crate::volume::disk::Disk;
use crate::volume::{Mutation, Violation};

/// More ticks than this at one instant mean that a copy would keep a real CPU busy.
const TICKS_AT_ONCE_MAX: u32 = 100;

#[derive(Debug, Default)]
pub(super) struct Node {
    pub(super) disks: BTreeMap<Identity, Disk>,
    pub(super) backups: BTreeMap<Identity, Disk>,
    pub(super) running: Option<Running>,
    /// The position of the node's view in the sequence of placements.
    pub(super) view: usize,
    /// The earliest view that a restart can bring back. Old files under an equally old view look
    /// right to their node.
    pub(super) view_min: usize,
    pub(super) report: Option<Report>,
    /// How far the node's clock has jumped ahead.
    pub(super) skew: Duration,
    pub(super) down_until: Instant,
    pub(super) paused_until: Instant,
    /// Until then, the node neither sees new placements nor publishes reports.
    pub(super) stale_until: Instant,
    /// Until then, blocks or the log cannot be written.
    pub(super) blocks_full_until: Instant,
    pub(super) log_full_until: Instant,
    /// Until then, writes to the log neither finish nor fail.
    pub(super) log_hangs_until: Instant,
    /// Whether a sync has timed out in the current step.
    pub(super) has_timed_out: bool,
    /// The changes of the last session here that were not acknowledged.
    pub(super) unacknowledged: Vec<Operation>,
}

#[derive(Debug)]
pub(super) struct Running {
    pub(super) number: u64,
    pub(super) identity: Identity,
    pub(super) copy: VolumeCopy,
    pub(super) client: Client,
    pub(super) unreachable: BTreeSet<usize>,
    batches: VecDeque<(PersistId, WalBatch)>,
    tasks: VecDeque<Task>,
    /// The earliest wakeup event that is scheduled.
    wakeup: Option<Instant>,
    ticked_at: Instant,
    ticks: u32,
}

impl Running {
    pub(super) fn is_writing_to_disk(&self) -> bool {
        !self.batches.is_empty() || !self.tasks.is_empty()
    }
}

impl World {
    pub(super) fn is_down(&self, node: usize) -> bool {
        self.now < self.nodes[node].down_until || !self.control.is_member(node)
    }

    pub(super) fn is_paused(&self, node: usize) -> bool {
        self.now < self.nodes[node].paused_until
    }

    pub(super) fn is_awake(&self, node: usize) -> bool {
        !self.is_down(node) && !self.is_paused(node)
    }

    pub(super) fn clock(&self, node: usize) -> Now {
        let mono = self.now + self.nodes[node].skew;
        let wall = Timestamp::from_nanos(mono.as_nanos() as i64);
        Now { mono, wall }
    }

    /// The placement that a node's copy is given.
    pub(super) fn view(&self, node: usize) -> Placement {
        let mut placement = self.control.placements[self.nodes[node].view].clone();
        if self.plan.mutation == Some(Mutation::NoFencing)
            && let Some(running) = &self.nodes[node].running
            && running.client.has_mounted()
        {
            placement.writer = Some(running.identity.copy);
        }
        placement
    }

    pub(super) fn follow_placement(&mut self, node: usize) -> Checked {
        let latest = self.control.placements.len() - 1;
        let seen = self.nodes[node].view;
        let is_connected = self.nodes[node].stale_until <= self.now;
        if is_connected && seen < latest && !self.one_in(3) {
            self.nodes[node].view += 1 + self.rng.below((latest - seen) as u64) as usize;
        }
        let placement = self.view(node);
        let stores: Vec<Identity> = self.nodes[node].disks.keys().copied().collect();
        let duty = placement.duty(NODES[node], &stores);
        let running = self.nodes[node].running.as_ref();
        if running.is_some_and(|running| duty != Duty::Run(running.identity)) {
            self.kill(node);
        }
        let state = &mut self.nodes[node];
        state
            .disks
            .retain(|files, _| !placement.is_obsolete(*files));
        match duty {
            Duty::Nothing => state.report = None,
            Duty::Create(copy) => {
                let store = StoreId(self.rng.next_u64());
                state
                    .disks
                    .insert(Identity { copy, store }, Disk::default());
            }
            Duty::Report(identity, copy) => state.report = Some(Report::new(identity, copy)),
            Duty::Run(identity) if state.running.is_none() => {
                self.start(node, identity, placement)?;
            }
            Duty::Run(_) if state.view != seen => self.step(node, Input::Placement(placement))?,
            Duty::Run(_) => {}
        }
        if is_connected {
            self.control.publish(node, self.nodes[node].report.as_ref());
        }
        Ok(())
    }

    fn start(&mut self, node: usize, identity: Identity, placement: Placement) -> Checked {
        let saved = self.nodes[node].disks[&identity].saved();
        let now = self.clock(node);
        let rng = self.rng.fork();
        let copy = VolumeCopy::new(now, identity, placement, saved, self.plan.limits, rng);
        let number = self.number();
        self.nodes[node].running = Some(Running {
            number,
            identity,
            copy: copy.map_err(Violation::Start)?,
            client: Client::default(),
            unreachable: BTreeSet::new(),
            batches: VecDeque::new(),
            tasks: VecDeque::new(),
            wakeup: None,
            ticked_at: self.now,
            ticks: 0,
        });
        self.schedule(Duration::ZERO, Event::Node(node, NodeEvent::Client(number)));
        self.step(node, Input::Tick)
    }

    /// Ends a copy's process in the middle of its writes. Any prefix of them has reached the disk.
    pub(super) fn kill(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let Some(mut running) = state.running.take() else {
            return;
        };
        let disk = state.disks.entry(running.identity).or_default();
        let written = self.rng.below(running.batches.len() as u64 + 1) as usize;
        for (_, batch) in running.batches.drain(..written) {
            disk.log.write(batch);
        }
        if let Some(task) = running.tasks.pop_front() {
            disk.writes_left = Some(self.rng.below(6));
            task.run(disk);
            self.archive.extend(disk.written.drain(..));
        }
    }

    pub(super) fn handle(&mut self, node: usize, event: NodeEvent) -> Checked {
        let Some(running) = &mut self.nodes[node].running else {
            return Ok(());
        };
        let current = running.number;
        match event {
            NodeEvent::Message { from, bytes } => {
                let message = Message::decode(&bytes.into()).expect("a message can be decoded");
                let sender = NODES[from].to_owned();
                self.step(
                    node,
                    Input::Message {
                        node: sender,
                        message,
                    },
                )
            }
            NodeEvent::Wakeup(run) if run == current => self.wake(node),
            NodeEvent::Persist(run) if run == current => self.write_log(node),
            NodeEvent::Task(run) if run == current => self.run_task(node),
            NodeEvent::Client(run) if run == current => self.run_client(node),
            _ => Ok(()),
        }
    }

    pub(super) fn running(&mut self, node: usize) -> &mut Running {
        self.nodes[node].running.as_mut().expect("the copy runs")
    }

    fn wake(&mut self, node: usize) -> Checked {
        let now = self.now;
        let clock = self.clock(node).mono;
        let running = self.running(node);
        if running.wakeup.take_if(|wakeup| *wakeup <= now).is_none() {
            return Ok(());
        }
        if running.copy.next_wakeup().is_none_or(|due| clock < due) {
            self.set_timer(node);
            return Ok(());
        }
        running.ticks = if running.ticked_at == now {
            running.ticks + 1
        } else {
            0
        };
        running.ticked_at = now;
        if running.ticks > TICKS_AT_ONCE_MAX {
            return Err(Violation::Spinning);
        }
        self.step(node, Input::Tick)
    }

    pub(super) fn set_timer(&mut self, node: usize) {
        let clock = self.clock(node).mono;
        if let Some(running) = &mut self.nodes[node].running
            && let Some(due) = running.copy.next_wakeup()
        {
            let delay = due.saturating_since(clock);
            if running
                .wakeup
                .is_none_or(|wakeup| self.now + delay < wakeup)
            {
                running.wakeup = Some(self.now + delay);
                let event = NodeEvent::Wakeup(running.number);
                self.schedule(delay, Event::Node(node, event));
            }
        }
    }

    fn after_disk(&mut self, node: usize, event: fn(u64) -> NodeEvent) {
        let is_slow = self.phase == Phase::Faults && self.one_in(100);
        let delay = self.millis(if is_slow { 2000 } else { self.plan.disk_millis });
        let event = event(self.running(node).number);
        self.schedule(delay, Event::Node(node, event));
    }

    fn write_log(&mut self, node: usize) -> Checked {
        let state = &mut self.nodes[node];
        let running = state.running.as_mut().expect("the copy runs");
        let is_full = self.now < state.log_full_until;
        if is_full || self.now < state.log_hangs_until {
            let event = Event::Node(node, NodeEvent::Persist(running.number));
            self.schedule(Duration::from_millis(500), event);
            if is_full {
                self.step(node, Input::DiskFull)?;
            }
            return Ok(());
        }
        let disk = state.disks.entry(running.identity).or_default();
        // The last batch may have arrived after the sync began.
        let count = running.batches.len() - self.rng.below(2) as usize;
        let mut last = PersistId::default();
        for (id, batch) in running.batches.drain(..count.max(1)) {
            if batch.restart {
                self.totals.count("installed snapshots");
            }
            disk.log.write(batch);
            last = id;
        }
        if !running.batches.is_empty() {
            self.after_disk(node, NodeEvent::Persist);
        }
        if self.plan.mutation == Some(Mutation::AckBeforeMajority) {
            self.acknowledge_early(node)?;
        }
        self.step(node, Input::Persisted(last))
    }

    fn run_task(&mut self, node: usize) -> Checked {
        let state = &mut self.nodes[node];
        let running = state.running.as_mut().expect("the copy runs");
        let task = running.tasks.pop_front().expect("a task is queued");
        let disk = state.disks.entry(running.identity).or_default();
        disk.writes_left = (self.now < state.blocks_full_until).then(|| self.rng.below(3));
        let outcome = task.run(disk);
        self.archive.extend(disk.written.drain(..));
        if !running.tasks.is_empty() {
            self.after_disk(node, NodeEvent::Task);
        }
        self.step(node, Input::Finished(outcome))
    }

    pub(super) fn step(&mut self, node: usize, input: Input) -> Checked {
        let now = self.clock(node);
        let Some(running) = &mut self.nodes[node].running else {
            return Ok(());
        };
        let mut must_restart = false;
        for output in running.copy.step(now, input) {
            let running = self.running(node);
            match output {
                Output::Persist(id, batch) => {
                    running.batches.push_back((id, batch));
                    if running.batches.len() == 1 {
                        self.after_disk(node, NodeEvent::Persist);
                    }
                }
                Output::Task(task) => {
                    running.tasks.push_back(task);
                    if running.tasks.len() == 1 {
                        self.after_disk(node, NodeEvent::Task);
                    }
                }
                Output::Send { node: to, message } => self.send(node, node_named(&to), &message),
                Output::Report(report) => {
                    let Report { state, roster, .. } = &report;
                    self.note(format!(
                        "{} is {state:?} in {:?}",
                        NODES[node], roster.voters
                    ));
                    self.nodes[node].report = Some(report);
                }
                Output::Mounted(wait, result) => self.mounted(node, wait, result.ok())?,
                Output::Pinned(wait, result) => self.pinned(node, wait, result.ok())?,
                Output::Done(wait, result) => self.done(node, wait, result)?,
                Output::Fenced(_) => self.fenced(node),
                Output::Restart => must_restart = true,
                Output::Lost => {
                    let identity = running.identity;
                    if !self.control.destroyed.contains(&identity) {
                        return Err(Violation::GaveUp);
                    }
                    self.totals.count("copies that gave up");
                }
                Output::Halted(error) => return Err(Violation::Halted(error)),
            }
        }
        let state = &mut self.nodes[node];
        if std::mem::take(&mut state.has_timed_out) {
            self.totals.count("outages");
            if !state.report.as_ref().is_some_and(|report| report.blocked) {
                return Err(Violation::SilentOutage);
            }
        }
        if must_restart {
            self.kill(node);
        }
        self.set_timer(node);
        Ok(())
    }
}
