//! Injects and heals the faults of machines: crashes, pauses and clock skews. The faults of their
//! disks and stores pass through here too.
//!
//! A pause or a skew is only recorded. The members' tasks and the guests consult that record.

use coracle_api::ObjectKey;
use coracle_api::resources::PODS;
use coracle_api::typed::Pod;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_raft::MemberId;
use coracle_runtime::{FaultId, FaultScope, FaultTarget, WorkloadFault, canonical_image_name};
use serde_json::Value;

use super::MemberSet;

/// Why a fault cannot apply to its target.
#[derive(Debug, thiserror::Error)]
enum UnfitTarget {
    #[error("node {0:?} is not a real node, so it has no machine; use `fail_node` for a fake one")]
    NoMachine(String),
    #[error("pod {0} is on a fake node, so it has no guests to pause and no clock to skew")]
    FakePod(FaultTarget),
    #[error("pod {0} runs a function of the host, which cannot be paused and has the host's clock")]
    Function(FaultTarget),
}

impl From<UnfitTarget> for Error {
    fn from(error: UnfitTarget) -> Self {
        Self::new(ErrorKind::Invalid, error.to_string())
    }
}

impl MemberSet {
    /// Injects a fault that is not a network fault.
    pub(crate) async fn inject_on_machine(
        &self,
        id: FaultId,
        fault: &WorkloadFault,
    ) -> ClusterResult<()> {
        let active = &self.process.nodes.machine_faults;
        match fault {
            WorkloadFault::Crash(target @ FaultTarget::Pod { .. }) => self.crash_pod(target),
            WorkloadFault::Crash(target @ FaultTarget::Node(node)) => {
                let member = self.member_of_node(node)?;
                active.insert(id, fault.clone());
                self.cut_power(target);
                self.crash_member(member);
                // The node's routes and functions go away with its member's tasks.
                self.until_stopped(member).await;
            }
            WorkloadFault::Pause(target) | WorkloadFault::ClockSkew { target, .. } => {
                self.check_has_guests(target)?;
                active.insert(id, fault.clone());
                self.wake_members_after(fault);
            }
            _ => {
                let (FaultScope::Disk(target) | FaultScope::Store(target)) = FaultScope::of(fault)
                else {
                    unreachable!("{fault:?} is a network fault");
                };
                if let FaultTarget::Node(node) = target {
                    self.member_of_node(node)?;
                }
                self.inject_on_storage(id, fault);
            }
        }
        Ok(())
    }

    /// Heals a fault that [`Self::inject_on_machine`] has accepted. A crashed node has begun to
    /// reboot when this returns, but is not ready yet.
    pub(crate) async fn heal_on_machine(
        &self,
        id: FaultId,
        fault: &WorkloadFault,
    ) -> ClusterResult<()> {
        let active = &self.process.nodes.machine_faults;
        active.remove(id);
        self.wake_members_after(fault);
        match fault {
            WorkloadFault::Crash(FaultTarget::Node(node)) if !active.has_crashed(node) => {
                let member = self.member_of_node(node)?;
                let _ = self.reboot(member).await;
            }
            _ if matches!(
                FaultScope::of(fault),
                FaultScope::Disk(_) | FaultScope::Store(_)
            ) =>
            {
                self.heal_on_storage(id);
            }
            _ => {}
        }
        Ok(())
    }

    /// Stops the target's guests without a trace on the network, and loses their unsynced writes.
    /// Returns whether a WebAssembly runtime knew the target.
    fn cut_power(&self, target: &FaultTarget) -> bool {
        self.abandon_connections(target);
        self.lose_unsynced(target);
        self.process.images.crash(target)
    }

    fn crash_pod(&self, target: &FaultTarget) {
        // Functions and the containers of fake nodes are killed through their node.
        if !self.cut_power(target)
            && let Some(pod) = self.pod_of(target)
        {
            self.kill_containers(Pod(&pod));
        }
    }

    /// Tells the members when one of them stops or continues. An idle Raft group sends no
    /// heartbeats under virtual time, so it would not notice.
    fn wake_members_after(&self, fault: &WorkloadFault) {
        if matches!(fault, WorkloadFault::Pause(FaultTarget::Node(_))) {
            self.process.peers.links_changed();
        }
    }

    /// Rejects the target of a pause or a skew if it is known to run no WebAssembly.
    fn check_has_guests(&self, target: &FaultTarget) -> ClusterResult<()> {
        if let FaultTarget::Node(node) = target {
            self.member_of_node(node)?;
            // The fault is still useful, because a host's Services run on every node.
            if !self.process.settings.functions.is_empty() {
                tracing::warn!(node, "a pause or a clock skew spares the host's functions");
            }
            return Ok(());
        }
        let Some(pod) = self.pod_of(target) else {
            return Ok(());
        };
        let spec = Pod(&pod).spec();
        let functions = self.process.settings.checked_functions()?;
        let is_function = spec.containers().any(|container| {
            canonical_image_name(container.image()).is_ok_and(|name| functions.contains_key(&name))
        });
        if is_function {
            return Err(UnfitTarget::Function(target.clone()).into());
        }
        let node = spec.node_name();
        if !node.is_empty() && self.member_of_node(node).is_err() {
            return Err(UnfitTarget::FakePod(target.clone()).into());
        }
        Ok(())
    }

    /// Returns the member that runs a real node.
    fn member_of_node(&self, node: &str) -> ClusterResult<MemberId> {
        let runs_it = |id: &MemberId| self.process.node_of(*id).as_deref() == Some(node);
        let member = self.process.members().find(runs_it);
        member.ok_or_else(|| UnfitTarget::NoMachine(node.to_owned()).into())
    }

    fn pod_of(&self, target: &FaultTarget) -> Option<Value> {
        let FaultTarget::Pod { namespace, name } = target else {
            return None;
        };
        let view = self.server().replica.view();
        let pod = view.object(&ObjectKey::new(PODS, namespace, name))?;
        Some(pod.value(None))
    }
}
