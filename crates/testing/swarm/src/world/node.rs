//! The nodes: an agent, a runtime, and the state that survives each kind of failure.
//!
//! Each node is a process with its own [`NodeSet`]. Each member also has one, for its own node and
//! for the fake nodes that it runs as the leader.

mod member_node;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::NODES;
use coracle_api::{ObjectKey, Request, Response, Revision};
use coracle_engine::{
    Input as ControlLoopInput, NodeRequest, NodeSet, NodeSetInput, NodeSetOutput, unavailable,
};
use coracle_node::fake::FakeRuntime;
use coracle_node::{Checkpoint, Input, NodeAgent, NodeConfig};
use coracle_runtime::{RuntimeCommand, RuntimeEvent};
use coracle_store::View;

use super::request::{Flow, Origin};
use super::{Call, Event, World};
use crate::disk::LATENCY;

/// How long a node waits before it looks for a member again.
const RECONNECT_WAIT: Duration = Duration::from_secs(1);

/// A process that has a [`NodeSet`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Host {
    /// The process of this node.
    Node(String),
    /// A member.
    Member(usize),
}

/// The sender of a node's request, in one run of its process.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub(super) host: Host,
    start: u64,
    pub(super) node: Arc<str>,
    id: NodeRequest,
}

/// A simulated node.
#[derive(Debug)]
pub(crate) struct SimulatedNode {
    config: NodeConfig,
    /// `None` while the node's process is not running.
    agent: Option<NodeSet>,
    /// Whether this is the node of `member`, whose [`NodeSet`] holds its agent.
    is_in_member: bool,
    /// Whether this is a worker's node, which gets its objects from the worker's mirror.
    is_in_worker: bool,
    /// Counts the starts of the agent and of its runtime. Events of an earlier start are dropped.
    starts: u64,
    power: u64,
    runtime: FakeRuntime,
    /// Whether the node can reach the API server.
    pub(super) connected: bool,
    /// The member, and its run, that last sent the node a listing.
    listed_by: Option<(usize, u64)>,
    /// The member that the node is connected to.
    member: usize,
    /// The last revision that the agent got. No other member may show it an older one.
    seen_revision: Revision,
    /// The checkpoint on the node's disk.
    checkpoint: Option<Vec<u8>>,
}

impl SimulatedNode {
    /// Whether a member's views reach the node's agent directly.
    pub(super) fn receives_views(&self) -> bool {
        self.connected && self.agent.is_some() && !self.is_in_worker
    }

    pub(crate) fn is_running(&self) -> bool {
        self.agent.is_some()
    }

    fn saved_checkpoint(&self) -> Option<Checkpoint> {
        let bytes = self.checkpoint.as_ref()?;
        Some(serde_json::from_slice(bytes).expect("a checkpoint is read as it was written"))
    }

    /// The number of running containers.
    pub(crate) fn running(&self) -> usize {
        self.runtime.running()
    }
}

impl World {
    /// Adds and starts a node whose Node object already exists.
    pub(crate) fn add_node(&mut self, mut config: NodeConfig) {
        let node = self
            .view()
            .object(&ObjectKey::new(NODES, "", &config.name))
            .map(|node| node.value(None));
        let range = node
            .as_ref()
            .and_then(|node| node["spec"]["podCIDR"].as_str()?.split_once('/'));
        if let Some((network, prefix)) = range
            && let (Ok(network), Ok(prefix)) = (network.parse(), prefix.parse())
        {
            config.pod_range = (network, prefix);
        }
        let name = config.name.clone();
        let simulated = self.new_node(config, self.nodes.len() % self.members.len());
        self.nodes.insert(name.clone(), simulated);
        self.start_agent(&name);
    }

    fn new_node(&self, config: NodeConfig, member: usize) -> SimulatedNode {
        let mut runtime = FakeRuntime::new();
        for (image, script) in &self.scripts {
            runtime.script(image, script.clone());
        }
        SimulatedNode {
            is_in_worker: self.machines.workers.contains_key(&config.name),
            config,
            agent: None,
            is_in_member: false,
            starts: 0,
            power: 0,
            runtime,
            connected: true,
            listed_by: None,
            member,
            seen_revision: Revision(0),
            checkpoint: None,
        }
    }

