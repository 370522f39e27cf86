//! The pauses, clock skews and crashes that currently affect the nodes and pods of a cluster under
//! virtual time. They belong to the process, so they outlast a node's reboot and a pod's
//! replacement.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use coracle_runtime::{FaultChange, FaultId, FaultTarget, WorkloadFault};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The machine faults that have not been healed.
#[derive(Debug, Default)]
pub struct MachineFaults(Mutex<Active>);

#[derive(Debug, Default)]
struct Active {
    faults: BTreeMap<FaultId, WorkloadFault>,
    /// Canceled and replaced whenever a fault is healed.
    healed: CancellationToken,
}

impl MachineFaults {
    pub fn insert(&self, id: FaultId, fault: WorkloadFault) {
        self.0.lock().faults.insert(id, fault);
    }

    pub fn remove(&self, id: FaultId) {
        let mut active = self.0.lock();
        active.faults.remove(&id);
        std::mem::take(&mut active.healed).cancel();
    }

    /// Returns whether a crash keeps a node down.
    pub fn has_crashed(&self, node: &str) -> bool {
        self.0.lock().faults.values().any(
            |fault| matches!(fault, WorkloadFault::Crash(target) if covers(target, node, None)),
        )
    }

    /// Returns whether a whole node is paused.
    pub fn is_paused(&self, node: &str) -> bool {
        self.paused(node, None).is_some()
    }

    /// Returns `None` unless a node, or this pod on it, is paused. The future completes when that
    /// may have changed.
    pub(crate) fn paused(&self, node: &str, pod: Option<&FaultTarget>) -> Option<FaultChange> {
        let active = self.0.lock();
        let is_paused = active.faults.values().any(
            |fault| matches!(fault, WorkloadFault::Pause(target) if covers(target, node, pod)),
        );
        if !is_paused {
            return None;
        }
        Some(Box::pin(active.healed.clone().cancelled_owned()))
    }

    /// Returns the sum of the skews of a pod and its node.
    pub(crate) fn clock_skew_millis(&self, node: &str, pod: &FaultTarget) -> i64 {
        let active = self.0.lock();
        let skews = active.faults.values().filter_map(|fault| match fault {
            WorkloadFault::ClockSkew { target, millis } if covers(target, node, Some(pod)) => {
                Some(*millis)
            }
            _ => None,
        });
        skews.fold(0, i64::saturating_add)
    }

    /// Runs a task of a node's member, but does not poll it while the node is paused. Once the
    /// member is `stopping`, the task runs in any case, so that it can finish.
    pub async fn run_unless_paused(
        self: Arc<Self>,
        node: String,
        stopping: CancellationToken,
        mut task: BoxFuture<'static, ()>,
    ) {
        loop {
            // This completes with `None` when the task has finished.
            let until_paused = poll_fn(|cx| match self.paused(&node, None) {
                Some(change) if !stopping.is_cancelled() => Poll::Ready(Some(change)),
                _ => task.as_mut().poll(cx).map(|()| None),
            });
            let Some(change) = until_paused.await else {
                return;
            };
            stopping.run_until_cancelled(change).await;
        }
    }
}

/// Returns whether a fault's target is this node or this pod.
pub(super) fn covers(target: &FaultTarget, node: &str, pod: Option<&FaultTarget>) -> bool {
    match target {
        FaultTarget::Node(name) => name == node,
        _ => pod == Some(target),
    }
}
