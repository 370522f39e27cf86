//! Injects and heals the faults of workloads, and cuts the links between members. The network's
//! faults take effect here, and all others in `machine_faults.rs`.

use std::collections::BTreeMap;

use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_network::dialer::is_fake;
use coracle_network::faults::{NetworkFaults, link_of};
use coracle_raft::MemberId;
use coracle_runtime::{FaultId, FaultScope, FaultTarget, Link, WorkloadFault};

use super::MemberSet;

/// The most faults that may be active at once. Each packet is checked against the network's.
const ACTIVE_MAX: usize = 4_096;

/// The faults that have been injected and not healed.
#[derive(Debug, Default)]
pub(super) struct ActiveFaults {
    by_id: BTreeMap<FaultId, WorkloadFault>,
    injected: u64,
}

impl ActiveFaults {
    fn add(&mut self, fault: WorkloadFault) -> ClusterResult<FaultId> {
        if self.by_id.len() >= ACTIVE_MAX {
            return Err(invalid(format!(
                "at most {ACTIVE_MAX} faults may be active; heal those that are over"
            )));
        }
        self.injected += 1;
        let id = FaultId(self.injected);
        self.by_id.insert(id, fault);
        Ok(id)
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

impl MemberSet {
    /// Injects a fault; see `Faults::inject`.
    pub async fn inject(&self, fault: WorkloadFault) -> ClusterResult<FaultId> {
        let network = self.faulty_network()?;
        let validated = fault.validate();
        validated.map_err(|error| invalid(error.to_string()))?;
        let targets = FaultScope::of(&fault).targets();
        if let Some(workload) = targets.into_iter().find_map(FaultTarget::workload_name) {
            return Err(invalid(format!(
                "name a pod instead of {workload}; only a simulation picks the pods of a workload"
            )));
        }
        if let Some(link) = link_of(&fault) {
            self.check_link(link)?;
        }
        let id = self.active_faults.lock().add(fault.clone())?;
        if link_of(&fault).is_some() {
            network.inject(id, &fault);
            self.follow_network(network);
        } else if let Err(error) = self.inject_on_machine(id, &fault).await {
            self.active_faults.lock().by_id.remove(&id);
            return Err(error);
        }
        Ok(id)
    }

    /// Heals a fault; see `Faults::heal`.
    pub async fn heal(&self, id: FaultId) -> ClusterResult<()> {
        let network = self.faulty_network()?;
        let fault = self.active_faults.lock().by_id.remove(&id);
        let fault = fault.ok_or_else(|| invalid(format!("fault {} is not active", id.0)))?;
        if link_of(&fault).is_some() {
            network.heal(id);
            self.follow_network(network);
        } else if let Err(error) = self.heal_on_machine(id, &fault).await {
            self.active_faults.lock().by_id.insert(id, fault);
            return Err(error);
        }
        Ok(())
    }

    /// Makes the target's open connections go silent. Call this before its guests are killed, so
    /// that their peers see no close.
    pub(crate) fn abandon_connections(&self, target: &FaultTarget) {
        if let Some(network) = &self.process.network_faults {
            network.abandon_connections(target);
        }
    }

    /// Drops the messages from one member to another. Under virtual time, this includes the traffic
    /// of their pods.
    pub fn cut_link(&self, from: MemberId, to: MemberId) {
        match &self.process.network_faults {
            Some(network) => {
                network.cut(self.link_between_members(from, to));
                self.follow_network(network);
            }
            None => self.process.peers.set_link(from, to, false),
        }
    }

    /// Undoes [`Self::cut_link`]. An injected partition of the same link remains.
    pub fn repair_link(&self, from: MemberId, to: MemberId) {
        match &self.process.network_faults {
            Some(network) => {
                network.repair(&self.link_between_members(from, to));
                self.follow_network(network);
            }
            None => self.process.peers.set_link(from, to, true),
        }
    }

    fn link_between_members(&self, from: MemberId, to: MemberId) -> Link {
        let node = |member| FaultTarget::Node(self.process.name_of(member));
        Link::one_way(node(from), node(to))
    }

    /// Cuts Raft's messages between exactly those members whose nodes the network separates.
    fn follow_network(&self, network: &NetworkFaults) {
        let process = &self.process;
        for from in process.members() {
            for to in process.members().filter(|to| *to != from) {
                let is_cut =
                    network.is_cut_between_nodes(&process.name_of(from), &process.name_of(to));
                // Each change wakes the members, so leave the other links alone.
                if is_cut != process.peers.is_cut(from, to) {
                    process.peers.set_link(from, to, !is_cut);
                }
            }
        }
    }

    fn faulty_network(&self) -> ClusterResult<&NetworkFaults> {
        let network = self.process.network_faults.as_deref();
        network
            .ok_or_else(|| invalid("the faults of workloads need `ClusterClock::Virtual`".into()))
    }

    /// Checks that each node of a link belongs to a member.
    fn check_link(&self, link: &Link) -> ClusterResult<()> {
        let process = &self.process;
        for target in std::iter::once(&link.from).chain(&link.to) {
            let FaultTarget::Node(name) = target else {
                continue;
            };
            if process.members().any(|id| process.name_of(id) == *name) {
                continue;
            }
            return Err(if is_fake(&self.server().replica.view(), name) {
                invalid(format!(
                    "node {name} is fake and has no network; use `fail_node` instead"
                ))
            } else {
                let message = format!("the cluster has no node {name}");
                Error::new(ErrorKind::NotFound, message)
            });
        }
        Ok(())
    }
}
