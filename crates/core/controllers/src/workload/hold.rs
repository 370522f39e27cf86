//! Backoff for a set whose pods fail immediately. Without it, a node that rejects them would be
//! sent new pods endlessly.
//!
//! Kubernetes does this for DaemonSets and Jobs; the delays are those of a DaemonSet.

use std::time::Duration;

use coracle_api::typed::PodStatus;
use coracle_api::workload::end::VOLUME_FAILOVER;
use coracle_api::workload::pod::DISRUPTION_TARGET;
use coracle_api::{Fields, Object, Revision};
use coracle_base::{Backoff, Instant, Now};

use crate::pod::PodEntry;

/// A pod that fails before this age counts as failing immediately. Its replacement would probably
/// fail too.
const EARLY_FAILURE_WINDOW: Duration = Duration::from_mins(1);
/// The initial delay. The first pod that fails immediately is replaced without delay; later ones
/// wait from this long up to `MAX`.
const INITIAL: Duration = Duration::from_secs(1);
const MAX: Duration = Duration::from_mins(15);

/// The record of pods that failed immediately. If it is lost, the backoff starts over.
#[derive(Debug, Default)]
pub(crate) struct Hold {
    /// The set's generation. A new template or replica count is tried without delay.
    generation: i64,
    /// The revision of the most recent pod that failed immediately.
    seen: Revision,
    /// The backoff and the time of the last failure; `None` before the first failure.
    backoff: Option<(Backoff, Instant)>,
    until: Instant,
}

impl Hold {
    /// Whether the last failure is recent enough to affect the next delay.
    pub(crate) fn is_recent(&self, now: Now) -> bool {
        self.backoff
            .is_some_and(|(_, last)| now.mono.saturating_since(last) <= MAX * 2)
    }

    /// Records the set's failed pods. While backing off, returns the remaining delay, and the name
    /// of the pod that caused it if that failure is new.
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
        let failed_early = |entry: &&PodEntry| {
            let created = entry.object.metadata().creation_timestamp;
            entry.pod.status.phase == "Failed"
                && !entry.is_terminating()
                && created.is_some_and(|created| {
                    now.wall.saturating_since(created) <= EARLY_FAILURE_WINDOW
                })
                && !is_failed_over(entry)
        };
        let last = pods
            .iter()
            .filter(failed_early)
            .max_by_key(|entry| entry.object.revision());
        let new_failure = last.filter(|entry| entry.object.revision() > self.seen);
        self.seen = new_failure.map_or(self.seen, |entry| entry.object.revision());
        // Pods that were created together fail together, so failures during a delay do not extend
        // it.
        let counts = new_failure.filter(|_| self.until <= now.mono);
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

/// Whether the pod was failed so that its volume can move. Its replacement runs on another node, so
/// it is not likely to fail too.
fn is_failed_over(entry: &PodEntry) -> bool {
    const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);
    let pod = entry.object.fields(STATUS);
    let conditions = PodStatus(&pod["status"]).conditions();
    conditions.of_type(DISRUPTION_TARGET).reason() == VOLUME_FAILOVER
}
