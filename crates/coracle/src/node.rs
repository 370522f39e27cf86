//! The nodes of this process: one loop drives every agent, each with a runtime of its own.
//!
//! Agents decide; this loop only carries their outputs to runtimes, the API server and the brain, and brings answers back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use coracle_api::events::EventRecorder;
use coracle_api::resources::{NODES, PODS};
use coracle_api::settings::{ClusterSettings, SETTINGS};
use coracle_api::{Fields, Object, ObjectKey, Quantity, Request, Response, Revision, Uid, WatchEvent};
use coracle_base::{DelayQueue, Instant, Rng};
use coracle_engine::NodeFeed;
use coracle_node::fake::Script;
use coracle_node::{Capacity, Checkpoint, Input, NodeAgent, NodeConfig, Output, RequestId};
use coracle_runtime::{Runtime, RuntimeEvent};
use coracle_store::View;
use tokio::sync::mpsc;

use crate::process::Process;
use crate::settings;
use crate::usage::{self, Book};

mod checkpoint;
mod events;
mod fake;
#[cfg(feature = "docker")]
mod guests;
mod host;
#[cfg(feature = "docker")]
mod runtimes;

pub(crate) use checkpoint::Keeper;
use events::{EventBudget, EventWriter};
use fake::FakeNode;
#[cfg(feature = "wasm")]
pub(crate) use host::Host;
#[cfg(feature = "docker")]
pub(crate) use runtimes::{Known, Part, Runtimes};

/// The capacity of a fake node whose Node states none.
pub(crate) const FAKE_CAPACITY: Capacity = Capacity { cpu_millis: 32_000, memory: 256 << 30, pods: 110 };
/// The disk that it has for pods, in bytes: a terabyte, as many charts ask for some.
const FAKE_STORAGE: (&str, u64) = ("ephemeral-storage", 1 << 40);

/// The most inputs that agents get between two checks of their timers.
const TURNS_MAX: usize = 64;
/// The most rounds of immediate answers from a fake runtime before its agent gets its tick.
const ANSWERS_MAX: usize = 16;
/// While this many requests and starts are under way, new fake nodes and their new pods wait. A starting pod holds many times the
/// memory of an idle one, and a full queue of the brain would lose heartbeats.
const UNDER_WAY_MAX: usize = 256;

/// Gives other parts of the process each node's runtime, by the node's name.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    runtimes: RwLock<BTreeMap<String, Arc<dyn Runtime>>>,
    routes: RwLock<BTreeMap<std::net::IpAddr, (String, Uid)>>,
    /// The resource usage of the nodes.
    pub(crate) usage: Book,
}

impl Nodes {
    /// The runtime of a node of this process.
    pub(crate) fn runtime(&self, node: &str) -> Option<Arc<dyn Runtime>> {
        self.runtimes.read().expect("nothing panics while it holds the lock").get(node).cloned()
    }

    /// The node and pod that have an address.
    pub(crate) fn pod_at(&self, address: std::net::IpAddr) -> Option<(String, Uid)> {
        self.routes.read().expect("nothing panics while it holds the lock").get(&address).cloned()
    }

    /// The address of a pod of this process, from before its containers start.
    pub(crate) fn address_of(&self, pod: &Uid) -> Option<std::net::IpAddr> {
        let routes = self.routes.read().expect("nothing panics while it holds the lock");
        routes.iter().find(|(_, (_, owner))| owner == pod).map(|(address, _)| *address)
    }

    /// Removes a node and its routes.
    fn forget(&self, node: &str, addresses: &BTreeSet<IpAddr>) {
        self.runtimes.write().expect("nothing panics while it holds the lock").remove(node);
        self.usage.forget(node);
        let mut routes = self.routes.write().expect("nothing panics while it holds the lock");
        for address in addresses {
            if routes.get(address).is_some_and(|(owner, _)| owner == node) {
                routes.remove(address);
            }
        }
    }

    fn add(&self, node: &str, runtime: Arc<dyn Runtime>) {
        self.runtimes.write().expect("nothing panics while it holds the lock").insert(node.to_owned(), runtime);
    }

