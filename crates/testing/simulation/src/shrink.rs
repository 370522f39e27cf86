//! Shrinks a failing plan: first to the fewest faults, then to shorter ones.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::plan::{Plan, PlannedFault};
use crate::planner::rounded;

/// The maximum number of plans that are tried. Each takes a whole run.
const ATTEMPTS_MAX: usize = 200;
/// A fault is not made shorter than this, because little happens in less time.
const DURATION_MIN: Duration = Duration::from_millis(10);

/// Up to this number of faults, it is cheap to try each of them.
const FEW_FAULTS: usize = 8;

/// Runs plans, and returns the index of the first one that fails like the original.
pub(crate) type FirstFailing<'a> = &'a mut dyn FnMut(&[Plan]) -> Option<usize>;

/// Returns the last plan that `first_failing` has chosen, or else the original. The result depends
/// only on which plans fail.
pub(crate) fn shrink(plan: Plan, first_failing: FirstFailing<'_>) -> Plan {
    let mut shrinker = Shrinker {
        tried: BTreeSet::from([plan.clone()]),
        plan,
        first_failing,
    };
    shrinker.adopt(vec![Plan::default()]);
    shrinker.remove_kinds();
    shrinker.remove_stretches();
    shrinker.keep_at_most_one();
    shrinker.remove_faults();
    for index in 0..shrinker.plan.faults().len() {
        shrinker.shorten(index);
    }
    shrinker.plan
}

struct Shrinker<'a> {
    plan: Plan,
    /// The original plan, and all that were tried since.
    tried: BTreeSet<Plan>,
    first_failing: FirstFailing<'a>,
}

