//! The pods of a run as they come and go. A fault that names a workload picks its pods here.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::Uid;
use coracle_base::Rng;
use coracle_runtime::FaultTarget;

use crate::application::PlacedPod;
use crate::disruption::Disruption;
use crate::trigger::Call;

/// The number of failures after which the pods of a Job are no longer picked. Its backoff doubles
/// with each, and even a correct Job gives up in the end.
const JOB_FAILURES_MAX: u64 = 3;

#[derive(Default)]
pub(crate) struct Roster {
    pods: BTreeMap<FaultTarget, Entry>,
    /// The number of failed containers, by the owner of their pod.
    failures: BTreeMap<Uid, u64>,
}

struct Entry {
    pod: PlacedPod,
    running_containers: usize,
    /// `None` once [`Roster::take_starts`] has reported the pod.
    calls: Option<BTreeMap<Call, u64>>,
}

/// What the new pods of one workload have done.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    /// Stands for the next of those pods.
    pub(crate) pod: PlacedPod,
    /// The most calls of each kind that one of them has made.
    pub(crate) calls: BTreeMap<Call, u64>,
}

impl Roster {
    pub(crate) fn add(&mut self, pod: PlacedPod) {
        // A pod with the same name may still run on a node that is cut off.
        let earlier = self.pods.get(&pod.target);
        let entry = Entry {
            running_containers: earlier.map_or(0, |entry| entry.running_containers),
            calls: Some(BTreeMap::new()),
            pod,
        };
        self.pods.insert(entry.pod.target.clone(), entry);
    }

    pub(crate) fn pod(&self, name: &FaultTarget) -> Option<&PlacedPod> {
        self.pods.get(name).map(|entry| &entry.pod)
    }

    pub(crate) fn covers(&self, target: &FaultTarget, pod: &FaultTarget) -> bool {
        target == pod || self.pod(pod).is_some_and(|pod| pod.is_covered_by(target))
    }

    pub(crate) fn add_call(&mut self, pod: &FaultTarget, call: Call) {
        let Some(entry) = self.pods.get_mut(pod) else {
            return;
        };
        entry.running_containers += usize::from(call == Call::Start);
        if let Some(calls) = &mut entry.calls {
            *calls.entry(call).or_default() += 1;
        }
    }

    pub(crate) fn add_exit(&mut self, pod: &FaultTarget, code: i32) {
        let Some(entry) = self.pods.get_mut(pod) else {
            return;
        };
        entry.running_containers = entry.running_containers.saturating_sub(1);
        if code != 0
            && let Some(owner) = &entry.pod.owner
        {
            *self.failures.entry(owner.clone()).or_default() += 1;
        }
    }

    /// Handles the crash of a node, which reports no exits.
    pub(crate) fn lose_node(&mut self, node: &FaultTarget) {
        for entry in self.pods.values_mut() {
            if entry.pod.is_covered_by(node) {
                entry.running_containers = 0;
            }
        }
    }

    /// Returns what the pods that were placed since the previous call have done.
    pub(crate) fn take_starts(&mut self) -> Vec<Start> {
        let mut starts: BTreeMap<FaultTarget, Start> = BTreeMap::new();
        for entry in self.pods.values_mut() {
            for (call, count) in entry.calls.take().unwrap_or_default() {
                let start = starts
                    .entry(entry.pod.group.clone())
                    .or_insert_with(|| Start {
                        pod: entry.pod.successor(),
                        calls: BTreeMap::new(),
                    });
                let most = start.calls.entry(call).or_default();
                *most = count.max(*most);
            }
        }
        starts.into_values().collect()
    }

    fn running(&self, target: &FaultTarget) -> Vec<&PlacedPod> {
        let running = self
            .pods
            .values()
            .filter(|entry| entry.running_containers > 0);
        running
            .map(|entry| &entry.pod)
            .filter(|pod| pod.is_covered_by(target))
            .collect()
    }

    /// Returns the groups of the running pods that a fault applies to.
    pub(crate) fn groups_under(&self, fault: &Disruption) -> BTreeSet<FaultTarget> {
        let pods = fault
            .targets()
            .into_iter()
            .flat_map(|target| self.running(target));
        pods.map(|pod| pod.group.clone()).collect()
    }

    /// Returns whether a fault names a pod whose Job has failed often enough.
    pub(crate) fn is_excessive(&self, fault: &Disruption) -> bool {
        let mut pods = fault
            .targets()
            .into_iter()
            .filter_map(|target| self.pod(target));
        pods.any(|pod| {
            let failures = pod
                .owner
                .as_ref()
                .and_then(|owner| self.failures.get(owner));
            failures.is_some_and(|failures| {
                pod.retries
                    .is_some_and(|retries| *failures >= retries.min(JOB_FAILURES_MAX))
            })
        })
    }

    /// Replaces each workload in a fault with one of its running pods, which is `preferred` if
    /// possible. Returns `None` if there are too few.
    pub(crate) fn pick(
        &self,
        fault: &Disruption,
        preferred: Option<&FaultTarget>,
        mut rng: Rng,
    ) -> Option<Disruption> {
        let mut picked = fault.clone();
        let mut taken = fault.targets();
        for target in picked.targets_mut() {
            if !matches!(target, FaultTarget::Workload(_)) {
                continue;
            }
            let mut pods = self.running(target);
            pods.retain(|pod| !taken.contains(&&pod.target));
            let index = pods.iter().position(|pod| Some(&pod.target) == preferred);
            let index = index.unwrap_or_else(|| rng.below(pods.len().max(1) as u64) as usize);
            let pod = *pods.get(index)?;
            taken.push(&pod.target);
            target.clone_from(&pod.target);
        }
        Some(picked)
    }

    /// Turns a fault on all pods of a workload into one for each that is running.
    pub(crate) fn expand(&self, fault: &Disruption) -> Vec<Disruption> {
        let targets = fault.targets();
        let Some(index) = targets
            .iter()
            .position(|target| matches!(target, FaultTarget::AllPods(_)))
        else {
            return vec![fault.clone()];
        };
        let mut pods = self.running(targets[index]);
        // No link leads from a pod to itself.
        pods.retain(|pod| !targets.contains(&&pod.target));
        let faults = pods.into_iter().flat_map(|pod| {
            let mut single = fault.clone();
            *single.targets_mut()[index] = pod.target.clone();
            self.expand(&single)
        });
        faults.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::Topology;

    #[test]
    fn a_workload_stands_for_its_running_pods_and_no_link_leads_from_a_pod_to_itself() {
        let mut roster = Roster::default();
        for pod in Topology::example().pods {
            roster.add(pod.clone());
            roster.add_call(&pod.target, Call::Start);
        }
        roster.lose_node(&FaultTarget::node("a"));
        let preferred = FaultTarget::pod("db-2");
        for receiver in ["statefulset/db", "statefulset/db/*"] {
            let fault = format!("partition statefulset/db from {receiver}")
                .parse()
                .unwrap();
            let picked = roster.pick(&fault, Some(&preferred), Rng::seeded(1));
            let expected: Disruption = "partition db-2 from db-1".parse().unwrap();
            assert_eq!(roster.expand(&picked.unwrap()), [expected]);
        }
        let idle = "crash cronjob/report".parse().unwrap();
        assert_eq!(roster.pick(&idle, None, Rng::seeded(1)), None);
    }
}
