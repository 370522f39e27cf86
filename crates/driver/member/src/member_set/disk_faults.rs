//! The faults of virtual disks and of stores. A cluster without a real node has no such disks, and
//! no guests that a fault could affect.

use coracle_runtime::{FaultId, FaultTarget, WorkloadFault};

use super::MemberSet;

impl MemberSet {
    /// Disks and stores each pick the faults that concern them. Replicated claims have both kinds.
    pub(crate) fn inject_on_storage(&self, id: FaultId, fault: &WorkloadFault) {
        if let Some(stores) = &self.process.store_faults {
            stores.inject(id, fault.clone());
        }
        if let Some(disks) = &self.process.virtual_disks {
            disks.inject(id, fault.clone());
        }
    }

    pub(crate) fn heal_on_storage(&self, id: FaultId) {
        if let Some(stores) = &self.process.store_faults {
            stores.heal(id);
        }
        if let Some(disks) = &self.process.virtual_disks {
            disks.heal(id);
        }
    }

    /// Loses or tears what the target has not synced. Its running containers can change no file
    /// afterwards, so the caller must kill all of them in the same instant.
    pub(crate) fn lose_unsynced(&self, target: &FaultTarget) {
        if let FaultTarget::Node(node) = target {
            self.process.nodes.replicated.virtual_time.crash(node);
        }
        if let Some(disks) = &self.process.virtual_disks
            && let Err(error) = disks.crash(target)
        {
            tracing::warn!(%error, "a crash could not undo all of the changes that it lost");
        }
    }

    /// Removes the files of the virtual disks, because the cluster has ended.
    pub(crate) fn remove_virtual_disks(&self) {
        if let Some(disks) = &self.process.virtual_disks
            && let Err(error) = disks.remove_all()
        {
            tracing::warn!(%error, "cannot remove a temporary directory");
        }
    }
}
