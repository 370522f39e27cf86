//! Pauses and resumes a pod, which the driver does for a backup and for a sleep.
//!
//! A paused pod cannot answer a probe or save its data, and must not be restarted or killed for
//! that. So the agent does not advance the pod while it is paused, and afterwards postpones its
//! deadlines by the length of the pause.

use coracle_base::Instant;

use super::{PodWorker, Step};

impl PodWorker {
    pub(crate) fn is_paused(&self) -> bool {
        self.paused_at.is_some()
    }

    pub(crate) fn pause(&mut self, now: Instant) {
        self.paused_at.get_or_insert(now);
        for container in &mut self.containers {
            container.abandon_probes();
        }
    }

    pub(crate) fn resume(&mut self, now: Instant) {
        let Some(paused_at) = self.paused_at.take() else {
            return;
        };
        let lost = now.saturating_since(paused_at);
        if let Step::Stopping { deadline } = &mut self.step {
            *deadline = *deadline + lost;
        }
        for container in &mut self.containers {
            container.postpone(lost);
        }
    }
}
