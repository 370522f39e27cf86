//! Decides whether a service's Job is one that the cluster already has.
//!
//! A Job's name follows from its manifest, which another version of Coracle may write differently.
//! A seed must not run again for that. So a Secret records from which definition each Job was made.
//! It is no annotation, because the role `view` could then confirm a guessed password.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::typed::{AnyObject, Container, Job, PodSpec, Volume, Workload};
use serde_json::{Value, json};

use crate::definition::Secrets;
use crate::plan::Plan;
use crate::pod::WORD_PREFIX;
use crate::service::Service;
use crate::{REVISION_LABEL, SERVICE_LABEL, WORKLOADS, pod_of};

impl Plan {
    /// Plans the existing Job of each service that the user has not changed, and adds the records.
    /// `existing` has the project's objects in the cluster.
    pub fn keep_unchanged_jobs(&mut self, existing: &[&Value]) {
        let cluster = Cluster {
            objects: existing,
            secrets: Secrets::of(existing.iter().copied()),
        };
        let kept = Vec::from_iter(self.services.iter().map(|it| cluster.job_of(it, self)));
        for (service, kept) in self.services.iter_mut().zip(kept) {
            if let Some(job) = kept {
                service.take_over(job);
            }
            if is_job(&service.workload) {
                service.supporting.push(service.record());
            }
        }
    }
}

impl Service {
    fn record_name(&self) -> String {
        format!("{}-definition", self.name)
    }

    fn record(&self) -> Value {
        let job = AnyObject(&self.workload).metadata();
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {
                "name": self.record_name(),
                "namespace": job.namespace(),
                "labels": self.workload["metadata"]["labels"],
            },
            "data": {job.name(): STANDARD.encode(&self.definition)},
        })
    }

    /// Plans an existing Job, whose template cannot be changed.
    fn take_over(&mut self, job: &Value) {
        let template = Workload(job).spec().template();
        let revision = template.metadata().labels().get(REVISION_LABEL);
        revision.unwrap_or_default().clone_into(&mut self.revision);
        let mut template = template.json().clone();
        if let Some(labels) = template["metadata"]["labels"].as_object_mut() {
            // The server adds these to each Job.
            labels
                .retain(|name, _| !name.ends_with("controller-uid") && !name.ends_with("job-name"));
        }
        self.workload["metadata"]["name"] = name_of(job).into();
        self.workload["spec"]["template"] = template;
    }
}

struct Cluster<'a> {
    objects: &'a [&'a Value],
    secrets: Secrets<'a>,
}

impl<'a> Cluster<'a> {
    fn workload_of(&self, service: &Service) -> Option<&'a Value> {
        self.objects.iter().copied().find(|object| {
            let object = AnyObject(object);
            WORKLOADS.contains(&object.kind())
                && object.metadata().labels().get(SERVICE_LABEL) == Some(&service.name)
                && !object.metadata().is_terminating()
        })
    }

    /// Returns the Job that stands for an unchanged service under another name than the planned.
    fn job_of(&self, service: &Service, plan: &Plan) -> Option<&'a Value> {
        let job = self.workload_of(service)?;
        let has_failed = Job(job).status().conditions().of_type("Failed").is_true();
        let are_jobs = is_job(job) && is_job(&service.workload);
        if !are_jobs || has_failed || name_of(job) == name_of(&service.workload) {
            return None;
        }
        let record = &self.secrets.data(&service.record_name())[name_of(job)];
        let is_unchanged = match record.as_str() {
            Some(record) => record == STANDARD.encode(&service.definition),
            None => self.does_the_same(service, plan),
        };
        is_unchanged.then_some(job)
    }

    /// Judges a service that has no record, because an earlier version or a manifest has applied it.
    fn does_the_same(&self, service: &Service, plan: &Plan) -> bool {
        let planned = work(&service.workload, &Secrets::of(&service.supporting));
        let existing = self.workload_of(service).map(|it| work(it, &self.secrets));
        let mut restarts_with = service.restarts_with.iter();
        existing == Some(planned)
            && restarts_with.all(|index| self.does_the_same(&plan.services[*index], plan))
    }
}

/// Describes what a workload's containers do, wherever its manifest keeps the values.
fn work(workload: &Value, secrets: &Secrets<'_>) -> Value {
    let pod = PodSpec(pod_of(workload));
    let source = |volume: Volume<'_>| {
        json!([
            volume.persistent_volume_claim().claim_name(),
            volume.host_path().path(),
            secrets.data(volume.secret().secret_name()),
        ])
    };
    let container = |container: Container<'_>| {
        let mut variables = secrets.variables(container);
        let word = |word: &Value| {
            let name = word
                .as_str()
                .and_then(|it| it.strip_prefix("$(")?.strip_suffix(')'));
            let value = name.and_then(|name| variables.get(name));
            value.map_or_else(|| word.clone(), |value| json!(value))
        };
        let words = |field| {
            let words = container.json()[field].as_array().into_iter().flatten();
            Vec::from_iter(words.map(word))
        };
        let command = [words("command"), words("args")];
        variables.retain(|name, _| !name.starts_with(WORD_PREFIX));
        let mounts = container.volume_mounts().map(|mount| {
            let volume = pod.volumes().find(|volume| volume.name() == mount.name());
            json!([mount.mount_path(), mount.sub_path(), volume.map(source)])
        });
        let context = &container.json()["securityContext"];
        json!({
            "image": container.image(),
            "command": command,
            "variables": variables,
            "directory": container.json()["workingDir"],
            "user": [context["runAsUser"], context["runAsGroup"]],
            "mounts": Vec::from_iter(mounts),
        })
    };
    let containers = Vec::from_iter(pod.init_and_main_containers().map(container));
    json!([containers, workload["spec"]["completions"]])
}

fn is_job(workload: &Value) -> bool {
    AnyObject(workload).kind() == "Job"
}

fn name_of(object: &Value) -> &str {
    AnyObject(object).metadata().name()
}
