//! At most one pod runs per ordinal of a StatefulSet, even while a node is partitioned. The check
//! relies on the runtimes, not on pod statuses.

use std::collections::BTreeMap;

use coracle_api::resources::PODS;
use coracle_api::{ObjectKey, Uid};
use coracle_runtime::RuntimeEvent;
use coracle_store::Change;

use super::{Checked, OneInstance, controller_kind, require};

/// The name of every pod that a StatefulSet has had. A deleted pod stays here, because its
/// containers may still run.
#[derive(Debug, Default)]
pub(super) struct Ordinals(BTreeMap<Uid, ObjectKey>);

impl Ordinals {
    pub(super) fn changed(&mut self, change: &Change) {
        let Some(pod) = change.object().filter(|pod| pod.key().resource == PODS) else {
            return;
        };
        if let (Some(uid), "StatefulSet") = (&pod.metadata().uid, controller_kind(pod)) {
            self.0.insert(uid.clone(), pod.key().clone());
        }
    }

    pub(super) fn runtime(&self, event: &RuntimeEvent, running: &OneInstance) -> Checked {
        let RuntimeEvent::ContainerStarted { id, result: Ok(()) } = event else {
            return Ok(());
        };
        let Some(key) = self.0.get(&id.pod) else {
            return Ok(());
        };
        let twins: Vec<&Uid> = running
            .pods()
            .filter(|pod| **pod != id.pod && self.0.get(*pod) == Some(key))
            .collect();
        require(twins.is_empty(), "one pod for an ordinal", || {
            format!("{key} started as {id} while {twins:?} runs")
        })
    }
}