    fn route(&self, node: &str, address: std::net::IpAddr, pod: Option<Uid>) {
        let mut routes = self.routes.write().expect("nothing panics while it holds the lock");
        match pod {
            Some(pod) => routes.insert(address, (node.to_owned(), pod)),
            None => routes.remove(&address),
        };
    }
}

/// How many events of runtimes are kept for nodes that have not joined yet.
const EARLY_MAX: usize = 64;

/// A message to the loop. The agents' requests bound the queue: every command has one answer, and a container ends once.
#[derive(Debug)]
pub(crate) enum News {
    /// A node joins the loop.
    Join(Box<Joining>),
    /// An event of a node's runtime.
    Runtime(String, RuntimeEvent),
    /// A measurement of a node's machine. At most twenty come a second.
    #[cfg(feature = "wasm")]
    Measured(String, coracle_node::Supplies),
    /// A request of a node was answered.
    Answer(String, RequestId, Response),
    /// A node's checkpoint is durable, or could not be written.
    CheckpointSaved(String, Result<(), String>),
    /// A node's Event was to be counted up and is not there any more.
    EventGone(String),
}

/// A node that joins.
#[derive(Debug)]
pub(crate) struct Joining {
    pub(crate) name: String,
    pub(crate) agent: NodeAgent,
    pub(crate) runtime: Carrier,
    pub(crate) keeper: Option<Keeper>,
}

/// The executor of a node's commands.
#[derive(Debug)]
pub(crate) enum Carrier {
    /// A runtime, which answers through its [`Host`].
    Real(Arc<dyn Runtime>),
    /// A fake runtime: every pod runs at once.
    Fake(FakeNode),
}

#[derive(Debug)]
struct Seat {
    /// A user created the Node. Deleting it removes the agent.
    adopted: bool,
    agent: NodeAgent,
    carrier: Carrier,
    keeper: Option<Keeper>,
    /// The addresses of its pods.
    addresses: BTreeSet<IpAddr>,
    events: EventWriter,
    /// Its entry in the timers.
    due: Option<Instant>,
}

/// The loop.
#[derive(Debug)]
pub(crate) struct NodeLoop {
    process: Arc<Process>,
    news: mpsc::UnboundedReceiver<News>,
    sender: mpsc::UnboundedSender<News>,
    feed: NodeFeed,
    seats: BTreeMap<String, Box<Seat>>,
    /// Changed Nodes without an agent, which may be fake ones.
    unseated: BTreeSet<String>,
    /// When the fake ones among them get their next heartbeat.
    next_beat: Instant,
    /// New pods of fake nodes that wait for [`UNDER_WAY_MAX`], and their order.
    held: BTreeSet<ObjectKey>,
    held_order: VecDeque<ObjectKey>,
    /// The requests without an answer.
    requests: usize,
    /// The fake pods that began since the last tick, which sends their requests.
    starts: usize,
    /// One recorder serves all nodes, so that its bound holds for the process.
    recorder: EventRecorder,
    event_budget: EventBudget,
    /// Events that runtimes sent before their nodes joined. A runtime starts first, and reports a missing Engine only once.
    early: Vec<(String, RuntimeEvent)>,
    timers: DelayQueue<String>,
    rng: Rng,
    /// How containers behave on fake nodes, by image.
    scripts: BTreeMap<String, Script>,
    /// The revisions of the last scans of the Nodes and of the cluster's settings.
    nodes_seen: Revision,
    settings_seen: Option<Revision>,
    heartbeat_interval: Duration,
}

impl NodeLoop {
    /// A loop without nodes: they come by [`News::Join`].
    pub(crate) fn new(
        process: Arc<Process>,
        sender: mpsc::UnboundedSender<News>,
        news: mpsc::UnboundedReceiver<News>,
        scripts: BTreeMap<String, Script>,
    ) -> Self {
        let rng = process.fork_rng();
        Self {
            process,
            news,
            sender,
            feed: NodeFeed::default(),
            seats: BTreeMap::new(),
            unseated: BTreeSet::new(),
            next_beat: Instant::ZERO,
            held: BTreeSet::new(),
            held_order: VecDeque::new(),
            requests: 0,
            starts: 0,
            recorder: EventRecorder::default(),
            event_budget: EventBudget::default(),
            early: Vec::new(),
            timers: DelayQueue::default(),
            rng,
            scripts,
            nodes_seen: Revision(0),
            settings_seen: None,
            heartbeat_interval: ClusterSettings::default().heartbeat_interval(),
        }
    }

