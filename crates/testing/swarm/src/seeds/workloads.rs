//! The workloads other than Deployments. They run in their own namespace, under a quota, a
//! disruption budget and a webhook that rejects requests at random.
//!
//! The tables hold lines of [`TestCluster::apply`](crate::TestCluster::apply). A run draws one
//! alternative of each `<a|b>`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_api::resources::PODS;
use coracle_api::{Method, Request, UserInfo};
use coracle_base::Rng;
use serde_json::json;

use super::Run;
use crate::invariants::workloads::{Workloads, unfinished};
use crate::{Class, MemberId, Outcome, Propagation, WebhookScript};

const NAMESPACE: &str = "shop";
/// How long a healed cluster may take to bring the workloads to rest, allowing for the longest
/// controller and container backoffs.
const REST_MAX: Duration = Duration::from_mins(40);

/// An object that users create, change and delete.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) object: &'static str,
    /// The fields for creating the object.
    fields: &'static [&'static str],
    /// The fields for changing the object.
    change: &'static str,
}

const POD: &str = "image=<v1|v2> terminationGracePeriodSeconds=<1|5>";
const STATEFUL_SET: &str = r#"replicas=<1|2|3> spec.podManagementPolicy=<OrderedReady|Parallel> spec.template.metadata.labels.budget=yes
    spec.volumeClaimTemplates=[{"metadata":{"name":"data"},"spec":{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1Gi"}}}}]"#;
const DELETES_CLAIMS: &str = r#"spec.persistentVolumeClaimRetentionPolicy={"whenDeleted":"Delete","whenScaled":"<Delete|Delete|Retain>"}"#;
const JOB: &str =
    "image=<completes|completes|completes|crashes> restartPolicy=<Never|OnFailure> spec.completions=<1|3|4>
    spec.parallelism=<1|2|3> spec.backoffLimit=<0|1|2> spec.completionMode=<Indexed|NonIndexed>
    spec.podReplacementPolicy=<Failed|TerminatingOrFailed> spec.ttlSecondsAfterFinished=<0|3|3600>";
// A value in a line cannot hold a space, so the schedule escapes them.
const CRON_JOB: &str = r#"spec.schedule="*\u0020*\u0020*\u0020*\u0020*" spec.concurrencyPolicy=<Allow|Forbid|Replace>
    spec.successfulJobsHistoryLimit=<0|1> spec.jobTemplate.spec.completions=<1|2> spec.jobTemplate.spec.backoffLimit=1
    spec.jobTemplate.spec.template.spec={"restartPolicy":"Never","containers":[{"name":"c","image":"completes"}]}"#;
const SCALE_OR_ROLL: &str = "<replicas=0|replicas=1|replicas=2|replicas=3|image=v1|image=v2>";
const SUSPEND: &str = "spec.suspend=<true|false|false>";
const WIDGET: &str = r#"metadata.finalizers=["example.com/cleanup"]"#;

pub(super) const WORKLOADS: [Workload; 7] = [
    Workload {
        object: "statefulset/db",
        fields: &[POD, STATEFUL_SET],
        change: SCALE_OR_ROLL,
    },
    Workload {
        object: "statefulset/cache",
        fields: &[POD, STATEFUL_SET, DELETES_CLAIMS],
        change: SCALE_OR_ROLL,
    },
    Workload {
        object: "daemonset/agent",
        fields: &[POD, "spec.template.metadata.labels.budget=yes"],
        change: "image=<v1|v2>",
    },
    Workload {
        object: "job/batch",
        fields: &[JOB],
        change: SUSPEND,
    },
    Workload {
        object: "cronjob/report",
        fields: &[CRON_JOB],
        change: SUSPEND,
    },
    Workload {
        object: "widget/a",
        fields: &[WIDGET],
        change: "spec.size=<1|2|3>",
    },
    Workload {
        object: "widget/b",
        fields: &[WIDGET],
        change: "spec.size=<1|2|3>",
    },
];

const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]";
const BUDGET: &str =
    "poddisruptionbudget/b spec.selector.matchLabels.budget=yes spec.minAvailable=<1|2|3>";
const QUOTA: &str = r#"resourcequota/q
    spec.hard={"pods":"<2|4|6>","count/persistentvolumeclaims":"<2|4>","count/jobs.batch":"<1|3>","count/widgets.example.com":"<1|2>"}"#;
/// A quota that lets every workload finish.
const WIDE_QUOTA: &str = r#"resourcequota/q spec.hard={"pods":"99","count/persistentvolumeclaims":"99","count/jobs.batch":"99"}"#;
const WEBHOOK_NAME: &str = "random.example.com";
const WEBHOOK: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: random}
webhooks:
- name: random.example.com
  sideEffects: None
  admissionReviewVersions: [v1]
  clientConfig: {url: 'https://random.example.com'}
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}
  rules: [{operations: ['*'], apiGroups: ['*'], apiVersions: ['*'], resources: ['*/*'], scope: Namespaced}]";

