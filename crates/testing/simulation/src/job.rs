//! A Job whose exit code is a check.
//!
//! The Job is taken out of the manifest and applied once the rest is ready. The period with faults
//! can then begin with the Job, however long the application takes to start.

use std::sync::Arc;

use coracle_api::resources::{JOBS, PODS};
use coracle_api::typed::{AnyObject, Job, Pod};
use coracle_api::{Object, ObjectKey};
use coracle_manifest::{Entry, Manifest};
use coracle_node_driver::logs::LogStore;
use coracle_runtime::FaultTarget;
use coracle_store::View;
use serde_json::Value;

use crate::application::{target_of, value_of};
use crate::problem::{Exit, Problem};
use crate::report::SimulationError;

pub(crate) struct CheckJob {
    /// The Job as the user has written it, such as `job/verify`.
    pub(crate) name: String,
    pub(crate) key: ObjectKey,
    /// The Job alone.
    pub(crate) manifest: Manifest,
}

impl CheckJob {
    /// Takes the Job that is written as `job/NAME` or `NAMESPACE/job/NAME` out of a manifest.
    pub(crate) fn take(name: &str, manifest: &mut Manifest) -> Result<Self, SimulationError> {
        let key = match name.split('/').collect::<Vec<_>>()[..] {
            ["job", job] => ObjectKey::new(JOBS, "default", job),
            [namespace, "job", job] => ObjectKey::new(JOBS, namespace, job),
            _ => {
                let reason = format!("{name:?} is not job/NAME or NAMESPACE/job/NAME");
                return Err(SimulationError::invalid(reason));
            }
        };
        // As in an apply, a later definition replaces an earlier one.
        let found = manifest
            .entries
            .extract_if(.., |entry| job_key(entry).as_ref() == Some(&key))
            .last();
        let Some(mut entry) = found else {
            return Err(not_found(name, manifest));
        };
        // The result would disappear with the Job, perhaps before a crashed member has seen it.
        let mut object = parse(&entry);
        if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
            && spec.remove("ttlSecondsAfterFinished").is_some()
        {
            entry.json = object.to_string().into();
        }
        Ok(Self {
            name: name.to_owned(),
            key,
            manifest: Manifest {
                entries: vec![entry],
            },
        })
    }

    pub(crate) fn pods(&self, view: &View) -> Vec<Arc<Object>> {
        let job = view.object(&self.key);
        let Some(uid) = job.and_then(|job| job.metadata().uid.as_ref()) else {
            return Vec::new();
        };
        let owned = view.owned_by(uid);
        owned
            .filter(|object| object.key().resource == PODS)
            .cloned()
            .collect()
    }

    pub(crate) fn targets(&self, view: &View) -> Vec<FaultTarget> {
        self.pods(view).iter().map(|pod| target_of(pod)).collect()
    }

    /// Returns whether a pod of the Job runs or has run.
    pub(crate) fn has_started(&self, view: &View, logs: &LogStore) -> bool {
        self.pods(view)
            .iter()
            .any(|pod| has_started(view, pod, logs))
    }

    /// Returns whether the Job needs more pods than have a node so far.
    pub(crate) fn awaits_pods(&self, view: &View) -> bool {
        let Some(job) = view.object(&self.key) else {
            return true;
        };
        let job = job.value(None);
        let spec = Job(&job).spec();
        let needed = spec.completions().or(spec.parallelism()).unwrap_or(1);
        let mut placed = self.pods(view);
        placed.retain(|pod| {
            let pod = pod.value(None);
            !Pod(&pod).spec().node_name().is_empty()
        });
        usize::try_from(needed).is_ok_and(|needed| placed.len() < needed)
    }