    /// Runs until the cluster stops.
    pub(crate) async fn run(mut self) {
        self.work().await;
        for seat in self.seats.values() {
            if let Carrier::Real(runtime) = &seat.carrier {
                runtime.shutdown().await;
            }
        }
        // The pods of these nodes become unreachable.
        for (name, seat) in &self.seats {
            self.process.nodes.forget(name, &seat.addresses);
            self.process.images.forget(name);
        }
    }

    async fn work(&mut self) {
        let mut views = self.process.views.clone();
        let mut leads = self.process.replica.leads.clone();
        let mut address = self.process.node_address.subscribe();
        self.look();
        let mut turns = 0;
        loop {
            if turns >= TURNS_MAX {
                // A stream of news must not hide the changes until the watch window has lost them.
                self.look();
                self.tick();
                turns = 0;
            }
            if self.has_room() && !(self.unseated.is_empty() && self.held_order.is_empty()) {
                if !self.unseated.is_empty() {
                    // A new leader seats all fake nodes, and must serve clients between them.
                    tokio::task::yield_now().await;
                }
                self.look();
            }
            turns += 1;
            let clock = self.process.clock;
            // Only a tick frees the room of starts, and their agents may be gone.
            let has_work = self.starts > 0 || (self.has_room() && !self.unseated.is_empty());
            let due = if has_work { Some(Instant::ZERO) } else { self.timers.next() };
            let timer = async {
                match due {
                    // Agents that wait for nothing else to happen: a timer of the runtime would make them wait a millisecond.
                    Some(due) if due <= clock.now().mono => tokio::task::yield_now().await,
                    Some(due) => clock.sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.process.shutdown.cancelled() => return,
                news = self.news.recv() => match news {
                    Some(news) => self.take(news),
                    None => return,
                },
                changed = leads.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.look();
                }
                changed = address.changed() => {
                    let address = *address.borrow_and_update();
                    if changed.is_err() {
                        return;
                    }
                    self.move_to(address);
                }
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.look();
                }
                () = timer => {
                    self.tick();
                    turns = 0;
                }
            }
        }
    }

    fn take(&mut self, news: News) {
        match news {
            News::Join(joining) => {
                let view = self.look();
                self.join(*joining, false, &view);
            }
            News::Runtime(node, event) if self.seats.contains_key(&node) => self.step(&node, Input::Runtime(event)),
            News::Runtime(node, event) if self.early.len() < EARLY_MAX => self.early.push((node, event)),
            News::Runtime(node, _) => tracing::debug!(node, "a runtime sent an event for an unknown node"),
            #[cfg(feature = "wasm")]
            News::Measured(node, supplies) => self.step(&node, Input::Measured(supplies)),
            News::Answer(node, id, response) => {
                self.requests = self.requests.saturating_sub(1);
                self.step(&node, Input::Answer(id, response));
            }
            News::CheckpointSaved(node, result) => self.step(&node, Input::CheckpointSaved(result)),
            News::EventGone(event) => self.recorder.forget(&event),
        }
    }

    /// Seats a node. The feed must be at `view`.
    fn join(&mut self, joining: Joining, adopted: bool, view: &View) {
        let Joining { name, agent, mut runtime, keeper } = joining;
        if let Carrier::Real(runtime) = &runtime {
            self.process.nodes.add(&name, Arc::clone(runtime));
        }
        let is_real = matches!(runtime, Carrier::Real(_));
        let listed = if is_real { self.feed.add(view, &name) } else { self.feed.add_fake(view, &name) };
        for event in listed.iter().filter(|event| pod_of(event).is_some()) {
            if let (Carrier::Fake(fake), WatchEvent::Added(pod)) = (&mut runtime, event) {
                fake.resume(pod, agent.config(), self.process.now());
            }
        }
        let events = EventWriter::start(Arc::clone(&self.process), self.sender.clone(), &name);
        let seat = Seat { adopted, agent, carrier: runtime, keeper, addresses: BTreeSet::new(), events, due: None };
        self.seats.insert(name.clone(), Box::new(seat));
        self.step(&name, Input::Tick);
        for (_, event) in self.early.extract_if(.., |(node, _)| *node == name).collect::<Vec<_>>() {
            self.step(&name, Input::Runtime(event));
        }
        self.step(&name, Input::HeartbeatEvery(self.heartbeat_interval));
        self.step(&name, Input::Listing);
        for event in listed {
            if let Some(pod) = pod_of(&event).filter(|_| adopted) {
                self.held.remove(pod);
                self.starts += 1;
            }
            self.tell(&name, event);
        }
        if is_real {
            self.process.logs.synced();
        }
        self.step(&name, Input::Synced);
        // An agent that still lacks the list of containers at its first report would call its Node not Ready.
        self.tell_due(&name);
    }

    /// Passes the latest changes to the agents, and returns their view.
    fn look(&mut self) -> View {
        let view = self.process.view();
        self.adopt(&view);
        self.read_settings(&view);
        let (news, anew) = self.feed.poll(&view);
        let relisted: Vec<String> = if anew { self.seats.keys().cloned().collect() } else { Vec::new() };
        for node in &relisted {
            self.step(node, Input::Listing);
        }
        for (node, event) in news {
            if !self.holds_back(&node, &event, anew) {
                self.tell(&node, event);
            }
        }
        for node in &relisted {
            self.step(node, Input::Synced);
        }
        self.start_waiting(&view);
        self.beat_for_unseated(&view);
        view
    }

    /// Keeps waiting fake nodes alive: a new leader may need longer than the nodes' grace to take over all their pods.
    fn beat_for_unseated(&mut self, view: &View) {
        let now = self.process.now().mono;
        if !self.unseated.is_empty() && now < self.next_beat {
            return;
        }
        self.next_beat = now + self.heartbeat_interval;
        for name in &self.unseated {
            if view.object(&ObjectKey::new(NODES, "", name)).is_some_and(|node| is_marked_fake(node)) {
                self.process.replica.brain.try_send(coracle_engine::Input::Heartbeat(name.clone()));
            }
        }
    }

    fn has_room(&self) -> bool {
        self.requests + self.starts < UNDER_WAY_MAX
    }

    fn is_fake(&self, node: &str) -> bool {
        self.seats.get(node).is_some_and(|seat| matches!(seat.carrier, Carrier::Fake(_)))
    }

    /// Whether the event is about a pod that waits for room. A listing adds none, because an agent ends the pods that it lacks.
    fn holds_back(&mut self, node: &str, event: &WatchEvent, is_listing: bool) -> bool {
        let Some(pod) = pod_of(event).filter(|_| self.is_fake(node)) else { return false };
        if matches!(event, WatchEvent::Added(_)) && !is_listing {
            if self.has_room() && self.held.is_empty() {
                self.starts += 1;
            } else if self.held.insert(pod.clone()) {
                self.held_order.push_back(pod.clone());
            }
        }
        self.held.contains(pod)
    }

    /// Starts one waiting fake node and then waiting pods, while there is room. The feed must be at `view`.
    fn start_waiting(&mut self, view: &View) {
        while self.has_room() {
            let Some(name) = self.unseated.pop_first() else { break };
            let node = view.object(&ObjectKey::new(NODES, "", &name)).filter(|_| !self.seats.contains_key(&name));
            let Some(config) = node.and_then(|node| fake_config(node)) else { continue };
            let agent = NodeAgent::new(config, None, self.rng.fork());
            let runtime = Carrier::Fake(FakeNode::scripted(&self.scripts));
            self.join(Joining { name, agent, runtime, keeper: None }, true, view);
            break;
        }
        while self.has_room() {
            let Some(key) = self.held_order.pop_front() else { break };
            let waits = self.held.remove(&key);
            let Some(pod) = view.object(&key) else { continue };
            let node = pod.attribute("spec.nodeName");
            if waits && self.is_fake(node) {
                self.starts += 1;
                self.tell(node, WatchEvent::Added(Arc::clone(pod)));
            }
        }
    }

    /// Passes a changed heartbeat interval to the agents.
    fn read_settings(&mut self, view: &View) {
        let changed = view.last_change(&SETTINGS);
        if self.settings_seen.replace(changed) == Some(changed) {
            return;
        }
        self.heartbeat_interval = settings::of(view).heartbeat_interval();
        for node in self.seats.keys().cloned().collect::<Vec<_>>() {
            self.step(&node, Input::HeartbeatEvery(self.heartbeat_interval));
        }
    }

    /// The machine has another address.
    fn move_to(&mut self, address: Option<IpAddr>) {
        let Some(address) = address else { return };
        let real = self.seats.iter().filter(|(_, seat)| matches!(seat.carrier, Carrier::Real(_)));
        for node in real.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.step(&node, Input::AddressChanged(address));
        }
    }

    /// Notes the Nodes that may need a fake agent, and removes the agents of deleted ones.
    ///
    /// Only the leader does this, so each fake node has exactly one agent.
    fn adopt(&mut self, view: &View) {
        if !*self.process.replica.leads.borrow() {
            self.nodes_seen = Revision(0);
            self.unseated.clear();
            let adopted = self.seats.iter().filter(|(_, seat)| seat.adopted).map(|(name, _)| name.clone());
            for name in adopted.collect::<Vec<_>>() {
                self.dismiss(&name);
            }
            return;
        }
        if view.last_change(&NODES) <= self.nodes_seen {
            return;
        }
        let seen = std::mem::replace(&mut self.nodes_seen, view.revision());
        let name_of = |node: &Arc<Object>| node.key().name.to_string();
        let names: BTreeSet<String> = match view.changes_after(&NODES, seen) {
            Ok(changes) if seen > Revision(0) => {
                changes.iter().filter_map(|change| change.new.as_ref().or(change.old.as_ref())).map(name_of).collect()
            }
            _ => view.list(&NODES, None).map(name_of).chain(self.seats.keys().cloned()).collect(),
        };
        for name in names {
            let there = view.object(&ObjectKey::new(NODES, "", &name)).is_some();
            match self.seats.get(&name).map(|seat| seat.adopted) {
                Some(true) if !there => self.dismiss(&name),
                None if there => _ = self.unseated.insert(name),
                _ => {}
            }
        }
    }

    fn dismiss(&mut self, name: &str) {
        let Some(seat) = self.seats.remove(name) else { return };
        self.feed.remove(name);
        self.timers.remove(&name.to_owned());
        self.process.nodes.forget(name, &seat.addresses);
    }

    fn tell(&mut self, node: &str, event: WatchEvent) {
        let (WatchEvent::Added(object) | WatchEvent::Modified(object) | WatchEvent::Deleted(object)) = &event else {
            return;
        };
        let resource = object.key().resource.clone();
        // A fake node falls silent without its annotation, so that a test can let it die.
        if resource == NODES && self.seats.get(node).is_some_and(|seat| seat.adopted) && !is_marked_fake(object) {
            let view = self.process.view();
            // The annotation may be back already.
            if view.object(object.key()).is_none_or(|latest| !is_marked_fake(latest)) {
                return self.dismiss(node);
            }
        }
        let now = self.process.now();
        match self.seats.get_mut(node).map(|seat| &mut seat.carrier).filter(|_| resource == PODS) {
            Some(Carrier::Real(_)) => {
                if let Some(uid) = &object.metadata().uid {
                    match &event {
                        WatchEvent::Deleted(_) => self.process.logs.pod_deleted(uid),
                        _ => self.process.logs.pod_exists(uid),
                    }
                }
            }
            Some(Carrier::Fake(fake)) => fake.pod_changed(object, now),
            None => {}
        }
        self.step(node, Input::Watch { resource, event });
    }

    fn tick(&mut self) {
        self.starts = 0;
        let now = self.process.now();
        // Wakes each agent once. An agent that is due again waits until other inputs have had their turn.
        let mut due = Vec::new();
        while let Some(node) = self.timers.pop(now.mono) {
            if let Some(seat) = self.seats.get_mut(&node) {
                seat.due = None;
            }
            due.push(node);
        }
        for node in due {
            for _ in 0..ANSWERS_MAX {
                if !self.tell_due(&node) {
                    break;
                }
            }
            self.step(&node, Input::Tick);
        }
    }

    /// Passes the due events of a fake runtime to its agent. Returns whether there were any.
    fn tell_due(&mut self, node: &str) -> bool {
        let now = self.process.now();
        let due = match self.seats.get_mut(node).map(|seat| &mut seat.carrier) {
            Some(Carrier::Fake(fake)) => fake.due(now),
            _ => return false,
        };
        let any = !due.is_empty();
        for event in due {
            self.step(node, Input::Runtime(event));
        }
        any
    }

    fn step(&mut self, node: &str, input: Input) {
        let Some(seat) = self.seats.get_mut(node) else { return };
        let now = self.process.now();
        for output in seat.agent.step(now, input) {
            match output {
                Output::Request(id, request) => {
                    self.requests += 1;
                    send(&self.process, &self.sender, node, id, request);
                }
                Output::Runtime(command) => match &mut seat.carrier {
                    Carrier::Real(runtime) => runtime.command(command),
                    Carrier::Fake(fake) => fake.command(&command, now),
                },
                Output::Checkpoint(checkpoint) => save(seat.keeper.clone(), &self.sender, node, checkpoint),
                Output::Event(record) => {
                    if self.event_budget.allows(record.event_type, now.mono)
                        && let Some(write) = self.recorder.record("kubelet", Some(node), &record, now, &mut self.rng)
                    {
                        self.event_budget.spend(record.event_type, now.mono);
                        seat.events.write(write);
                    }
                }
                Output::Heartbeat(heartbeat) => {
                    self.process.metrics.heartbeat(node, &heartbeat);
                    let is_real = matches!(seat.carrier, Carrier::Real(_));
                    // A fake node is measured where its pods' annotations say that they use something.
                    if is_real || !heartbeat.usage.is_empty() || self.process.nodes.usage.has(node) {
                        let machine = if is_real && !self.process.clock.is_virtual() { usage::machine() } else { None };
                        self.process.nodes.usage.record(node, now, &heartbeat, machine);
                    }
                    // A full queue loses a heartbeat, not the node: the next comes in ten seconds.
                    self.process.replica.brain.try_send(coracle_engine::Input::Heartbeat(node.to_owned()));
                }
                Output::RouteChanged { address, pod } => {
                    if pod.is_some() {
                        seat.addresses.insert(address);
                    } else {
                        seat.addresses.remove(&address);
                    }
                    self.process.nodes.route(node, address, pod);
                }
                other => tracing::error!(?other, "an output that this driver does not know"),
            }
        }
        let fake = match &seat.carrier {
            Carrier::Fake(fake) => fake.next_wakeup(),
            Carrier::Real(_) => None,
        };
        let due = [seat.agent.next_wakeup(), fake].into_iter().flatten().min();
        // A starting pod takes many steps, and each leaves its agent due at once.
        let from_now = |due: Option<Instant>| due.map(|due| due.max(now.mono));
        if from_now(due) == from_now(seat.due) {
            return;
        }
        seat.due = due;
        match due {
            Some(instant) => self.timers.set(node.to_owned(), instant.max(Instant::ZERO)),
            None => self.timers.remove(&node.to_owned()),
        }
    }
}

