//! Terminates a pod because its node is stopping.
//!
//! The containers get their `preStop` hooks, signals and grace period as in a deletion. But their
//! exits are neither reported nor checkpointed. The pod would otherwise never run again, and a Job
//! that exits with 0 on SIGTERM would count as complete.
//!
//! The checkpoint only marks the containers as interrupted. If the agent's process is killed during
//! the shutdown, the next agent may find them exited, and the mark tells it that the shutdown was
//! the cause.

use std::time::Duration;

use super::{ContainerStep, PodWorker, Step};
use crate::context::Context;

impl PodWorker {
    /// Returns whether [`Self::shut_down`] has ended a pod that runs again when the node is back.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.before_shutdown.is_some()
    }

    /// Returns whether the node has killed a container since [`Self::shut_down`].
    pub(crate) fn was_killed(&self) -> bool {
        self.was_killed
    }

    /// Begins to stop the pod, within `grace`. A pod that was already terminating ends for good as
    /// usual, but its remaining grace period is limited to `grace` too.
    pub(crate) fn shut_down(&mut self, grace: Duration, context: &mut Context<'_>) {
        self.was_killed = false;
        if matches!(self.step, Step::Preparing | Step::Running)
            && let Some(mut before) = self.checkpoint(context.now)
        {
            for (saved, container) in before.containers.iter_mut().zip(&self.containers) {
                if container.step == ContainerStep::Created {
                    saved.forget_first_start();
                }
                saved.is_interrupted = container.is_alive();
            }
            self.before_shutdown = Some(Box::new(before));
        }
        self.begin_stop(grace, context);
    }
}
