//! A ReplicaSet never has more pods than desired, even after a crash while it was creating them.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::resources::{PODS, REPLICA_SETS};
use coracle_api::well_known::MOVING_ANNOTATION;
use coracle_api::{Fields, Object, Uid};
use coracle_base::Instant;
use coracle_store::{Change, View};

use super::{Broken, Checked};

/// How long an earlier replica count still applies, because its actions may be in flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(1);

/// The desired replica counts of ReplicaSets.
#[derive(Debug, Default)]
pub(super) struct ReplicaLimits {
    /// By UID: the current count, and earlier higher counts with their expiry times.
    desired: BTreeMap<Uid, DesiredReplicas>,
}

#[derive(Debug, Default)]
struct DesiredReplicas {
    now: u64,
    before: Vec<(Instant, u64)>,
}

impl ReplicaLimits {
    pub(super) fn changed(&mut self, at: Instant, view: &View, changes: &[Change]) -> Checked {
        for change in changes {
            match (&change.old, &change.new) {
                (_, Some(set)) if set.key().resource == REPLICA_SETS => self.note(at, set),
                (Some(set), None) if set.key().resource == REPLICA_SETS => {
                    self.desired
                        .retain(|uid, _| set.metadata().uid.as_ref() != Some(uid));
                }
                (None, Some(pod)) if pod.key().resource == PODS => self.check(at, view, pod)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn note(&mut self, at: Instant, set: &Object) {
        let Some(uid) = set.metadata().uid.clone() else {
            return;
        };
        let replicas = replicas_of(set);
        let desired = self.desired.entry(uid).or_default();
        desired.before.retain(|(until, _)| *until > at);
        if replicas < desired.now {
            desired.before.push((at + IN_FLIGHT_GRACE, desired.now));
        }
        desired.now = replicas;
    }

    /// Checks the ReplicaSet of a new pod.
    fn check(&self, at: Instant, view: &View, pod: &Object) -> Checked {
        let Some(owner) = pod
            .metadata()
            .owner_references
            .iter()
            .find(|owner| owner.controller == Some(true))
        else {
            return Ok(());
        };
        let Some(desired) = self.desired.get(&owner.uid) else {
            return Ok(());
        };
        let before = desired
            .before
            .iter()
            .filter(|(until, _)| *until > at)
            .map(|(_, replicas)| *replicas);
        // A change of the set can leave the window before the check sees it.
        let most = before
            .chain(view.by_uid(&owner.uid).map(|set| replicas_of(set)))
            .fold(desired.now, u64::max);
        let active = view
            .owned_by(&owner.uid)
            .filter(|pod| is_active(pod) && !is_moving(pod))
            .count() as u64;
        if active > most {
            let violation = format!(
                "ReplicaSet {} has {active} pods and wants {most}",
                owner.name
            );
            return Err(Broken {
                property: "replica limits",
                violation,
            });
        }
        Ok(())
    }
}

/// Whether a pod waits for its replacement, which takes its place in the count.
fn is_moving(pod: &Object) -> bool {
    const ANNOTATIONS: Fields = Fields::Only(&[("annotations", Fields::All)]);
    let pod = pod.fields(Fields::Only(&[("metadata", ANNOTATIONS)]));
    pod["metadata"]["annotations"][MOVING_ANNOTATION].is_string()
}

fn replicas_of(set: &Object) -> u64 {
    set.value(None)["spec"]["replicas"].as_u64().unwrap_or(1)
}

/// Whether an object is a pod that is running or will run.
pub(super) fn is_active(pod: &Object) -> bool {
    let has_terminated = coracle_api::workload::pod::is_terminal(pod.attribute("status.phase"));
    pod.key().resource == PODS && pod.metadata().deletion_timestamp.is_none() && !has_terminated
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TestCluster;

    #[test]
    fn a_replica_set_may_grow_by_a_change_that_the_check_has_not_seen() {
        let mut c = TestCluster::members(1).build();
        c.apply("replicaset/web replicas=1");
        let mut limits = ReplicaLimits::default();
        let set = c.view().list(&REPLICA_SETS, None).next().unwrap();
        limits.note(Instant::ZERO, set);

        c.apply("replicaset/web replicas=2");
        c.run_until(|c| c.list("pods").len() == 2);
        let pod = c.view().list(&PODS, None).next().unwrap();
        assert!(limits.check(Instant::ZERO, c.view(), pod).is_ok());
    }
}