    /// Sets how containers of an image behave from now on, on every node.
    pub(crate) fn script(&mut self, image: &str, script: coracle_node::fake::Script) {
        for simulated in self.nodes.values_mut() {
            simulated.runtime.script(image, script.clone());
        }
        self.scripts.insert(image.to_owned(), script);
    }

    pub(crate) fn node_mut(&mut self, node: &str) -> &mut SimulatedNode {
        self.nodes
            .get_mut(node)
            .unwrap_or_else(|| panic!("there is no node {node:?}"))
    }

    /// Starts a node's agent, from its checkpoint if there is one.
    pub(crate) fn start_agent(&mut self, node: &str) {
        let mut rng = self.rng.fork();
        let simulated = self.node_mut(node);
        assert!(simulated.agent.is_none(), "{node} runs");
        let checkpoint = simulated.saved_checkpoint();
        simulated.starts += 1;
        simulated.listed_by = None;
        simulated.agent = Some(NodeSet::new(BTreeMap::new(), rng.fork()));
        let agent = NodeAgent::new(simulated.config.clone(), checkpoint, rng);
        self.start_worker(node);
        self.step_set(
            &Host::Node(node.to_owned()),
            NodeSetInput::Join(Box::new(agent)),
        );
        self.reconnect(node);
    }

    /// Stops the agent's process. The containers keep running, as Docker's would.
    pub(crate) fn stop_agent(&mut self, node: &str) {
        assert!(
            self.node_mut(node).agent.take().is_some(),
            "{node} does not run"
        );
        self.timers.remove(&Host::Node(node.to_owned()));
        self.stop_worker(node);
    }

    /// Kills a whole node: its agent, runtime, containers and unsynced writes.
    pub(crate) fn kill_node(&mut self, node: &str) {
        self.stop_agent(node);
        self.lose_containers(node);
    }

    fn lose_containers(&mut self, node: &str) {
        let simulated = self.node_mut(node);
        simulated.power += 1;
        simulated.runtime.lose_containers();
        self.invariants.node_lost(self.now, node, &self.seen);
        self.timelines.node_lost(self.now.mono, node);
    }

    /// Partitions a node from the API server in both directions. The node keeps running.
    pub(crate) fn cut_node(&mut self, node: &str) {
        self.node_mut(node).connected = false;
        self.node_mut(node).listed_by = None;
    }

    /// Reconnects a partitioned node.
    pub(crate) fn heal_node(&mut self, node: &str) {
        self.node_mut(node).connected = true;
        self.reconnect(node);
    }

    /// Connects a node to its member, or to another one that responds. Retries later if none does.
    pub(super) fn reconnect(&mut self, node: &str) {
        if !self.node_mut(node).receives_views() {
            return;
        }
        let first = self.node_mut(node).member;
        let members = self.members.len();
        let now = self.now.mono;
        let seen_revision = self.node_mut(node).seen_revision;
        let is_reachable = |m: &usize| {
            let member = &self.members[*m];
            // An agent must never see a view that is older than one it has already seen.
            let newer = member
                .serving_view()
                .is_some_and(|view| view.revision() >= seen_revision);
            newer && member.paused.is_none_or(|until| until <= now)
        };
        let Some(member) = (0..members)
            .map(|next| (first + next) % members)
            .find(is_reachable)
        else {
            // A single member feeds its nodes when it starts, but not when it resumes after a
            // pause.
            if members > 1 || self.members[first].is_serving() {
                self.schedule(
                    RECONNECT_WAIT,
                    Event::Reconnect {
                        node: node.to_owned(),
                    },
                );
            }
            return;
        };
        self.node_mut(node).member = member;
        let Some(view) = self.members[member].serving_view().cloned() else {
            return;
        };
        self.feed_node(node, &view);
    }

    /// Reconnects the nodes of a stopped member to other members.
    pub(super) fn reconnect_nodes_of(&mut self, member: usize) {
        let nodes: Vec<String> = self
            .nodes
            .iter()
            .filter(|(_, simulated)| simulated.member == member)
            .map(|(name, _)| name.clone())
            .collect();
        for node in nodes {
            let delay = self.network_delay();
            self.schedule(delay, Event::Reconnect { node });
        }
    }