/// The key of the event's object, if that is a pod.
fn pod_of(event: &WatchEvent) -> Option<&ObjectKey> {
    let (WatchEvent::Added(object) | WatchEvent::Modified(object) | WatchEvent::Deleted(object)) = event else {
        return None;
    };
    let key = object.key();
    (key.resource == PODS).then_some(key)
}

fn is_marked_fake(node: &Object) -> bool {
    const ANNOTATIONS: Fields = Fields::Only(&[("metadata", Fields::Only(&[("annotations", Fields::All)]))]);
    node.fields(ANNOTATIONS)["metadata"]["annotations"][coracle_runtime::FAKE_NODE_ANNOTATION] == "fake"
}

/// The configuration of a Node that is marked as fake; `None` for any other.
fn fake_config(node: &Object) -> Option<NodeConfig> {
    if !is_marked_fake(node) {
        return None;
    }
    let value = node.value(None);
    // A fake node can claim every feature.
    let mut config = NodeConfig::new(&*node.key().name).fake();
    config.steady_containers = true;
    config.checkpoints = false;
    let amount = |name: &str| value["status"]["capacity"][name].as_str().and_then(|text| text.parse::<Quantity>().ok());
    let unsigned = |number: i64| u64::try_from(number).unwrap_or(0);
    config.capacity = Capacity {
        cpu_millis: amount("cpu").map_or(FAKE_CAPACITY.cpu_millis, |cpu| unsigned(cpu.millis())),
        memory: amount("memory").map_or(FAKE_CAPACITY.memory, |memory| unsigned(memory.units())),
        pods: amount("pods").map_or(FAKE_CAPACITY.pods, |pods| u32::try_from(pods.units()).unwrap_or(0)),
    };
    let capacity = value["status"]["capacity"].as_object().into_iter().flatten();
    let extended = capacity.filter(|(name, _)| !matches!(name.as_str(), "cpu" | "memory" | "pods"));
    config.extended = BTreeMap::from([(FAKE_STORAGE.0.to_owned(), FAKE_STORAGE.1)]);
    config.extended.extend(extended.filter_map(|(name, _)| Some((name.clone(), unsigned(amount(name)?.units())))));
    let range = value["spec"]["podCIDR"].as_str().and_then(|text| text.split_once('/'));
    if let Some((network, prefix)) = range
        && let (Ok(network), Ok(prefix)) = (network.parse(), prefix.parse())
    {
        config.pod_range = (network, prefix);
    }
    Some(config)
}

