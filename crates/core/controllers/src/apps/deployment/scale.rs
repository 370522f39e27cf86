//! Scaling of a resized or paused Deployment. Its sets grow and shrink proportionally, and the
//! rollout does not advance.

use std::cmp::Reverse;

use coracle_base::OrderBy as _;

use super::{Rollout, recreates, revision};

impl Rollout<'_> {
    /// Sizes the sets for the deployment's replicas.
    pub(super) fn scale(&mut self) {
        if !self.actions.is_empty() {
            // A set's annotations are being written. Resize it afterward, to avoid a conflict.
            return;
        }
        let active: Vec<usize> = (0..self.sets.len())
            .filter(|index| self.sets[*index].replicas > 0)
            .collect();
        match active.as_slice() {
            [] => {
                let latest = self.new.or_else(|| self.old().last());
                if let Some(index) = latest {
                    self.sets[index].target = self.replicas;
                }
            }
            [one] => self.sets[*one].target = self.replicas,
            _ if self.is_saturated() => {
                for index in self.old() {
                    self.sets[index].target = 0;
                }
            }
            _ if !recreates(self.value) => self.scale_in_proportion(active),
            _ => {}
        }
    }

    /// Whether the new set has all the desired replicas, and all of them are available.
    fn is_saturated(&self) -> bool {
        let Some(index) = self.new else { return false };
        let set = &self.sets[index];
        let desired = set
            .annotation(revision::DESIRED)
            .and_then(|text| text.parse().ok());
        set.replicas == self.replicas
            && desired == Some(self.replicas)
            && set.available() == self.replicas
    }

    fn scale_in_proportion(&mut self, mut active: Vec<usize>) {
        let allowed = if self.replicas > 0 {
            self.replicas + self.max_surge
        } else {
            0
        };
        let change = allowed
            - active
                .iter()
                .map(|index| self.sets[*index].replicas)
                .sum::<i64>();
        // Largest first. Among sets of equal size, the newest grows first and the oldest shrinks
        // first. Indexes are in order of age.
        active.order_by_key(|index| {
            let age = if change > 0 {
                -(*index as i64)
            } else {
                *index as i64
            };
            (Reverse(self.sets[*index].replicas), age)
        });
        let mut changed = 0;
        for index in &active {
            let share = self.share(*index, change, changed);
            self.sets[*index].target += share;
            changed += share;
        }
        // The largest set absorbs what rounding left over.
        if let Some(largest) = active.first() {
            let set = &mut self.sets[*largest];
            set.target = (set.target + change - changed).max(0);
        }
    }

    /// Returns a set's proportional part of `change`, of which `changed` is already assigned.
    fn share(&self, index: usize, change: i64, changed: i64) -> i64 {
        let set = &self.sets[index];
        if change == 0 || change == changed {
            return 0;
        }
        let remaining = change - changed;
        let fraction = if self.replicas == 0 {
            -set.replicas
        } else {
            let before = set
                .annotation(revision::MAX)
                .and_then(|text| text.parse::<i64>().ok())
                .filter(|n| *n > 0);
            let before = before
                .unwrap_or_else(|| self.sets.iter().map(|set| set.replicas).sum::<i64>().max(1));
            let exact = (set.replicas * (self.replicas + self.max_surge)) as f64 / before as f64;
            exact.round() as i64 - set.replicas
        };
        if change > 0 {
            fraction.min(remaining)
        } else {
            fraction.max(remaining)
        }
    }
}
