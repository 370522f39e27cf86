//! The end of a member: after a fault, after its removal, or by an order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_raft::MemberId;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// An order to the embedding program about one of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Stop it.
    Stop(MemberId),
    /// Start it again.
    Start(MemberId),
}

/// Stops a member, and its process where that has no other.
#[derive(Debug)]
pub struct Supervisor {
    /// Cancelled when this member stops.
    pub member: CancellationToken,
    /// Cancelled when every member of the process stops.
    pub process: CancellationToken,
    /// Whether the process has one member.
    pub is_single: bool,
    /// The reason of the first member of the process that failed.
    pub failure: Arc<OnceLock<String>>,
    /// Whether this member was removed from the cluster.
    pub removed: AtomicBool,
    /// The queue of orders to the embedding program.
    pub orders: mpsc::Sender<Order>,
}

impl Supervisor {
    /// Stops this member after a fatal error, and the process if it has no other member.
    pub fn fail(&self, why: String) {
        tracing::error!(why, "a member stops");
        let _ = self.failure.set(why);
        self.member.cancel();
        if self.is_single {
            self.stop_process();
        }
    }

    /// Stops this member, because the cluster has removed it.
    pub fn leave(&self) {
        self.removed.store(true, Ordering::Relaxed);
        self.member.cancel();
    }

    /// Stops every member of the process.
    pub fn stop_process(&self) {
        self.process.cancel();
    }
}

/// Runs a task in a task of its own, and reports the defect that ended it.
pub async fn watched(
    name: &str,
    task: impl Future<Output = ()> + Send + 'static,
    fail: impl FnOnce(String),
) {
    if let Err(error) = coracle_network::task::spawn(task).await
        && error.is_panic()
    {
        fail(format!(
            "a panic ended {name} and stopped the member; the log says where"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_a_defect_ends_is_reported_and_one_that_is_done_is_not() {
        let mut told = Vec::new();
        watched("the node", async { panic!("a defect") }, |why| {
            told.push(why);
        })
        .await;
        watched("the node", async {}, |why| told.push(why)).await;
        assert_eq!(told.len(), 1);
        assert!(told[0].contains("the node"), "{}", told[0]);
    }
}