impl Run<'_> {
    /// Creates the namespace with its rules, and the plan's workloads.
    pub(super) fn begin_workloads(&mut self) {
        let plan = self.plan;
        if plan.workloads.is_empty() {
            return;
        }
        self.c.world.invariants.workloads = Some(Workloads::default());
        self.c.apply(&format!("namespace/{NAMESPACE}"));
        self.c.apply(CRD);
        for rule in [BUDGET].into_iter().chain(plan.has_quota.then_some(QUOTA)) {
            let line = self.line(&[rule]);
            self.c.apply(&line);
        }
        // As in Kubernetes, a quota applies only once its status has the limits, and the member
        // that admits a request has seen them.
        self.c.run_until(|c| {
            c.list("resourcequotas")
                .iter()
                .all(|quota| quota["status"]["hard"].is_object())
        });
        self.c.run_until_members_agree();
        if plan.refusals > 0 {
            self.c.webhook(WEBHOOK_NAME, self.refusing_webhook());
            self.c.apply(WEBHOOK);
        }
        for workload in &plan.workloads {
            self.create(MemberId(1), workload);
        }
    }

    /// A webhook that denies some requests and fails on others. A review's UID derives from the
    /// seed, so it serves as the source of randomness.
    fn refusing_webhook(&self) -> WebhookScript {
        let refusals = self.plan.refusals;
        let refused = Arc::clone(&self.refused);
        let script = WebhookScript::respond(move |request| {
            let uid = request["uid"].as_str().unwrap_or_default().bytes();
            let rng = &mut Rng::seeded(
                uid.fold(0, |seed: u64, byte| seed.rotate_left(7) ^ u64::from(byte)),
            );
            let allowed = rng.below(1000) >= refusals;
            refused.fetch_add(u64::from(!allowed), Ordering::Relaxed);
            let code = [400, 403, 429, 500][rng.below(4) as usize];
            json!({"allowed": allowed, "status": {"code": code, "message": "not this time"}})
        });
        script.after(self.plan.webhook_takes)
    }

    /// One line for an object of the namespace, with its alternatives drawn.
    fn line(&mut self, parts: &[&str]) -> String {
        let mut line = format!(
            "{} namespace={NAMESPACE}",
            parts.join(" ").replace('\n', " ")
        );
        while let Some((open, close)) = line.find('<').zip(line.find('>')) {
            let drawn = self
                .pick(&line[open + 1..close].split('|').collect::<Vec<_>>())
                .to_owned();
            line.replace_range(open..=close, &drawn);
        }
        line
    }

    fn submit(&mut self, via: MemberId, parts: &[&str]) {
        let line = self.line(parts);
        self.tickets.extend(self.c.apply_via(via, &line));
    }

    fn create(&mut self, via: MemberId, workload: &Workload) {
        self.submit(via, &[&[workload.object], workload.fields].concat());
    }

    /// Creates, changes or deletes a workload, or disrupts its pods.
    pub(super) fn change_workload(&mut self) {
        let plan = self.plan;
        let members = self.c.member_ids();
        let via = self.pick(&members);
        let workload = self.pick(&plan.workloads);
        let object = format!("{NAMESPACE}/{}", workload.object);
        if self.c.get(&object).is_none() {
            return self.create(via, workload);
        }
        match self.rng.below(8) {
            0 | 1 => {
                let how = self.pick(&[Propagation::Foreground, Propagation::Background]);
                self.tickets.push(self.c.delete_via(via, &object, how));
            }
            2 | 3 => self.disrupt_pods(),
            4 => self.finalize_widgets(via),
            _ => self.submit(via, &[workload.object, workload.change]),
        }
    }

    /// Evicts several pods at once through any members, so that they compete for the budget. Now
    /// and then deletes one instead.
    fn disrupt_pods(&mut self) {
        let members = self.c.member_ids();
        let pods: Vec<_> = self
            .c
            .view()
            .list(&PODS, Some(NAMESPACE))
            .map(|pod| pod.key().name.clone())
            .collect();
        for _ in 0..pods.len().min(3) {
            let via = self.pick(&members);
            let pod = self.pick(&pods);
            let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}");
            let request = match self.rng.below(6) {
                0 => Request::new(Method::Delete, path, UserInfo::default()),
                _ => Request::new(Method::Post, path + "/eviction", UserInfo::default())
                    .json(json!({})),
            };
            self.tickets.push(self.c.submit_via(via, request));
        }
    }

    /// Acts as the widgets' operator, and removes its finalizer from terminating widgets.
    fn finalize_widgets(&mut self, via: MemberId) {
        for widget in self
            .c
            .list("widgets")
            .iter()
            .map(|widget| &widget["metadata"])
        {
            if let Some(name) = widget["name"]
                .as_str()
                .filter(|_| widget["deletionTimestamp"].is_string())
            {
                self.submit(via, &[&format!("widget/{name}"), "metadata.finalizers=[]"]);
            }
        }
    }

    /// Stops the rejections and lets the workloads come to rest. Then deletes their namespace, and
    /// checks that its volumes are deleted too.
    pub(super) fn end_workloads(&mut self) {
        if self.plan.workloads.is_empty() {
            return;
        }
        self.c.webhook(WEBHOOK_NAME, WebhookScript::allow());
        if self.plan.has_quota {
            let line = self.line(&[WIDE_QUOTA]);
            self.c.apply(&line);
        }
        self.run_until_at_rest();
        self.c
            .delete(&format!("namespace/{NAMESPACE}"), Propagation::Background);
        self.run_until_at_rest();
        let volumes = self.c.list("persistentvolumes");
        assert!(
            volumes.is_empty(),
            "volumes outlive their claims: {volumes:?}"
        );
        self.count_workloads();
    }

    fn run_until_at_rest(&mut self) {
        let until = self.c.elapsed() + REST_MAX;
        let due = self.c.world.now.wall;
        while let Some(object) = unfinished(self.c.view(), due) {
            assert!(
                self.c.elapsed() < until,
                "everything converges, but not {object}:\n{}",
                self.c.show("pods")
            );
            let via = self.c.running_members()[0];
            self.finalize_widgets(via);
            self.c.run_for(Duration::from_secs(1));
        }
    }

    /// Turns the invariants off, and adds the occurrences to the run's totals.
    fn count_workloads(&mut self) {
        let mut totals = self
            .c
            .world
            .invariants
            .workloads
            .take()
            .unwrap_or_default()
            .totals;
        let by_budget = |outcome: &Outcome| matches!(outcome, Outcome::Refused(status) if status.message.contains("disruption budget"));
        let records = self.c.history().records().iter();
        totals.add(
            Class::RefusedEvictions,
            records.filter(|record| by_budget(&record.outcome)).count() as u64,
        );
        totals.add(Class::WebhookRefusals, self.refused.load(Ordering::Relaxed));
        self.c.world.totals = self.c.world.totals.plus(&totals);
    }
}
