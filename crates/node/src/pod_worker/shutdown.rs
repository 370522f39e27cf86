//! Terminates a pod because its node is stopping.
//!
//! The containers get their `preStop` hooks, signals and grace period as in a deletion. But their
//! exits are neither reported nor checkpointed. The pod would otherwise never run again, and a Job
//! that exits with 0 on SIGTERM would count as complete.

use std::time::Duration;

use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;

use super::{ContainerStep, PodWorker, Step};
use crate::context::Context;

/// The longest grace period that a pod gets when its node stops. It is Kubernetes' default for
/// pods, and leaves the node time to clean up before systemd kills it after 90 seconds.
pub const SHUTDOWN_GRACE_MAX: Duration = Duration::from_secs(30);

impl PodWorker {
    pub(crate) fn has_claim(&self) -> bool {
        let mut references = self.references.iter();
        references.any(|key| key.resource == PERSISTENT_VOLUME_CLAIMS)
    }

    /// Begins the termination. A pod that is already terminating ends as usual, but in time.
    pub(crate) fn shut_down(&mut self, context: &mut Context<'_>) {
        if matches!(self.step, Step::Preparing | Step::Running)
            && let Some(mut before) = self.checkpoint(context.now)
        {
            for (saved, container) in before.containers.iter_mut().zip(&self.containers) {
                if container.step == ContainerStep::Created {
                    saved.forget_first_start();
                }
            }
            self.before_shutdown = Some(Box::new(before));
        }
        self.begin_stop(self.pod.grace().min(SHUTDOWN_GRACE_MAX), context);
    }
}
