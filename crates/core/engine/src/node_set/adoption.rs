//! Fake nodes. The leader runs an agent for each annotated Node, and limits how much work they
//! start at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use coracle_api::cluster::fake_node::FakeState;
use coracle_api::resources::{NODES, PODS};
use coracle_api::{Object, ObjectKey, Revision, WatchEvent};
use coracle_base::{Collect as _, Instant};
use coracle_node::fake::Script;
use coracle_node::{Capacity, Input, NodeAgent, NodeConfig};
use coracle_store::View;

use super::fake::FakeNode;
use super::{NodeSet, NodeSetOutput};

/// The capacity of a fake node whose Node states none.
pub const FAKE_CAPACITY: Capacity = Capacity {
    cpu_millis: 32_000,
    memory: 256 << 30,
    pods: 110,
};
/// A fake node's ephemeral storage in bytes. Many charts request some, so it has a terabyte.
const FAKE_STORAGE: (&str, u64) = ("ephemeral-storage", 1 << 40);
/// The number of requests and pod starts in flight at which new fake nodes and their new pods wait.
///
/// A starting pod uses many times the memory of an idle one, and heartbeats would be lost if the
/// control loop's queue filled up.
const IN_FLIGHT_MAX: usize = 256;

/// The waiting fake nodes and pods, and the work in flight that they are waiting for.
#[derive(Debug, Default)]
pub(super) struct Adoption {
    pub(super) leads: bool,
    /// The number of agent requests in flight.
    pub(super) requests: usize,
    /// The number of fake pods started since the last tick. The next tick sends their requests.
    pub(super) starts: usize,
    /// Changed Nodes without an agent, which may be fake ones.
    candidates: BTreeSet<Arc<str>>,
    /// When the fake nodes among `candidates` get their next heartbeat.
    next_heartbeat: Instant,
    /// The new pods of fake nodes that wait because [`IN_FLIGHT_MAX`] is reached. `held_order` has
    /// them in the order of their arrival.
    held: BTreeSet<ObjectKey>,
    held_order: VecDeque<ObjectKey>,
    /// The revision of the last scan of the Nodes.
    nodes_seen: Revision,
    /// How containers behave on fake nodes, by image.
    scripts: BTreeMap<String, Script>,
}

impl Adoption {
    pub(super) fn new(scripts: BTreeMap<String, Script>) -> Self {
        Self {
            scripts,
            ..Self::default()
        }
    }

    fn has_capacity(&self) -> bool {
        self.requests + self.starts < IN_FLIGHT_MAX
    }

    /// Whether a node is waiting for an agent, and there is capacity to start one.
    pub(super) fn can_adopt(&self) -> bool {
        self.has_capacity() && !self.candidates.is_empty()
    }

    /// Whether a node or a pod is waiting, and there is capacity to start it.
    pub(super) fn can_start(&self) -> bool {
        self.can_adopt() || (self.has_capacity() && !self.held_order.is_empty())
    }

    /// Whether the set must ask for a tick. Only a tick resets `starts`, and the agents whose
    /// timers would cause one may have been removed.
    pub(super) fn needs_tick(&self) -> bool {
        self.starts > 0 || self.can_adopt()
    }
}

