//! The node inside a member's process, as production has it. It shares the member's crashes and
//! pauses, mounts real volumes, and sends its requests to the member's own API server.

use std::net::Ipv4Addr;
use std::ops::ControlFlow;
use std::time::Duration;

use coracle_api::well_known::CONTROL_PLANE_ROLE;
use coracle_base::Instant;
use coracle_engine::NodeSetInput;
use coracle_engine::membership::handover::{Handover, HandoverStep};
use coracle_node::{Input, NodeAgent, NodeConfig, RuntimeFeature};
use coracle_runtime::{RuntimeCommand, RuntimeEvent, VolumeSource};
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
        self.volume_host_stopped(m);
    }

    pub(crate) fn announce_node_stop(&mut self, m: usize) {
        self.step_node(&self.members[m].name(), Input::AnnounceStop);
    }

    /// Whether a stopping member still waits for its pods to move.
    pub(crate) fn awaits_moves(&self, m: usize, announced: Instant) -> bool {
        let member = &self.members[m];
        let handover = Handover {
            node: &member.name(),
            // A simulated member without a majority runs into the time limits instead.
            has_lost_quorum: false,
            waited: self.now.mono.saturating_since(announced),
        };
        let step = member.serving_view().map(|view| handover.next_step(view));
        matches!(step, Some(HandoverStep::Wait(_)))
    }

    pub(crate) fn begin_node_shutdown(&mut self, m: usize) {
        self.step_node(
            &self.members[m].name(),
            Input::Shutdown(coracle_node::ShutdownScope::Data),
        );
    }

    pub(crate) fn has_stopped_pods(&self, m: usize) -> bool {
        let set = self.members[m].fake_nodes.as_ref();
        set.is_none_or(|set| set.has_stopped_pods(&self.members[m].name()))
    }

    pub(crate) fn save_final_checkpoint(&mut self, m: usize) {
        let name = self.members[m].name();
        let set = self.members[m].fake_nodes.as_ref();
        if let Some(checkpoint) = set.and_then(|set| set.final_checkpoint(self.now, &name)) {
            let bytes = serde_json::to_vec(&checkpoint).expect("a checkpoint is JSON");
            self.node_mut(&name).checkpoint = Some(bytes);
        }
    }

    /// Does the part of a command that concerns a replicated claim. Breaks if that is all of it.
    pub(super) fn command_for_claim(
        &mut self,
        node: &str,
        command: &RuntimeCommand,
    ) -> ControlFlow<()> {
        let Some(m) = self.member_with(node) else {
            return ControlFlow::Continue(());
        };
        if let RuntimeCommand::StopContainer(id) = command {
            self.signal_program(m, id);
        }
        let RuntimeCommand::WriteVolume {
            pod,
            volume,
            source:
                VolumeSource::Replicated {
                    volume: handle,
                    epoch,
                    ..
                },
        } = command
        else {
            return ControlFlow::Continue(());
        };
        let power = self.node_mut(node).power;
        let node = node.to_owned();
        let pod = pod.clone();
        let volume = volume.clone();
        self.mount_for_pod(m, pod.clone(), handle, *epoch, move |world, result| {
            let event = Event::Runtime {
                node,
                power,
                event: RuntimeEvent::VolumeWritten {
                    pod,
                    volume,
                    result,
                },
                later: false,
            };
            world.schedule(Duration::ZERO, event);
        });
        ControlFlow::Break(())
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
    config.fast_failover = true;
    config.labels.insert(MEMBER_NODE.into(), String::new());
    config.taints = vec![json!({"key": MEMBER_NODE, "effect": "NoSchedule"})];
    config.volumes_dir = Some(DataDirectory::root(name).join(VOLUMES));
    for runtime in config.runtimes.values_mut() {
        runtime.features.insert(RuntimeFeature::HostPaths);
    }
    config
}