    /// Sends a full listing to each agent that is connected to a member.
    pub(super) fn feed_nodes(&mut self, member: usize, view: &View) {
        let connected = self.nodes.iter().filter(|(_, simulated)| {
            simulated.receives_views()
                && simulated.member == member
                && simulated.seen_revision <= view.revision()
        });
        let connected: Vec<String> = connected.map(|(name, _)| name.clone()).collect();
        for node in connected {
            self.feed_node(&node, view);
        }
    }

    /// Sends an agent a full listing.
    pub(super) fn feed_node(&mut self, node: &str, view: &View) {
        let member = self.node_mut(node).member;
        self.node_mut(node).seen_revision = view.revision();
        self.node_mut(node).listed_by = Some((member, self.members[member].boot));
        self.step_set(
            &Host::Node(node.to_owned()),
            NodeSetInput::List(node.into(), view.clone()),
        );
    }

    /// Passes a member's newest view to the nodes that follow it.
    pub(super) fn sync_nodes(&mut self, member: usize) {
        self.members[member].is_node_sync_scheduled = false;
        let Some(view) = self.members[member].serving_view().cloned() else {
            return;
        };
        let listed_by = Some((member, self.members[member].boot));
        let mut following = Vec::new();
        for (name, simulated) in self
            .nodes
            .iter_mut()
            .filter(|(_, simulated)| simulated.receives_views() && simulated.listed_by == listed_by)
        {
            simulated.seen_revision = view.revision();
            following.push(Host::Node(name.clone()));
        }
        for host in following {
            self.step_set(
                &host,
                NodeSetInput::View {
                    view: view.clone(),
                    leads: false,
                },
            );
        }
        let leads = self.members[member].leads();
        self.step_set(&Host::Member(member), NodeSetInput::View { view, leads });
    }

    pub(super) fn tick_nodes(&mut self, host: Host) {
        if let Host::Member(m) = host
            && let Some(until) = self.members[m]
                .paused
                .filter(|until| *until > self.now.mono)
        {
            return self.timers.set(host, until);
        }
        self.step_set(&host, NodeSetInput::Tick);
    }

    /// Returns a host's boot number, its member, and whether it can reach that member.
    fn connection(&mut self, host: &Host) -> (u64, usize, bool) {
        match host {
            Host::Node(node) => {
                let simulated = self.node_mut(node);
                (simulated.starts, simulated.member, simulated.connected)
            }
            Host::Member(m) => (self.members[*m].boot, *m, true),
        }
    }

    pub(super) fn respond_to_node(
        &mut self,
        Requester {
            host,
            start,
            node,
            id,
        }: Requester,
        response: Response,
    ) {
        let (current, _, connected) = self.connection(&host);
        if current == start {
            // If the response cannot reach the node, the node sees a failure.
            let response = if connected {
                response
            } else {
                unavailable("the network is down").into()
            };
            self.step_set(&host, NodeSetInput::Response(node, id, response));
        }
    }

    pub(super) fn runtime_event(&mut self, node: &str, power: u64, event: RuntimeEvent) {
        let simulated = self.node_mut(node);
        if simulated.power != power || !simulated.runtime.is_current(&event) {
            return;
        }
        let started = matches!(event, RuntimeEvent::ContainerStarted { result: Ok(()), .. });
        self.totals
            .add(crate::Class::Containers, u64::from(started));
        self.timelines.runtime(self.now.mono, node, &event);
        if self.is_observed(node)
            && let Err(broken) = self.invariants.runtime(self.now, node, &event, &self.seen)
        {
            panic!("{broken}");
        }
        self.follow_containers(node, &event);
        let too_early = self.listens_too_early(&event);
        self.step_node(node, Input::Runtime(event));
        if let Some(event) = too_early {
            self.step_node(node, Input::Runtime(event));
        }
    }

    /// Completes a checkpoint write, unless the node lost power or its agent has restarted since.
    pub(super) fn keep_checkpoint(&mut self, node: &str, agent: u64, power: u64, bytes: Vec<u8>) {
        let simulated = self.node_mut(node);
        if (simulated.starts, simulated.power) == (agent, power) {
            simulated.checkpoint = Some(bytes);
            self.step_node(node, Input::CheckpointSaved(Ok(())));
        }
    }

