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

use coracle_api::events::{EventType, incident};
use coracle_api::phrases;
use coracle_runtime::{ContainerId, Exit};

use super::{ContainerStep, PodWorker, Step};
use crate::checkpoint::Save;
use crate::context::Context;
use crate::reasons;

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

    /// Notes, after [`Self::shut_down`], that the running containers have data to save. The next
    /// agent reports those that have not finished.
    pub(crate) fn begin_save(&mut self) {
        let Some(before) = &mut self.before_shutdown else {
            return;
        };
        for saved in before.containers.iter_mut().filter(|it| it.is_interrupted) {
            saved.save = Some(Save::Unfinished);
        }
    }

    /// Records what an exit means for the container's save, if it had begun one.
    pub(super) fn end_save(&mut self, id: &ContainerId, exit: &Exit, context: &mut Context<'_>) {
        let Some(before) = &mut self.before_shutdown else {
            return;
        };
        let mut containers = before.containers.iter_mut().zip(&self.containers);
        let Some((saved, container)) = containers.find(|(saved, container)| {
            let is_saving = saved.save.is_some() && container.is_alive();
            is_saving && saved.name == id.container && saved.instance == Some(id.instance)
        }) else {
            return;
        };
        let is_unknown = exit.reason.as_deref() == Some(reasons::CONTAINER_STATUS_UNKNOWN);
        if exit.code == Exit::KILLED && !is_unknown {
            let message = phrases::SAVE_CUT_SHORT.into();
            let reason = incident::SAVE_CUT_SHORT;
            container.event(&self.pod, context, EventType::Warning, reason, message);
        } else {
            saved.save = is_unknown.then_some(Save::Unobserved);
        }
    }
}
