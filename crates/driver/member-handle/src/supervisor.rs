//! Stops a member after a fault, after its removal, or on command.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

/// Stops a member, and also its process if that has no other member.
#[derive(Debug)]
pub struct Supervisor {
    /// Canceled when this member stops.
    pub member: CancellationToken,
    /// Canceled to stop every member in the process.
    pub process: CancellationToken,
    /// Whether the process has one member.
    pub is_single: bool,
    /// The error message of the first member in the process that failed.
    pub failure: Arc<OnceLock<String>>,
    /// Whether this member was removed from the cluster.
    pub removed: AtomicBool,
}

impl Supervisor {
    /// Stops this member after a fatal error, and the process if it has no other member.
    pub fn fail(&self, reason: String) {
        tracing::error!(reason, "a member stops");
        // Keep the first failure. Later ones may only be its consequences.
        let _ = self.failure.set(reason);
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

/// Spawns `task` and waits for it, calling `fail` if it panics.
pub async fn watched(
    name: &str,
    task: impl Future<Output = ()> + Send + 'static,
    fail: impl FnOnce(String),
) {
    if let Err(error) = coracle_os::task::spawn(task).await
        && error.is_panic()
    {
        fail(format!(
            "a panic terminated {name} and stopped the member; the log says where"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panicked_task_is_reported_and_a_finished_one_is_not() {
        let mut reported = Vec::new();
        watched("the node", async { panic!("a defect") }, |reason| {
            reported.push(reason);
        })
        .await;
        watched("the node", async {}, |reason| reported.push(reason)).await;
        assert_eq!(reported.len(), 1);
        assert!(reported[0].contains("the node"), "{}", reported[0]);
    }
}
