//! Starts a node's replicated volumes under virtual time, and tells them about the faults of nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_base::Collect as _;
use coracle_node_driver::node::MachineFaults;
use coracle_peers::Peers;
use coracle_raft::MemberId;
use coracle_sandbox::virtual_disk::NodeDisk;
use coracle_volume::Volumes;
use coracle_volume_driver::{NodeLinks, VirtualOptions};

use crate::member::{Member, Process};

pub(super) fn start(process: &Process, member: &mut Member, disk: &NodeDisk) -> Arc<dyn Volumes> {
    let members = process.members().map(|id| (process.name_of(id), id));
    let links = Links {
        own: member.id,
        members: members.collect_map(),
        peers: Arc::clone(&process.peers),
        faults: Arc::clone(&process.nodes.machine_faults),
    };
    let volumes = Arc::clone(&process.nodes.replicated.virtual_time);
    let host = volumes.add(VirtualOptions {
        node: process.name_of(member.id),
        member: member.id,
        directory: disk.directory().to_owned(),
        links: Box::new(links),
    });
    let running = volumes.run(Arc::clone(&host), member.reconciler());
    member.spawn("the replication of volumes", running);
    host
}

#[derive(Debug)]
struct Links {
    own: MemberId,
    /// By the name of their node.
    members: BTreeMap<String, MemberId>,
    peers: Arc<Peers>,
    faults: Arc<MachineFaults>,
}

impl NodeLinks for Links {
    fn reaches(&self, node: &str) -> bool {
        let Some(&other) = self.members.get(node) else {
            return false;
        };
        let is_cut = self.peers.is_cut(self.own, other) || self.peers.is_cut(other, self.own);
        !is_cut && !self.peers.is_member_unresponsive(other) && !self.faults.is_paused(node)
    }
}
