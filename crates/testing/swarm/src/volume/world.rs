//! The simulated cluster, and the course of a run: faults, healing, and rest.

mod backups;
mod client;
mod control;
mod driver;
mod faults;
mod network;
mod rest;
mod scarcity;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{Instant, Rng};
use coracle_volume::Block;
use coracle_volume::copy::Limits;

use self::control::Control;
use self::driver::Node;
use self::faults::Fault;
use self::network::Network;
use crate::volume::history::{History, Violation};
use crate::volume::{Mutation, Packet, Totals};

const NODES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// How often the controller runs, and the nodes look at the placement and at their links.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the volume may take to come to rest after the last fault, besides the time that slow
/// links need for their backlog.
const HEALING_TIME_MAX: Duration = Duration::from_mins(3);

type Checked = Result<(), Violation>;

#[derive(Debug)]
enum Event {
    Poll,
    Fault,
    Packet(Packet),
    /// Something happens on a node, unless it is paused.
    Node(usize, NodeEvent),
}

/// The numbers name one run of a copy, so that a restart cancels its events.
#[derive(Debug)]
enum NodeEvent {
    Wakeup(u64),
    Persist(u64),
    Task(u64),
    Client(u64),
    Message { from: usize, bytes: Vec<u8> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Faults,
    /// The faults are over, and the volume must become writable.
    Healing,
    /// The pods have stopped writing.
    Resting,
}

/// What differs between seeds, so that some runs concentrate on a few kinds of fault.
#[derive(Debug)]
struct Plan {
    faults: Vec<Fault>,
    faults_end: Instant,
    limits: Limits,
    files: u64,
    /// The longest write to a disk, and the longest pause of a pod, in milliseconds.
    disk_millis: u64,
    client_millis: u64,
    is_database: bool,
    /// Whether the copies compete with others for memory, and learn that a disk is nearly full.
    is_scarce: bool,
    mutation: Option<Mutation>,
}

#[derive(Debug)]
pub(crate) struct World {
    plan: Plan,
    rng: Rng,
    now: Instant,
    phase: Phase,
    events: BTreeMap<(Instant, u64), Event>,
    last_number: u64,
    nodes: Vec<Node>,
    network: Network,
    control: Control,
    history: History,
    /// Every block that any copy has written, for reading a tree whatever the state of its disk.
    archive: BTreeMap<Block, Bytes>,
    totals: Totals,
    trace: Vec<String>,
}

impl World {
    pub(crate) fn new(seed: u64, mutation: Option<Mutation>) -> Self {
        let mut rng = Rng::seeded(seed);
        let mut choose = |values: &[u64]| values[rng.below(values.len() as u64) as usize];
        let is_scarce = matches!(seed % 10, 1 | 2 | 6 | 8);
        let limits = Limits {
            batch_bytes: choose(&[300, 1000]) as usize,
            pending_bytes: choose(&[2000, 8000]) as usize,
            checkpoint_bytes: choose(&[1500, 5000, 30_000]) as usize,
            reclaim_bytes: if is_scarce { 1 } else { u64::MAX },
            tail_entries: choose(&[0, 4, 30]),
            chunk_bytes: choose(&[200, 5000]) as usize,
            heartbeat: Duration::from_millis(200),
            blocking_time: Duration::from_secs(12),
            idle_time: Duration::from_secs(choose(&[1, 4])),
            scrub_interval: Duration::from_secs(10),
        };
        let members = choose(&[1, 2, 3, 3, 3, 4, 5]) as usize;
        let plan = Plan {
            faults_end: Instant::ZERO + Duration::from_secs(choose(&[20, 35, 50])),
            limits,
            files: choose(&[3, 8, 40]),
            disk_millis: choose(&[2, 20, 150]),
            client_millis: choose(&[150, 500]),
            is_database: choose(&[0, 0, 1]) == 1,
            is_scarce,
            faults: Fault::draw_kinds(&mut rng),
            mutation,
        };
        let mut world = Self {
            trace: vec![format!("{members} members, {plan:?}")],
            plan,
            rng,
            now: Instant::ZERO,
            phase: Phase::Faults,
            events: BTreeMap::new(),
            last_number: 0,
            nodes: NODES.iter().map(|_| Node::default()).collect(),
            network: Network::default(),
            control: Control::new(members),
            history: History::default(),
            archive: BTreeMap::new(),
            totals: Totals::default(),
        };
        world.choose_links(seed);
        world
    }

    pub(crate) fn run(&mut self) -> Result<Totals, Violation> {
        self.schedule(Duration::ZERO, Event::Poll);
        self.schedule(Duration::ZERO, Event::Fault);
        loop {
            let ((time, _), event) = self.events.pop_first().expect("polls never end");
            self.now = time;
            match event {
                Event::Poll => {
                    self.poll()?;
                    match self.unrest() {
                        None => return Ok(self.totals.clone()),
                        Some(reason) if self.now > self.healing_deadline() => {
                            return Err(Violation::NotHealed(reason));
                        }
                        Some(_) => self.schedule(POLL_INTERVAL, Event::Poll),
                    }
                }
                Event::Packet(packet) => self.packet_arrived(packet),
                Event::Fault => self.next_fault()?,
                Event::Node(node, event) if self.is_paused(node) => {
                    let rest = self.nodes[node].paused_until.saturating_since(self.now);
                    self.schedule(rest, Event::Node(node, event));
                }
                Event::Node(node, event) => self.handle(node, event)?,
            }
        }
    }

    fn healing_deadline(&self) -> Instant {
        self.plan.faults_end + HEALING_TIME_MAX + self.network.backlog.link_time
    }

    fn poll(&mut self) -> Checked {
        self.reconcile();
        for node in 0..NODES.len() {
            if self.is_awake(node) {
                self.follow_placement(node)?;
                self.watch_links(node)?;
                self.vary_allowance(node)?;
                self.check_leadership(node)?;
                self.check_copy(node)?;
            }
        }
        Ok(())
    }

    pub(crate) fn into_trace(mut self) -> Vec<String> {
        for (name, node) in NODES.iter().zip(&self.nodes) {
            let progress = node.running.as_ref().map(|running| running.copy.progress());
            self.trace
                .push(format!("{name}: {progress:?} {:?}", node.report));
        }
        self.trace
    }

    fn schedule(&mut self, delay: Duration, event: Event) {
        let number = self.number();
        self.events.insert((self.now + delay, number), event);
    }

    /// A number that is unique within the run.
    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// A time from 1 to `max` milliseconds.
    fn millis(&mut self, max: u64) -> Duration {
        Duration::from_millis(1 + self.rng.below(max))
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.rng.below(count) == 0
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> Option<T> {
        let index = self.rng.below(values.len().max(1) as u64);
        values.get(index as usize).cloned()
    }

    fn note(&mut self, text: String) {
        let time = self.now.saturating_since(Instant::ZERO);
        self.trace.push(format!("{time:.3?} {text}"));
    }
}

fn node_named(name: &str) -> usize {
    let position = NODES.iter().position(|node| *node == name);
    position.expect("the placement names only known nodes")
}