impl NodeSet {
    fn is_fake(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.fake.is_some())
    }

    /// Notes the Nodes that may need a fake agent, and removes the agents of deleted ones.
    pub(super) fn find_fake_nodes(&mut self, view: &View) {
        if !self.adoption.leads {
            self.adoption.nodes_seen = Revision(0);
            self.adoption.candidates.clear();
            for name in self
                .nodes
                .keys()
                .filter(|name| self.is_fake(name))
                .cloned()
                .collect::<Vec<_>>()
            {
                self.remove_fake_node(&name);
            }
            return;
        }
        if view.last_change(&NODES) <= self.adoption.nodes_seen {
            return;
        }
        let seen = std::mem::replace(&mut self.adoption.nodes_seen, view.revision());
        let name_of = |node: &Arc<Object>| Arc::clone(&node.key().name);
        let names: BTreeSet<Arc<str>> = match view.changes_after(&NODES, seen) {
            Ok(changes) if seen > Revision(0) => changes
                .iter()
                .filter_map(|change| change.new.as_ref().or(change.old.as_ref()))
                .map(name_of)
                .collect_set(),
            _ => view
                .list(&NODES, None)
                .map(name_of)
                .chain(self.nodes.keys().cloned())
                .collect_set(),
        };
        for name in names {
            let there = view.object(&ObjectKey::new(NODES, "", &name)).is_some();
            if there && !self.nodes.contains_key(&name) {
                self.adoption.candidates.insert(name);
            } else if !there && self.is_fake(&name) {
                self.remove_fake_node(&name);
            }
        }
    }

    pub(super) fn remove_fake_node(&mut self, name: &str) {
        let Some(node) = self.nodes.remove(name) else {
            return;
        };
        self.feed.remove(name);
        self.timers.remove(&node.name);
        self.out
            .push((node.name, NodeSetOutput::Left(node.addresses)));
    }

    /// Returns whether to withhold an event from a fake node, because its pod must wait for
    /// capacity.
    ///
    /// A listing never makes a pod wait, because an agent terminates the pods that a listing omits.
    pub(super) fn holds_back(&mut self, node: &str, event: &WatchEvent, is_listing: bool) -> bool {
        let Some(pod) = pod_of(event).filter(|_| self.is_fake(node)) else {
            return false;
        };
        let adoption = &mut self.adoption;
        if matches!(event, WatchEvent::Added(_)) && !is_listing {
            if adoption.has_capacity() && adoption.held.is_empty() {
                adoption.starts += 1;
            } else if adoption.held.insert(pod.clone()) {
                adoption.held_order.push_back(pod.clone());
            }
        }
        adoption.held.contains(pod)
    }

    /// Starts one waiting fake node and then waiting pods, while there is room. The feed must be at
    /// `view`.
    pub(super) fn start_waiting(&mut self, view: &View) {
        while self.adoption.has_capacity() {
            let Some(name) = self.adoption.candidates.pop_first() else {
                break;
            };
            let node = view
                .object(&ObjectKey::new(NODES, "", &name))
                .filter(|_| !self.nodes.contains_key(&name));
            if let Some(config) = node.and_then(|node| fake_config(node)) {
                self.adopt(config, view);
                break;
            }
        }
        while self.adoption.has_capacity() {
            let Some(key) = self.adoption.held_order.pop_front() else {
                break;
            };
            let waits = self.adoption.held.remove(&key);
            let Some(pod) = view.object(&key) else {
                continue;
            };
            let node = pod.attribute("spec.nodeName");
            if waits && self.is_fake(node) {
                self.adoption.starts += 1;
                self.deliver(node, WatchEvent::Added(Arc::clone(pod)), view);
            }
        }
    }

    /// Gives a fake node its agent, which takes over the pods that ran under an earlier leader.
    fn adopt(&mut self, config: NodeConfig, view: &View) {
        let mut fake = FakeNode::scripted(&self.adoption.scripts);
        let listed = self.feed.add_fake(view, &config.name);
        for event in &listed {
            if let (Some(key), WatchEvent::Added(pod)) = (pod_of(event), event) {
                fake.resume(pod, &config, self.now);
                self.adoption.held.remove(key);
                self.adoption.starts += 1;
            }
        }
        let agent = NodeAgent::new(config, None, self.rng.fork());
        let name = self.join(agent, Some(fake));
        self.step_agent(&name, Input::Listing);
        for event in listed {
            self.deliver(&name, event, view);
        }
        self.step_agent(&name, Input::Synced);
        // Deliver the list of containers now. Without it, the agent's first report would mark its
        // Node not Ready.
        self.deliver_due(&name);
    }

    /// Sends heartbeats for waiting fake nodes. A new leader may need longer than the node grace
    /// period to take over all their pods.
    pub(super) fn keep_waiting_alive(&mut self, view: &View) {
        let Adoption {
            candidates,
            next_heartbeat,
            ..
        } = &mut self.adoption;
        if !candidates.is_empty() && self.now.mono < *next_heartbeat {
            return;
        }
        *next_heartbeat = self.now.mono + self.heartbeat_interval;
        let is_fake = |name: &&Arc<str>| {
            view.object(&ObjectKey::new(NODES, "", name))
                .is_some_and(|node| is_marked_fake(node))
        };
        self.out.extend(
            candidates
                .iter()
                .filter(is_fake)
                .map(|name| (Arc::clone(name), NodeSetOutput::Heartbeat(None))),
        );
    }
}

/// Whether a fake node's annotation was removed, which is how a test simulates the node's failure.
/// A removal does not count if the annotation is already back in `view`.
pub(super) fn has_lost_mark(node: &Object, view: &View) -> bool {
    !is_marked_fake(node)
        && view
            .object(node.key())
            .is_none_or(|latest| !is_marked_fake(latest))
}

/// The key of the event's object, if that is a pod.
fn pod_of(event: &WatchEvent) -> Option<&ObjectKey> {
    let (WatchEvent::Added(object) | WatchEvent::Modified(object) | WatchEvent::Deleted(object)) =
        event
    else {
        return None;
    };
    let key = object.key();
    (key.resource == PODS).then_some(key)
}

fn is_marked_fake(node: &Object) -> bool {
    FakeState::of(node) == Some(FakeState::Running)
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
    config.capacity = FAKE_CAPACITY;
    config.extended = BTreeMap::from([(FAKE_STORAGE.0.to_owned(), FAKE_STORAGE.1)]);
    config.follow(&value);
    let range = value["spec"]["podCIDR"]
        .as_str()
        .and_then(|text| text.split_once('/'));
    if let Some((network, prefix)) = range
        && let (Ok(network), Ok(prefix)) = (network.parse(), prefix.parse())
    {
        config.pod_range = (network, prefix);
    }
    Some(config)
}