    fn step_node(&mut self, node: &str, input: Input) {
        let host = match self.member_with(node) {
            Some(member) => Host::Member(member),
            None => Host::Node(node.to_owned()),
        };
        self.step_set(&host, NodeSetInput::Agent(node.into(), input));
    }

    pub(super) fn step_set(&mut self, host: &Host, input: NodeSetInput) {
        let now = self.now;
        let set = match host {
            Host::Node(node) => &mut self.node_mut(node).agent,
            Host::Member(m) => &mut self.members[*m].fake_nodes,
        };
        let Some(set) = set else { return };
        let outputs: Vec<_> = set.step(now, input).collect();
        let wants_view = set.wants_view();
        match set.next_wakeup() {
            Some(due) => self.timers.set(host.clone(), due),
            None => self.timers.remove(host),
        }
        for (node, output) in outputs {
            self.execute_for(host, node, output);
        }
        // A separate node's views arrive over the network, so only a member can provide one
        // immediately.
        if let (true, Host::Member(m)) = (wants_view, host) {
            self.schedule_node_sync(*m, Duration::ZERO);
        }
    }

    fn execute_for(&mut self, host: &Host, node: Arc<str>, output: NodeSetOutput) {
        let (start, member, connected) = self.connection(host);
        match output {
            NodeSetOutput::Request(id, request) => {
                self.send(
                    Requester {
                        host: host.clone(),
                        start,
                        node,
                        id,
                    },
                    request,
                );
            }
            NodeSetOutput::Runtime(command) => self.command(&node, &command),
            NodeSetOutput::Checkpoint(checkpoint) => {
                let bytes = serde_json::to_vec(&checkpoint).expect("a checkpoint is JSON");
                let took = LATENCY.sample(&mut self.rng);
                let power = self.node_mut(&node).power;
                self.schedule(
                    took,
                    Event::Checkpoint {
                        node: node.to_string(),
                        agent: start,
                        power,
                        bytes,
                    },
                );
            }
            NodeSetOutput::Heartbeat(_) if self.machines.workers.contains_key(&*node) => {
                self.call_from_worker(&node, Call::Heartbeat);
            }
            NodeSetOutput::Heartbeat(_) if connected => {
                let delay = self.network_delay();
                let boot = self.members[member].boot;
                self.schedule(
                    delay,
                    Event::ControlLoop {
                        member,
                        boot,
                        input: ControlLoopInput::Heartbeat(node.to_string()),
                    },
                );
            }
            // The simulator has no Dialer and keeps no logs.
            _ => {}
        }
    }

    fn command(&mut self, node: &str, command: &RuntimeCommand) {
        if self.command_for_claim(node, command).is_break() {
            return;
        }
        let now = self.now;
        let failed_mount = self.mount(node, command);
        let simulated = self.node_mut(node);
        let power = simulated.power;
        let events = match failed_mount {
            Some(failure) => vec![(Duration::ZERO, failure)],
            None => simulated.runtime.command(command, now),
        };
        for (after, event) in events {
            let later = after > Duration::ZERO;
            self.schedule(
                after,
                Event::Runtime {
                    node: node.to_owned(),
                    power,
                    event,
                    later,
                },
            );
        }
    }

    fn send(&mut self, requester: Requester, request: Request) {
        let node = Arc::clone(&requester.node);
        if self.machines.workers.contains_key(&*node) {
            return self.call_from_worker(&node, Call::Agent(requester, request));
        }
        let delay = self.network_delay();
        let (_, member, connected) = self.connection(&requester.host);
        let sender = match requester.host {
            Host::Member(m) => coracle_engine::Requester::NodeOf(self.members[m].id),
            Host::Node(_) => coracle_engine::Requester::Unconditional,
        };
        let origin = Origin::Node(requester);
        if connected {
            let flow = Flow::new(origin, None, request).by(sender).via(member);
            self.schedule(delay, Event::Arrive(Box::new(flow)));
        } else {
            self.respond(origin, unavailable("the network is down").into());
        }
    }
}
