//! A pod that the driver has paused for a backup.
//!
//! It cannot answer a probe or save its data, and is not to blame for that. So the agent leaves it
//! alone, and afterwards gives it back the time that it has lost.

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
