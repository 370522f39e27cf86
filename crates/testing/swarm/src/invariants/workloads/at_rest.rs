//! Everything converges: the state of each kind once its controllers have finished.

use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, JOBS, NODES, PERSISTENT_VOLUMES, POD_DISRUPTION_BUDGETS, PODS,
    RESOURCE_QUOTAS, STATEFUL_SETS,
};
use coracle_api::{GroupResource, Object};
use coracle_base::Timestamp;
use coracle_store::View;
use serde_json::Value;

use super::{budgets, condition, is_finished, is_terminating, number};
use crate::invariants::replica_limits::is_active;
use crate::node_config::MEMBER_NODE;

/// The object being checked.
struct Subject<'a> {
    view: &'a View,
    object: &'a Object,
    value: Value,
    /// A CronJob must have started every run up to this time.
    due: Timestamp,
}

/// Whether an object is at rest.
type Rule = fn(&Subject<'_>) -> bool;

const RULES: [(GroupResource, Rule); 8] = [
    (STATEFUL_SETS, |set| {
        set.has_pods(number(&set.value["spec"]["replicas"]), "readyReplicas")
    }),
    (DAEMON_SETS, |set| {
        let nodes = set.view.list(&NODES, None);
        let untainted = nodes.filter(|node| !node.metadata().labels.contains_key(MEMBER_NODE));
        set.has_pods(untainted.count(), "numberReady")
    }),
    (JOBS, job),
    (CRON_JOBS, cron_job),
    (RESOURCE_QUOTAS, quota),
    (POD_DISRUPTION_BUDGETS, |one| {
        number(&one.value["status"]["currentHealthy"]) == budgets::healthy(one.view, &one.value)
    }),
    (PERSISTENT_VOLUMES, |volume| {
        volume.value["status"]["phase"] == "Bound"
    }),
    // A Job removes its finalizer from each pod that has terminated.
    (PODS, |pod| {
        is_active(pod.object) || pod.object.metadata().finalizers.is_empty()
    }),
];

/// The first object that is not at rest. Every CronJob must run each minute, and must have started
/// the runs up to `due`.
pub(crate) fn unfinished(view: &View, due: Timestamp) -> Option<Value> {
    let breaks = |(resource, rule): &(GroupResource, Rule)| {
        let mut all = view.list(resource, None).map(|object| Subject {
            view,
            object,
            value: object.value(None),
            due,
        });
        all.find(|subject| !rule(subject))
            .map(|subject| subject.value)
    };
    let terminating = |resource: &GroupResource| {
        view.list(resource, None)
            .find(|object| is_terminating(object))
            .map(|object| object.value(None))
    };
    RULES
        .iter()
        .find_map(breaks)
        .or_else(|| view.resources().iter().find_map(terminating))
}

impl Subject<'_> {
    fn owned(&self, resource: &GroupResource) -> Vec<Value> {
        let owned = self
            .object
            .metadata()
            .uid
            .iter()
            .flat_map(|uid| self.view.owned_by(uid));
        owned
            .filter(|one| one.key().resource == *resource)
            .map(|one| one.value(None))
            .collect()
    }

    /// Whether a set has this many pods, all ready and matching its template, and the given status
    /// field agrees.
    fn has_pods(&self, desired: usize, field: &str) -> bool {
        let image = |pod: &Value| pod["spec"]["containers"][0]["image"].clone();
        let is_good = |pod: &Value| {
            condition(pod, "Ready").is_some()
                && image(pod) == image(&self.value["spec"]["template"])
        };
        let pods = self.owned(&PODS);
        pods.len() == desired
            && pods.iter().all(is_good)
            && number(&self.value["status"][field]) == desired
    }
}

fn job(job: &Subject<'_>) -> bool {
    let spec = &job.value["spec"];
    let status = &job.value["status"];
    let runs =
        |pod: &Value| pod["status"]["phase"] != "Succeeded" && pod["status"]["phase"] != "Failed";
    let is_counted =
        condition(&job.value, "Complete").is_none() || status["succeeded"] == spec["completions"];
    (is_finished(&job.value) || spec["suspend"] == true)
        && is_counted
        && !job.owned(&PODS).iter().any(runs)
}

fn cron_job(cron_job: &Subject<'_>) -> bool {
    let value = &cron_job.value;
    let jobs = cron_job.owned(&JOBS);
    let last = value["status"]["lastScheduleTime"]
        .as_str()
        .and_then(|time| Timestamp::parse(time).ok());
    let last = last.or(cron_job.object.metadata().creation_timestamp);
    let is_on_time = last.is_some_and(|last| last.as_secs() / 60 >= cron_job.due.as_secs() / 60);
    let history = number(&value["spec"]["successfulJobsHistoryLimit"])
        + number(&value["spec"]["failedJobsHistoryLimit"]);
    (is_on_time || value["spec"]["suspend"] == true)
        && value["status"]["active"].is_null()
        && jobs.len() <= history
}

fn quota(quota: &Subject<'_>) -> bool {
    let view = quota.view;
    let namespace = Some(&*quota.object.key().namespace);
    let used = |name: &str| match name.strip_prefix("count/") {
        Some(counted) => {
            let resource = view
                .resources()
                .into_iter()
                .find(|resource| resource.to_string() == counted);
            resource.map_or(0, |resource| view.count(&resource, namespace))
        }
        None => view
            .list(&PODS, namespace)
            .filter(|pod| is_active(pod))
            .count(),
    };
    let mut names = quota.value["spec"]["hard"]
        .as_object()
        .into_iter()
        .flat_map(serde_json::Map::keys);
    names.all(|name| number(&quota.value["status"]["used"][name]) == used(name))
}
