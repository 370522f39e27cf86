//! `spec.behavior`: stabilization windows, and policies that limit the rate of change.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::Duration;

use coracle_api::typed::{
    HPAScalingRules, HorizontalPodAutoscalerBehavior, HorizontalPodAutoscalerSpec,
};
use coracle_base::Instant;

/// The maximum number of entries in each series. The longest window has 240 rounds, and each change
/// to the spec adds one.
const ENTRIES_MAX: usize = 512;
const SCALE_DOWN_WINDOW_SECONDS: i64 = 300;

/// The reason and the message of a condition.
type Verdict = (&'static str, &'static str);

/// Timestamped numbers, oldest first.
#[derive(Debug, Default)]
struct Series(VecDeque<(Instant, i64)>);

impl Series {
    fn push(&mut self, number: i64, now: Instant) {
        if self.0.len() == ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, number));
    }

    fn within(&self, seconds: i64, now: Instant) -> impl Iterator<Item = i64> {
        let window = Duration::from_secs(seconds.unsigned_abs());
        self.0
            .iter()
            .rev()
            .take_while(move |(at, _)| now.saturating_since(*at) < window)
            .map(|(_, number)| *number)
    }
}

/// An autoscaler's recent proposals and changes.
#[derive(Debug, Default)]
pub(super) struct History {
    proposals: Series,
    changes: Series,
}

impl History {
    pub(super) fn note_change(&mut self, replicas: i64, now: Instant) {
        self.changes.push(replicas, now);
    }

    pub(super) fn undo_change(&mut self) {
        self.changes.0.pop_back();
    }

    /// Moves from the current size only as far as all proposals in the stabilization window agree.
    pub(super) fn stabilize(
        &mut self,
        behavior: HorizontalPodAutoscalerBehavior<'_>,
        current: i64,
        proposal: i64,
        now: Instant,
    ) -> (i64, Verdict) {
        // Seed the window with the current size, so that a new history cannot scale down
        // immediately.
        if self.proposals.0.is_empty() {
            self.proposals.push(current, now);
        }
        let recent = |rules: HPAScalingRules<'_>, default| {
            self.proposals
                .within(rules.stabilization_window_seconds().unwrap_or(default), now)
        };
        let lowest = recent(behavior.scale_up(), 0).fold(proposal, i64::min);
        let highest =
            recent(behavior.scale_down(), SCALE_DOWN_WINDOW_SECONDS).fold(proposal, i64::max);
        self.proposals.push(proposal, now);
        let stable = current.clamp(lowest, highest);
        let verdict = match stable.cmp(&proposal) {
            Ordering::Equal => ("ReadyForNewScale", "recommended size matches current size"),
            Ordering::Less => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            ),
            Ordering::Greater => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            ),
        };
        (stable, verdict)
    }

    /// Keeps a size within `minReplicas`, `maxReplicas` and the policies.
    pub(super) fn limit(
        &self,
        spec: HorizontalPodAutoscalerSpec<'_>,
        current: i64,
        desired: i64,
        now: Instant,
    ) -> (i64, Verdict) {
        let least = spec.min_replicas().unwrap_or(1);
        let most = spec.max_replicas();
        // Without a behavior, Kubernetes at most doubles the size, but always allows four replicas.
        let ceiling = self
            .reach(spec.behavior().scale_up(), 1, current, now)
            .unwrap_or((2 * current).max(4));
        let floor = self
            .reach(spec.behavior().scale_down(), -1, current, now)
            .unwrap_or(0);
        if desired > ceiling && ceiling < most {
            (
                ceiling,
                (
                    "ScaleUpLimit",
                    "the desired replica count is increasing faster than the maximum scale rate",
                ),
            )
        } else if desired > most {
            (
                most,
                (
                    "TooManyReplicas",
                    "the desired replica count is more than the maximum replica count",
                ),
            )
        } else if desired < floor && floor > least {
            (
                floor,
                (
                    "ScaleDownLimit",
                    "the desired replica count is decreasing faster than the maximum scale rate",
                ),
            )
        } else if desired < least {
            (
                least,
                (
                    "TooFewReplicas",
                    "the desired replica count is less than the minimum replica count",
                ),
            )
        } else {
            (
                desired,
                (
                    "DesiredWithinRange",
                    "the desired count is within the acceptable range",
                ),
            )
        }
    }

    /// Returns the furthest size that the policies allow: upward if `sign` is 1, downward if it is
    /// -1. Returns `None` if there are no policies.
    fn reach(
        &self,
        rules: HPAScalingRules<'_>,
        sign: i64,
        current: i64,
        now: Instant,
    ) -> Option<i64> {
        let distances = rules.policies().map(|policy| {
            let changed: i64 = self.changes.within(policy.period_seconds(), now).sum();
            // A policy applies to the size at the start of its period, so recent changes are
            // subtracted.
            let start = (current - changed).clamp(0, i32::MAX.into());
            let value = policy.value();
            let step = if policy.r#type() == "Percent" {
                (start * value + 99) / 100
            } else {
                value
            };
            (step - sign * (current - start)).max(0)
        });
        let distance = match rules.select_policy().unwrap_or_default() {
            "Disabled" => 0,
            "Min" => distances.min()?,
            _ => distances.max()?,
        };
        Some(current + sign * distance)
    }
}