/// Writes a node's checkpoint, if the node has a disk; the answer comes back as news.
fn save(keeper: Option<Keeper>, news: &mpsc::UnboundedSender<News>, node: &str, checkpoint: Checkpoint) {
    let (news, node) = (news.clone(), node.to_owned());
    tokio::spawn(async move {
        let result = if let Some(keeper) = keeper { keeper.save(checkpoint).await } else { Ok(()) };
        let _ = news.send(News::CheckpointSaved(node, result));
    });
}

/// Takes a node's request through the API server; the answer comes back as news.
fn send(process: &Arc<Process>, news: &mpsc::UnboundedSender<News>, node: &str, id: RequestId, request: Request) {
    let (process, news, node) = (Arc::clone(process), news.clone(), node.to_owned());
    tokio::spawn(async move {
        let response = process.respond(request).await;
        let _ = news.send(News::Answer(node, id, response));
    });
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::SERVICES;

    use super::*;

    #[tokio::test]
    async fn only_a_real_node_hears_of_services() {
        let cluster = crate::Cluster::builder().nodes(0).start().await.unwrap();
        let (mut feed, view) = (NodeFeed::default(), cluster.process().view());
        let is_service = |event: &WatchEvent| matches!(event, WatchEvent::Added(new) if new.key().resource == SERVICES);
        assert!(feed.add(&view, "real").iter().any(is_service));
        assert!(!feed.add_fake(&view, "fake").iter().any(is_service));
        let service = "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}";
        cluster.apply(service).await.unwrap();
        let (news, _) = feed.poll(&cluster.process().view());
        let told: Vec<_> = news.iter().filter(|(_, event)| is_service(event)).map(|(node, _)| node.as_str()).collect();
        assert_eq!(told, ["real"]);
        cluster.shutdown().await;
    }
}
