//! While only rollouts change Deployments, each keeps its `maxSurge` and `maxUnavailable`. That
//! holds for any behaviour of the new containers, and under any fault.
//!
//! The nodes' runtimes decide availability, not the statuses. Failed members change nothing here.
//! Pods lost with a node are not the rollout's fault. They may be missing until they are replaced,
//! but not again afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::{DEPLOYMENTS, PODS, REPLICA_SETS};
use coracle_api::{Object, Uid};
use coracle_base::{Now, Timestamp};
use coracle_store::{Change, View};
use serde_json::Value;

use super::replica_limits::is_active;
use super::serving::Serving;
use super::stand_ins::has_stand_in;
use super::{Broken, Checked};

/// The minimum time for which a failure excuses missing pods. Decisions from before the failure may
/// still be in flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct RolloutLimits {
    /// Whether the limits currently apply, which requires that no client changes replica counts.
    pub(crate) hold: bool,
    /// For each Deployment, the ready pods that were lost with their node and not yet made up for,
    /// and when.
    lost: BTreeMap<Uid, BTreeMap<Uid, Timestamp>>,
    /// The pods that have had a stand-in, and when their mark was removed.
    stood_in_for: BTreeMap<Uid, Option<Timestamp>>,
}

impl RolloutLimits {
    /// Whether a pod is left out of the surge. Like a deleted pod, one that has a stand-in may still
    /// be running. Once its mark is removed, its set needs another step to delete any surplus.
    fn is_stood_in_for(&mut self, now: Timestamp, pod: &Object) -> bool {
        let Some(uid) = &pod.metadata().uid else {
            return false;
        };
        if has_stand_in(pod) {
            self.stood_in_for.insert(uid.clone(), None);
            return true;
        }
        let unmarked_at = self.stood_in_for.get_mut(uid);
        unmarked_at.is_some_and(|at| now < *at.get_or_insert(now) + IN_FLIGHT_GRACE)
    }

    /// Checks every Deployment if a pod or one of its owners has changed.
    pub(super) fn changed(
        &mut self,
        now: Now,
        view: &View,
        serving: &Serving,
        changes: &[Change],
    ) -> Checked {
        let matters = |change: &Change| {
            let resource = change.object().map(|object| &object.key().resource);
            resource.is_some_and(|resource| [PODS, REPLICA_SETS, DEPLOYMENTS].contains(resource))
        };
        if changes.iter().any(matters) {
            self.check(now, view, serving)
        } else {
            Ok(())
        }
    }

    /// Checks every Deployment.
    pub(super) fn check(&mut self, now: Now, view: &View, serving: &Serving) -> Checked {
        if !self.hold {
            return Ok(());
        }
        view.list(&DEPLOYMENTS, None)
            .try_for_each(|deployment| self.one(now.wall, view, serving, deployment))
    }

    /// Records the ready pods that are lost with a node.
    pub(super) fn node_lost(&mut self, now: Now, node: &str, view: &View, serving: &Serving) {
        let owner = |object: &Object| {
            object
                .metadata()
                .controller()
                .map(|owner| owner.uid.clone())
        };
        for pod in view
            .list(&PODS, None)
            .filter(|pod| pod.attribute("spec.nodeName") == node)
        {
            let deployment = owner(pod).and_then(|set| owner(view.by_uid(&set)?));
            let (Some(deployment), Some(uid)) = (deployment, &pod.metadata().uid) else {
                continue;
            };
            if serving.ready_since(now.wall, pod).is_some() {
                self.lost
                    .entry(deployment)
                    .or_default()
                    .insert(uid.clone(), now.wall);
            }
        }
    }