impl Shrinker<'_> {
    /// Adopts the first candidate that fails. Returns whether there was one.
    fn adopt(&mut self, mut candidates: Vec<Plan>) -> bool {
        candidates.retain(|candidate| !self.tried.contains(candidate));
        candidates.truncate((ATTEMPTS_MAX + 1).saturating_sub(self.tried.len()));
        let found = (self.first_failing)(&candidates);
        if let Some(index) = found {
            self.plan = candidates[index].clone();
            // Whether the later ones have run depends on the threads, so they don't count.
            candidates.truncate(index + 1);
        }
        self.tried.extend(candidates);
        found.is_some()
    }

    /// Tries to do without each kind of fault.
    fn remove_kinds(&mut self) {
        while self.plan.faults().len() > FEW_FAULTS {
            let mut candidates = Vec::new();
            let mut left = self.plan.faults().to_vec();
            while let Some(last) = left.pop() {
                let is_other = |other: &PlannedFault| !other.fault.is_same_kind(&last.fault);
                left.retain(is_other);
                let mut faults = self.plan.faults().to_vec();
                faults.retain(is_other);
                candidates.push(Plan::of_valid(faults));
            }
            if !self.adopt(candidates) {
                return;
            }
        }
    }

    /// Tries to do without each half of a long plan, then each quarter, and so on.
    fn remove_stretches(&mut self) {
        let mut length = self.plan.faults().len() / 2;
        while length > 1 && self.plan.faults().len() > FEW_FAULTS {
            let faults = self.plan.faults();
            let without = |start: usize| {
                let after = faults.get(start + length..).unwrap_or_default();
                Plan::of_valid([&faults[..start], after].concat())
            };
            let candidates = (0..faults.len()).step_by(length).map(without).collect();
            if !self.adopt(candidates) {
                length /= 2;
            }
        }
    }

    /// Most bugs need a single fault. Removing the others one by one could stop short of it,
    /// because each removal changes the timing of the rest of the run.
    fn keep_at_most_one(&mut self) {
        // The latest faults are the closest to the failure.
        let faults = self.plan.faults().iter().rev().take(FEW_FAULTS);
        let singles = faults.map(|fault| Plan::of_valid(vec![fault.clone()]));
        let candidates = singles.collect();
        self.adopt(candidates);
    }

    fn remove_faults(&mut self) {
        let mut start = 0;
        loop {
            let before = self.plan.faults().to_vec();
            let without = |offset: usize| {
                let mut faults = before.clone();
                faults.remove((start + offset) % before.len());
                Plan::of_valid(faults)
            };
            if !self.adopt((0..before.len()).map(without).collect()) {
                return;
            }
            // Continue after the removed fault, because the earlier ones have just proved needed.
            let pairs = before.iter().zip(self.plan.faults());
            start = pairs.take_while(|(old, new)| old == new).count();
        }
    }

    fn shorten(&mut self, index: usize) {
        loop {
            let duration = self.plan.faults()[index].duration;
            let with = |duration: Duration| {
                let mut faults = self.plan.faults().to_vec();
                faults[index].duration = duration;
                Plan::of_valid(faults)
            };
            let candidates = [duration / 10, duration / 2]
                .into_iter()
                .map(rounded)
                .filter(|shorter| *shorter >= DURATION_MIN)
                .map(with)
                .collect();
            if !self.adopt(candidates) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: &str = "pause a at 1s for 20s; crash b at 2s; pause c at 3s for 8s; \
        crash d at 4s; crash e at 5s";

    /// Returns the smallest plan, and the plans that were tried.
    fn shrunk(plan: &str, fails: impl Fn(&Plan) -> bool) -> (String, Vec<Plan>) {
        let mut tried = Vec::new();
        let smallest = shrink(plan.parse().unwrap(), &mut |plans: &[Plan]| {
            plans.iter().position(|plan| {
                tried.push(plan.clone());
                fails(plan)
            })
        });
        (smallest.to_string(), tried)
    }

    fn lasts(plan: &Plan, fault: &str, seconds: u64) -> bool {
        plan.faults()
            .iter()
            .any(|one| one.fault.to_string() == fault && one.duration.as_secs() >= seconds)
    }

    #[test]
    fn a_failure_that_needs_no_fault_takes_one_attempt() {
        let (smallest, tried) = shrunk(PLAN, |_| true);
        assert_eq!(smallest, "no faults");
        assert_eq!(tried.len(), 1);
    }

    #[test]
    fn only_the_faults_that_are_needed_remain_and_they_get_shorter() {
        let (smallest, tried) = shrunk(PLAN, |plan| {
            lasts(plan, "pause a", 3) && lasts(plan, "crash d", 0)
        });
        assert_eq!(smallest, "pause a at 1s for 5s; crash d at 4s");
        assert_eq!(tried.iter().collect::<BTreeSet<_>>().len(), tried.len());
    }

    #[test]
    fn a_single_fault_is_found_even_if_no_single_removal_fails() {
        let (smallest, _) = shrunk(PLAN, |plan| {
            plan.faults().len() == 1 && lasts(plan, "pause c", 0)
        });
        assert_eq!(smallest, "pause c at 3s for 10ms");
    }

    #[test]
    fn hundreds_of_faults_shrink_to_the_two_that_matter() {
        let pair = |pod| format!("crash p{pod} at {pod}s; pause p{pod} at {pod}s for 1s");
        let faults: Vec<String> = (0..200).map(pair).collect();
        let (smallest, _) = shrunk(&faults.join("; "), |plan| {
            lasts(plan, "crash p7", 0) && lasts(plan, "crash p150", 0)
        });
        assert_eq!(smallest, "crash p7 at 7s; crash p150 at 150s");
    }

    #[test]
    fn a_plan_that_cannot_shrink_stays_and_the_attempts_are_limited() {
        let faults: Vec<String> = (0..64)
            .map(|pod| format!("pause p{pod} at 1s for 9s"))
            .collect();
        let plan = faults.join("; ");
        let (smallest, tried) = shrunk(&plan, |_| false);
        assert_eq!(smallest, plan);
        assert_eq!(tried.len(), ATTEMPTS_MAX);
    }
}
