//! No new object exceeds a quota, or the spec of its Job, CronJob or DaemonSet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::resources::{JOBS, PODS, RESOURCE_QUOTAS};
use coracle_api::{Object, Uid};
use coracle_store::{Change, View};
use serde_json::Value;

use super::{Checked, condition, controller_kind, is_finished, is_terminating, number, require};
use crate::invariants::replica_limits::is_active;

const JOB_LIMITS: &str = "no Job runs beyond its spec";

/// History that the store loses when objects are deleted.
#[derive(Debug, Default)]
pub(super) struct Creations {
    /// By Job: the pods that have succeeded, each with its index.
    succeeded: BTreeMap<Uid, BTreeMap<Option<Uid>, Value>>,
    /// The name of each Job that a CronJob has started.
    runs: BTreeSet<(Uid, String)>,
}

impl Creations {
    pub(super) fn changed(&mut self, view: &View, change: &Change) -> Checked {
        let Some(object) = &change.new else {
            return Ok(());
        };
        if change.old.is_some() {
            self.note_success(object);
            return Ok(());
        }
        for (used, hard) in quotas(view, object) {
            require(used <= hard, "no quota is exceeded", || {
                format!("{} is one of {used} for {hard}", object.key())
            })?;
        }
        let Some(uid) = object.metadata().controller().map(|owner| &owner.uid) else {
            return Ok(());
        };
        let Some(owner) = view.by_uid(uid) else {
            return Ok(());
        };
        let siblings = view
            .owned_by(uid)
            .filter(|other| other.key().resource == object.key().resource);
        let siblings = siblings.filter(|other| other.key() != object.key());
        match controller_kind(object) {
            "Job" => self.pod_of_job(object, uid, &owner.value(None), siblings),
            "CronJob" if object.key().resource == JOBS => {
                self.run(object, uid, &owner.value(None), siblings)
            }
            "DaemonSet" if object.key().resource == PODS => daemon(object, siblings),
            _ => Ok(()),
        }
    }

    /// Records a succeeded pod. As in Kubernetes, a Job does not count a pod that it has abandoned,
    /// which is one that is terminating or lacks the finalizer.
    fn note_success(&mut self, pod: &Object) {
        let counts = controller_kind(pod) == "Job"
            && !is_terminating(pod)
            && !pod.metadata().finalizers.is_empty();
        if let Some(job) = pod
            .metadata()
            .controller()
            .filter(|_| counts && pod.attribute("status.phase") == "Succeeded")
        {
            self.succeeded
                .entry(job.uid.clone())
                .or_default()
                .insert(pod.metadata().uid.clone(), index(pod));
        }
    }

    fn pod_of_job<'a>(
        &self,
        pod: &Object,
        uid: &Uid,
        job: &Value,
        siblings: impl Objects<'a>,
    ) -> Checked {
        let active: Vec<Value> = siblings
            .filter(|pod| is_active(pod))
            .map(|pod| index(pod))
            .collect();
        let succeeded: Vec<&Value> = self
            .succeeded
            .get(uid)
            .into_iter()
            .flat_map(BTreeMap::values)
            .collect();
        let spec = &job["spec"];
        let own = index(pod);
        let is_index_taken = !own.is_null() && (active.contains(&own) || succeeded.contains(&&own));
        let is_decided = ["SuccessCriteriaMet", "FailureTarget"]
            .iter()
            .any(|name| condition(job, name).is_some());
        let bounds = [
            ("parallelism", active.len() >= number(&spec["parallelism"])),
            (
                "completions",
                active.len() + succeeded.len() >= number(&spec["completions"]),
            ),
            (
                "backoffLimit",
                number(&job["status"]["failed"]) > number(&spec["backoffLimit"]),
            ),
            ("indexes", is_index_taken),
            ("end", is_decided),
        ];
        bounds.into_iter().try_for_each(|(bound, is_exceeded)| {
            require(!is_exceeded, JOB_LIMITS, || {
                format!("{} is beyond its Job's {bound}: {active:?} are active, {succeeded:?} succeeded", pod.key())
            })
        })
    }

    fn run<'a>(
        &mut self,
        job: &Object,
        uid: &Uid,
        cron_job: &Value,
        siblings: impl Objects<'a>,
    ) -> Checked {
        let is_first = self.runs.insert((uid.clone(), job.key().name.to_string()));
        require(is_first, JOB_LIMITS, || {
            format!("the run {} started twice", job.key())
        })?;
        let running = siblings
            .filter(|job| !is_terminating(job) && !is_finished(&job.value(None)))
            .count();
        let policy = &cron_job["spec"]["concurrencyPolicy"];
        require(running == 0 || policy == "Allow", JOB_LIMITS, || {
            format!("{} is concurrent under {policy}", job.key())
        })
    }
}

/// An iterator over stored objects.
trait Objects<'a>: Iterator<Item = &'a Arc<Object>> {}
impl<'a, T: Iterator<Item = &'a Arc<Object>>> Objects<'a> for T {}

/// The completion index of a Job's pod; null in a Job without indexes.
fn index(pod: &Object) -> Value {
    pod.value(None)["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"].clone()
}

/// Checks that a DaemonSet without surge has one pod per node. The pod's affinity names the node.
fn daemon<'a>(pod: &Object, mut siblings: impl Objects<'a>) -> Checked {
    let node = |pod: &Object| pod.value(None)["spec"]["affinity"]["nodeAffinity"].clone();
    let is_second = siblings.any(|other| is_active(other) && node(other) == node(pod));
    require(!is_second, "one daemon for a node", || {
        format!("{} is the second for {}", pod.key(), node(pod))
    })
}

/// Returns the usage and the limit of each quota that counts objects like this one. A terminated or
/// terminating pod may already have released its share.
pub(super) fn quotas<'a>(
    view: &'a View,
    object: &'a Object,
) -> impl Iterator<Item = (usize, usize)> + 'a {
    let resource = &object.key().resource;
    let namespace = Some(&*object.key().namespace);
    view.list(&RESOURCE_QUOTAS, namespace)
        .filter_map(move |quota| {
            let name = if *resource == PODS {
                "pods".to_owned()
            } else {
                format!("count/{resource}")
            };
            let hard = number(view.decode::<Value>(quota)?["spec"]["hard"].get(name)?);
            Some((
                view.list(resource, namespace)
                    .filter(|one| *resource != PODS || is_active(one))
                    .count(),
                hard,
            ))
        })
}
