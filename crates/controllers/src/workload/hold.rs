//! The back-off of a set whose pods fail at once. Without it, a node that refuses them would get
//! new pods without end.
//!
//! Kubernetes has this for DaemonSets and Jobs; the waits are a DaemonSet's.

use std::time::Duration;

use coracle_api::{Object, Revision};
use coracle_base::{Backoff, Instant, Now};

use crate::pod::PodEntry;

/// A pod that fails within this age counts as failing at once. Its replacement would probably fail
/// too.
const AT_ONCE: Duration = Duration::from_mins(1);
/// The first pod that fails at once is replaced at once, the next ones after these waits.
const INITIAL: Duration = Duration::from_secs(1);
const MAX: Duration = Duration::from_mins(15);

/// The record of pods that failed at once. It may be lost: then the waits begin anew.
#[derive(Debug, Default)]
pub(crate) struct Hold {
    /// The set's generation: another template, or another number of pods, is tried without a wait.
    generation: i64,
    /// The last change of a pod that failed at once.
    seen: Revision,
    /// From the first failure on; with the time of the last one.
    backoff: Option<(Backoff, Instant)>,
    until: Instant,
}

impl Hold {
    /// Whether a failure still counts towards the next wait.
    pub(crate) fn is_recent(&self, now: Now) -> bool {
        self.backoff
            .is_some_and(|(_, last)| now.mono.saturating_since(last) <= MAX * 2)
    }

    /// Takes note of the set's pods. The answer is how long no pod is created, and the name of a
    /// pod whose failure is news.
    pub(crate) fn note(
        &mut self,
        now: Now,
        set: &Object,
        pods: &[PodEntry],
    ) -> Option<(Duration, Option<String>)> {
        let generation = set.metadata().generation;
        let is_over = self.backoff.is_some() && !self.is_recent(now);
        if self.generation != generation || is_over {
            *self = Self {
                generation,
                seen: self.seen,
                ..Self::default()
            };
        }
        let failed_at_once = |entry: &&PodEntry| {
            let created = entry.object.metadata().creation_timestamp;
            entry.pod.status.phase == "Failed"
                && !entry.is_going()
                && created.is_some_and(|created| now.wall.saturating_since(created) <= AT_ONCE)
        };
        let last = pods
            .iter()
            .filter(failed_at_once)
            .max_by_key(|entry| entry.object.revision());
        let news = last.filter(|entry| entry.object.revision() > self.seen);
        self.seen = news.map_or(self.seen, |entry| entry.object.revision());
        // Pods that were created together fail together, which counts once.
        let counts = news.filter(|_| self.until <= now.mono);
        if counts.is_some() {
            let wait = match &mut self.backoff {
                Some((backoff, last)) => {
                    *last = now.mono;
                    backoff.next_wait()
                }
                none => {
                    *none = Some((Backoff::new(INITIAL, MAX), now.mono));
                    Duration::ZERO
                }
            };
            self.until = now.mono + wait;
        }
        let left = self.until.saturating_since(now.mono);
        (!left.is_zero()).then(|| {
            (
                left,
                counts.map(|entry| entry.object.key().name.to_string()),
            )
        })
    }
}
