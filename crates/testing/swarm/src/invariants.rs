//! The invariants of every run, one property per file. They are checked after every event or at
//! convergence.

mod acknowledged_writes;
mod agreement;
pub(crate) mod credentials;
mod evictions;
pub(crate) mod image_holders;
pub(crate) mod image_replicas;
pub(crate) mod image_versions;
pub(crate) mod journals;
pub(crate) mod lost_machines;
pub(crate) mod minority;
pub(crate) mod one_address;
mod one_instance;
mod owners_exist;
mod replica_limits;
mod restores;
mod revisions_rise;
mod rollout_limits;
mod serving;
mod stand_ins;
pub(crate) mod volume_copies;
pub(crate) mod volume_writers;
pub(crate) mod watches;
pub(crate) mod worker_access;
pub(crate) mod worker_side;
pub(crate) mod workloads;

use coracle_api::Revision;
use coracle_base::Now;
use coracle_runtime::RuntimeEvent;
use coracle_store::{Change, View};

pub(crate) use agreement::Agreement;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Broken {
    /// The invariant's name.
    pub(crate) property: &'static str,
    /// The description of the violation.
    pub(crate) violation: String,
}

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.property, self.violation)
    }
}

/// The result of checking a property.
pub(crate) type Checked = Result<(), Broken>;

/// Every property with its state.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    replica_limits: replica_limits::ReplicaLimits,
    evictions: evictions::Evictions,
    one_instance: one_instance::OneInstance,
    restores: restores::Restores,
    serving: serving::Serving,
    pub(crate) ledger: credentials::Ledger,
    pub(crate) rollout_limits: rollout_limits::RolloutLimits,
    /// `None` while these checks are off.
    pub(crate) workloads: Option<workloads::Workloads>,
}

impl Invariants {
    /// Checks the invariants after a change to the store.
    pub(crate) fn changed(
        &mut self,
        now: Now,
        before: Revision,
        view: &View,
        changes: &[Change],
    ) -> Checked {
        revisions_rise::check(before, view, changes)?;
        one_instance::changed(changes)?;
        self.evictions.changed(view, changes)?;
        stand_ins::changed(view, changes)?;
        self.restores.changed(view)?;
        self.ledger.changed(view, changes)?;
        self.rollout_limits
            .changed(now, view, &self.serving, changes)?;
        if let Some(workloads) = &mut self.workloads {
            workloads.changed(view, changes, &self.one_instance)?;
        }
        self.replica_limits.changed(now.mono, view, changes)
    }

    /// Checks the invariants after an event from a node's runtime.
    pub(crate) fn runtime(
        &mut self,
        now: Now,
        node: &str,
        event: &RuntimeEvent,
        view: &View,
    ) -> Checked {
        self.one_instance.runtime(node, event)?;
        if let Some(workloads) = &self.workloads {
            workloads.runtime(event, &self.one_instance)?;
        }
        let exited = self.serving.runtime(now.wall, node, event);
        if exited {
            self.rollout_limits.check(now, view, &self.serving)
        } else {
            Ok(())
        }
    }

    /// Records that a node has died along with its containers.
    pub(crate) fn node_lost(&mut self, now: Now, node: &str, view: &View) {
        self.one_instance.node_lost(node);
        self.rollout_limits
            .node_lost(now, node, view, &self.serving);
        self.serving.node_lost(node);
    }

    /// A recovery may have lost the binding of a pod that still runs on a worker. The new cluster
    /// may then start that pod elsewhere.
    pub(crate) fn forget_containers(&mut self) {
        self.one_instance = one_instance::OneInstance::default();
    }

    /// Checks the invariants when a crashed member serves again.
    pub(crate) fn recovered(before: &View, now: &View) -> Checked {
        acknowledged_writes::check(before, now)
    }

    /// Checks the invariants that hold once the cluster is at rest.
    pub(crate) fn converged(view: &View) -> Checked {
        owners_exist::check(view)
    }
}
