//! The node inside a member's process, as production has it. It shares the member's crashes and
//! pauses, mounts real volumes, and sends its requests to the member's own API server.

use std::net::Ipv4Addr;

use coracle_api::well_known::CONTROL_PLANE_ROLE;
use coracle_engine::NodeSetInput;
use coracle_node::{NodeAgent, NodeConfig, RuntimeFeature};
use serde_json::json;

use super::{Host, SimulatedNode};
use crate::data_directory::{DataDirectory, VOLUMES};
use crate::node_config::MEMBER_NODE;
use crate::world::{Event, World};

impl World {
    /// Starts the node of a member from its checkpoint, if the members have nodes. Its agent
    /// registers the Node.
    pub(in crate::world) fn start_member_node(&mut self, m: usize) {
        if !self.has_node(m) {
            return;
        }
        let name = self.members[m].name();
        if !self.nodes.contains_key(&name) {
            let config = if self.storage.is_enabled {
                config(&name, m)
            } else {
                self.machine_node_config(&name, CONTROL_PLANE_ROLE)
            };
            let node = SimulatedNode {
                is_in_member: true,
                ..self.new_node(config, m)
            };
            self.nodes.insert(name.clone(), node);
            self.storage.directories.entry(name.clone()).or_default();
        }
        let rng = self.storage.rng.fork();
        let boot = self.members[m].boot;
        let node = self.node_mut(&name);
        node.starts = boot;
        let agent = NodeAgent::new(node.config.clone(), node.saved_checkpoint(), rng);
        self.step_set(&Host::Member(m), NodeSetInput::Join(Box::new(agent)));
    }

    /// Sends a listing to the node of a member that has caught up.
    pub(in crate::world) fn list_for_member_node(&mut self, m: usize) {
        let member = &self.members[m];
        if let Some(view) = member.serving_view().filter(|_| self.has_node(m)) {
            let input = NodeSetInput::List(member.name().into(), view.clone());
            self.step_set(&Host::Member(m), input);
        }
    }

    /// Stops a member's WebAssembly containers and transfers, which die with its process.
    pub(in crate::world) fn stop_member_node(&mut self, m: usize) {
        if self.has_node(m) {
            self.lose_containers(&self.members[m].name());
        }
        if self.storage.is_enabled {
            self.storage_stopped(m);
        }
    }

    fn has_node(&self, m: usize) -> bool {
        self.storage.is_enabled || self.members[m].machine.is_some()
    }

    /// The member whose process has this node.
    pub(in crate::world) fn member_with(&self, node: &str) -> Option<usize> {
        let node = self.nodes.get(node)?;
        node.is_in_member.then_some(node.member)
    }

    /// The member in whose process an event of a node happens.
    pub(in crate::world) fn member_of_node_event(&self, event: &Event) -> Option<usize> {
        match event {
            Event::Runtime { node, .. } | Event::Checkpoint { node, .. } => self.member_with(node),
            _ => None,
        }
    }
}

fn config(name: &str, m: usize) -> NodeConfig {
    let mut config = NodeConfig::new(name);
    // The API server rejects overlapping ranges, and assigns those of other nodes from the low end,
    // so count down from the top.
    let index = u8::try_from(m).expect("a run has few members");
    config.pod_range = (Ipv4Addr::new(10, 42, u8::MAX - index, 0), 24);
    config.labels.insert(MEMBER_NODE.into(), String::new());
    config.taints = vec![json!({"key": MEMBER_NODE, "effect": "NoSchedule"})];
    config.volumes_dir = Some(DataDirectory::root(name).join(VOLUMES));
    for runtime in config.runtimes.values_mut() {
        runtime.features.insert(RuntimeFeature::HostPaths);
    }
    config
}
