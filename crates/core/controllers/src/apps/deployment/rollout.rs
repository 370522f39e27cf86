//! The two rollout strategies: `RollingUpdate` and `Recreate`.

use coracle_api::typed::Workload;
use serde_json::Value;

use super::{Rollout, recreates, revision};
use crate::workload::share;

/// Returns `maxSurge` and `maxUnavailable` as numbers of pods. A percentage is rounded up for the
/// first and down for the second. Without surge, at least one pod may be unavailable, or the
/// rollout could never progress.
pub(crate) fn surge_and_unavailable(deployment: &Value, replicas: i64) -> (i64, i64) {
    if recreates(deployment) {
        return (0, 0);
    }
    let rolling = Workload(deployment).spec().strategy().rolling_update();
    let pods = |limit: &Value, up| {
        share(limit, replicas, up)
            .or_else(|| share(&"25%".into(), replicas, up))
            .unwrap_or(0)
    };
    let surge = pods(rolling.max_surge(), true);
    let unavailable = pods(rolling.max_unavailable(), false);
    if surge == 0 && unavailable == 0 {
        (0, 1)
    } else {
        (surge, unavailable)
    }
}

impl Rollout<'_> {
    /// Returns the number of replicas that the new set should have, given its current number.
    pub(super) fn size_of_new_set(&self, current: i64) -> i64 {
        if recreates(self.value) {
            return self.replicas;
        }
        // An old set may still have more pods than its size. Kubernetes ignores them, and so
        // briefly exceeds `maxSurge`.
        let surplus =
            |index: usize| (self.sets[index].status().replicas() - self.sets[index].target).max(0);
        let remaining =
            self.replicas + self.max_surge - self.total() - self.old().map(surplus).sum::<i64>();
        if remaining <= 0 {
            current
        } else {
            current + remaining.min(self.replicas - current).max(0)
        }
    }

    /// Takes one step of a rolling update. It scales the new set up if there is room, and otherwise
    /// scales the old sets down as far as availability allows.
    pub(super) fn roll(&mut self) {
        let existed = self.keep_revisions(true);
        if existed && self.actions.is_empty() && !self.grow() {
            self.shrink();
        }
        self.finish(existed);
    }

    /// Takes one step of a `Recreate` rollout. All old pods must be gone before the new set is
    /// created.
    pub(super) fn recreate(&mut self) {
        let old_has_pods = self.old().any(|index| self.sets[index].replicas > 0);
        if old_has_pods {
            self.keep_revisions(false);
            for index in self.old() {
                self.sets[index].target = 0;
            }
            return self.finish(true);
        }
        if self
            .old()
            .any(|index| revision::runs(self.context, &self.sets[index]))
        {
            return self.finish(true);
        }
        let existed = self.keep_revisions(true);
        if existed && self.actions.is_empty() {
            self.grow();
        }
        self.finish(existed);
    }

    fn finish(&mut self, existed: bool) {
        self.apply_targets();
        if existed && self.is_complete() {
            self.clean_up();
        }
        self.report_progress();
    }

    /// Sets the target size of the new set, and returns whether it changed.
    fn grow(&mut self) -> bool {
        let Some(index) = self.new else { return false };
        let current = self.sets[index].replicas;
        let target = if current > self.replicas {
            self.replicas
        } else {
            self.size_of_new_set(current)
        };
        self.sets[index].target = target;
        target != current
    }

    /// Scales the old sets down, removing unavailable replicas first and keeping enough pods
    /// available.
    fn shrink(&mut self) {
        let minimum = self.replicas - self.max_unavailable;
        let (new_size, new_available) = self.new.map_or((0, 0), |index| {
            (self.sets[index].replicas, self.sets[index].available())
        });
        // The new set's unavailable pods are subtracted, so that a broken template cannot take down
        // more old pods than allowed.
        let mut may_go = self.total() - minimum - (new_size - new_available);
        if may_go <= 0 {
            return;
        }
        for index in self.old() {
            let set = &mut self.sets[index];
            let broken = (set.target - set.available()).max(0).min(may_go);
            set.target -= broken;
            may_go -= broken;
        }
        let available: i64 = self.sets.iter().map(super::ReplicaSet::available).sum();
        let mut surplus = available - minimum;
        for index in self.old() {
            let set = &mut self.sets[index];
            let taken = set.target.min(surplus).max(0);
            set.target -= taken;
            surplus -= taken;
        }
    }

    /// Whether the rollout is complete and the status has observed the current generation.
    pub(super) fn is_complete(&self) -> bool {
        self.is_rolled_out()
            && Workload(self.value).status().observed_generation()
                >= self.object.metadata().generation
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_surge_of_any_percentage_is_a_count_of_replicas() {
        let rolling =
            serde_json::json!({"maxSurge": format!("{}%", i64::MAX), "maxUnavailable": 0});
        let deployment = serde_json::json!({"spec": {"strategy": {"rollingUpdate": rolling}}});
        assert_eq!(
            super::surge_and_unavailable(&deployment, 2),
            (i32::MAX.into(), 0)
        );
    }
}