    fn one(
        &mut self,
        now: Timestamp,
        view: &View,
        serving: &Serving,
        deployment: &Object,
    ) -> Checked {
        let spec = &deployment.value(None)["spec"];
        let Some(uid) = &deployment.metadata().uid else {
            return Ok(());
        };
        let rolling = &spec["strategy"]["rollingUpdate"];
        if rolling.is_null() {
            return Ok(());
        }
        let replicas = spec["replicas"].as_u64().unwrap_or(1);
        let surge = share(&rolling["maxSurge"], replicas, u64::div_ceil);
        let unavailable = share(&rolling["maxUnavailable"], replicas, |a, b| a / b);
        // Both cannot be zero, or the rollout could never make progress.
        let unavailable = if surge == 0 {
            unavailable.max(1)
        } else {
            unavailable
        };
        let min_ready = Duration::from_secs(spec["minReadySeconds"].as_u64().unwrap_or(0));
        let sets = view
            .owned_by(uid)
            .filter_map(|set| set.metadata().uid.as_ref());
        let pods = sets
            .flat_map(|set| view.owned_by(set))
            .filter(|pod| is_active(pod));
        let pods: Vec<_> = pods.collect();
        let stand_ins = pods
            .iter()
            .filter(|pod| self.is_stood_in_for(now, pod))
            .count() as u64;
        // Find out which pods are available. The API counts from the start of the second in which a
        // pod became ready.
        let pods: BTreeMap<Option<&Uid>, Option<Timestamp>> = pods
            .into_iter()
            .map(|pod| {
                let ready_since = serving.ready_since(now, pod);
                let available_at = ready_since.map(|since| since.truncate_to_secs() + min_ready);
                (
                    pod.metadata().uid.as_ref(),
                    available_at.filter(|at| *at <= now),
                )
            })
            .collect();
        let active = pods.len() as u64 - stand_ins;
        let available = pods.values().flatten().count() as u64;
        let missing = replicas.saturating_sub(available + unavailable) as usize;
        let lost = self.lost.entry(uid.clone()).or_default();
        if active > replicas + surge || missing > lost.len() {
            let name = &deployment.key().name;
            let lost = lost.len();
            let violation = format!(
                "Deployment {name} has {active} pods, {available} of them available, and is to have {replicas} + {surge} - {unavailable}; \
                 nodes took {lost}"
            );
            return Err(Broken {
                property: "rollout limits",
                violation,
            });
        }
        // A pod with a stale status looks available to controllers until it recovers or is gone.
        // And one that has just recovered may be deleted by a decision from before that.
        let is_past = |at: Timestamp| at + IN_FLIGHT_GRACE < now;
        let is_over = |(pod, lost_at): &(&Uid, &Timestamp)| {
            let available_since = pods.get(&Some(*pod));
            is_past(**lost_at) && available_since.is_none_or(|since| since.is_some_and(is_past))
        };
        let mut over: Vec<Uid> = lost
            .iter()
            .filter(is_over)
            .map(|(pod, _)| pod.clone())
            .collect();
        // Drop recovered pods first. If one stayed in place of a deleted pod, its next loss would
        // not count.
        over.sort_by_key(|pod| !pods.contains_key(&Some(pod)));
        let has_just_recovered = |pod: &&Uid| {
            let available_since = pods.get(&Some(*pod)).copied().flatten();
            available_since.is_some_and(|since| !is_past(since))
        };
        let just_recovered = lost.keys().filter(has_just_recovered).count();
        over.truncate(lost.len().saturating_sub(missing + just_recovered));
        lost.retain(|pod, _| !over.contains(pod));
        Ok(())
    }
}

/// Resolves an absolute number or a percentage of `of`.
fn share(value: &Value, of: u64, divide: impl Fn(u64, u64) -> u64) -> u64 {
    let percent = value
        .as_str()
        .and_then(|text| text.strip_suffix('%')?.parse::<u64>().ok());
    percent.map_or_else(
        || value.as_u64().unwrap_or(0),
        |percent| divide(percent * of, 100),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Propagation, TestCluster};

    #[test]
    fn a_pod_that_is_lost_twice_does_not_count_against_its_rollout() {
        // The order of the two pods' UIDs must not matter.
        for deleted in 0..2 {
            let mut c = TestCluster::members(1).nodes(1).build();
            c.apply("deployment/web replicas=2 maxUnavailable=0");
            c.run_until_converged();
            c.begin_rollout_checks();
            c.kill_node("node-1");

            // One pod recovers, and the replacement of the other finds no node.
            c.apply("node/node-1 spec.unschedulable=true");
            let pod = c.view().list(&PODS, None).nth(deleted).unwrap();
            let pod = format!("pod/{}", pod.key().name);
            c.delete(&pod, Propagation::Background);
            c.advance(2 * IN_FLIGHT_GRACE);
            c.restart_node("node-1");
            c.advance(Duration::from_mins(1));
            assert_eq!(c.running_containers("node-1"), 1);

            c.kill_node("node-1");
            // Any change of the Deployment runs the check.
            c.apply("deployment/web revisionHistoryLimit=5");
        }
    }
}