    /// Returns the result of the check, or `None` while it runs. The first container that fails
    /// decides, because a retry that passes would hide the bug.
    pub(crate) fn result(&self, view: &View) -> Option<Result<(), Problem>> {
        if let Some(exit) = self
            .pods(view)
            .iter()
            .find_map(|pod| failed_container(view, pod))
        {
            return Some(Err(Problem::JobExited {
                job: self.name.clone(),
                exit,
            }));
        }
        let job = value_of(view, view.object(&self.key)?);
        let condition = Job(&job).finished()?;
        if condition.r#type() == "Complete" {
            return Some(Ok(()));
        }
        Some(Err(Problem::JobFailed {
            job: self.name.clone(),
            message: condition.message().to_owned(),
        }))
    }
}

/// A node reports a pod without a readiness probe as running only after a second, so the status
/// alone would keep faults away from that second.
fn has_started(view: &View, object: &Arc<Object>, logs: &LogStore) -> bool {
    let value = value_of(view, object);
    let pod = Pod(&value);
    if !matches!(pod.status().phase(), "" | "Pending") {
        return true;
    }
    let Some(uid) = &object.metadata().uid else {
        return false;
    };
    // The view may lag behind the node, and a plan must know the pod's node to spare it.
    let is_placed = !pod.spec().node_name().is_empty();
    let mut containers = pod.spec().containers();
    is_placed && containers.any(|container| logs.has_started(uid, container.name()))
}

/// Finds a main container that has failed. The node stops sidecars, so their codes mean nothing.
fn failed_container(view: &View, pod: &Arc<Object>) -> Option<Exit> {
    let value = value_of(view, pod);
    let mut statuses = Pod(&value).status().container_statuses();
    statuses.find_map(|status| {
        let codes = [status.last_state(), status.state()];
        let mut codes = codes.iter().map(|state| state.terminated().exit_code());
        Some(Exit {
            code: codes.find(|code| *code != 0)? as i32,
            pod: target_of(pod),
            container: status.name().to_owned(),
            last_words: None,
        })
    })
}

/// An object that cannot be parsed again reads as null. The apply then reports it.
fn parse(entry: &Entry) -> Value {
    serde_json::from_slice(&entry.json).unwrap_or_default()
}

fn job_key(entry: &Entry) -> Option<ObjectKey> {
    if entry.kind != "Job" || entry.version.group != JOBS.group {
        return None;
    }
    let object = parse(entry);
    let namespace = match AnyObject(&object).metadata().namespace() {
        "" => "default",
        namespace => namespace,
    };
    Some(ObjectKey::new(JOBS, namespace, &entry.name))
}

fn not_found(name: &str, manifest: &Manifest) -> SimulationError {
    let other = manifest.entries.iter().find_map(job_key);
    SimulationError::invalid(match other {
        Some(other) => format!(
            "the manifest has no {name}, but it has {}/job/{}",
            other.namespace, other.name
        ),
        None => format!("the manifest has no {name}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: verify}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: verify, namespace: shop}
spec: {ttlSecondsAfterFinished: 0, completions: 2}
";

    #[test]
    fn the_job_leaves_the_manifest_and_is_kept_after_it_has_finished() {
        let mut manifest = Manifest::parse(MANIFEST).unwrap();
        let job = CheckJob::take("shop/job/verify", &mut manifest).unwrap();
        assert_eq!(format!("{manifest:?}"), r#"["ConfigMap/verify"]"#);
        let spec = &parse(&job.manifest.entries[0])["spec"];
        assert_eq!(spec.to_string(), r#"{"completions":2}"#);
    }

    #[test]
    fn a_wrong_name_is_answered_with_a_right_one() {
        let mut manifest = Manifest::parse(MANIFEST).unwrap();
        let mut error = |name: &str| {
            let error = CheckJob::take(name, &mut manifest).err().unwrap();
            error.to_string()
        };
        assert!(error("job/verify").ends_with("but it has shop/job/verify"));
        assert!(error("pod/verify").ends_with("is not job/NAME or NAMESPACE/job/NAME"));
    }
}
