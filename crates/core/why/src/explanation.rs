//! The answer to "why?": the cause that the rules of a kind find, with its history and logs.

use std::time::SystemTime;

use coracle_api::resources::PODS;
use coracle_api::typed::{
    AnyObject, CronJob, Job, Node, PersistentVolumeClaim, Pod, Service, Workload,
};
use coracle_api::{ObjectKey, Status};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::finding::Finding;
use crate::incidents::Recorded;
use crate::time::in_seconds;
use crate::value::title;
use crate::{
    AuthorizedView, Incident, claim, crash, history, ingress, node, outdated, pod, service,
    workload,
};

/// The kinds that [`explain`] supports.
pub const KINDS: [&str; 12] = [
    "Pod",
    "Deployment",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
    "Service",
    "Ingress",
    "PersistentVolumeClaim",
    "Node",
];
/// The maximum number of suggestions. A reader follows one or two, but not a long list.
const ADVICE_MAX: usize = 2;

/// The health of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Verdict {
    /// The object is working as intended.
    Healthy,
    /// The object is still making progress, or a user has paused it.
    Waiting,
    /// The object is failing, and the cause is known.
    Failing,
    /// The object is unhealthy, but the cause is unknown.
    Unknown,
}

/// An explanation of an object's state.
///
/// Each message is a single line of limited length without control characters. Times are in RFC
/// 3339 format.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Explanation {
    /// The object being explained, such as `pod/web`.
    pub subject: String,
    /// The subject's namespace, or `None` for a node.
    pub namespace: Option<String>,
    /// When the explanation was created.
    #[serde(with = "crate::time")]
    pub now: SystemTime,
    /// The subject's health.
    pub verdict: Verdict,
    /// The cause in one sentence. It contains no elapsed times, so it only changes when the facts
    /// do.
    pub cause: String,
    /// Additional information, one sentence per item.
    pub details: Vec<String>,
    /// Suggested actions. There are at most two, except for a claim on a lost node, where all
    /// recovery options are listed.
    pub advice: Vec<Advice>,
    /// The latest crashes, evictions and failovers of the last day, oldest first. They do not affect
    /// the verdict, and include those of pods that have been replaced.
    #[serde(default)]
    pub incidents: Vec<Incident>,
    /// The changes made around the time of the first failure, oldest first.
    pub changes: Vec<TimelineEntry>,
    /// Status changes and Events, oldest first.
    pub timeline: Vec<TimelineEntry>,
    /// The last log lines of the failing container's instances, oldest first. Instances with
    /// identical lines appear only once.
    pub logs: Vec<Log>,
    /// The logs that the driver should read before it calls [`explain`] again.
    #[serde(skip)]
    pub wanted: Vec<Log>,
    /// The sources that could not be read, each with the reason.
    pub unread: Vec<String>,
}

/// A suggested action.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Advice {
    /// What to do, in words.
    pub text: String,
    /// A command that does it. Words in capitals are placeholders for the reader to replace.
    pub command: Option<String>,
}

/// An entry in a timeline.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimelineEntry {
    /// When it happened.
    #[serde(with = "crate::time")]
    pub time: SystemTime,
    /// The object that it happened to, such as `pod/web`.
    pub object: String,
    /// What happened.
    pub text: String,
    /// Whether the entry indicates a problem.
    pub warning: bool,
}

/// The last lines of the log of one container instance, in the subject's namespace.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Log {
    /// The pod's name.
    pub pod: String,
    /// The container's name.
    pub container: String,
    /// A description of the instance, such as `first failure`.
    pub instance: String,
    /// The value of the `instance` parameter of `pods/log`. Empty for the running instance.
    #[serde(skip)]
    pub parameter: String,
    /// The last lines.
    pub lines: Vec<String>,
}

/// Explains an object of one of the [`KINDS`].
///
/// # Errors
///
/// Returns a 403 status if the caller may not get the object, and a 404 status if it does not
/// exist. A pod that no longer exists is explained for as long as it has incidents.
pub fn explain(view: &AuthorizedView<'_>, key: &ObjectKey) -> Result<Explanation, Status> {
    let object = view
        .object(key.resource.clone(), &key.namespace, &key.name)
        .map_err(|_| Status::forbidden(&key.resource, &key.name, "the caller may not get it"))?;
    let exists = object.is_some();
    let object = object.unwrap_or_else(
        || json!({"kind": "Pod", "metadata": {"namespace": &*key.namespace, "name": &*key.name}}),
    );
    let recorded = Recorded::of(view, &object);
    let incidents = recorded.incidents();
    let finding = if exists {
        find(view, &object)
    } else if key.resource == PODS && !incidents.is_empty() {
        Finding {
            verdict: Verdict::Unknown,
            ..Finding::failing("The pod no longer exists.")
        }
    } else {
        return Err(Status::not_found(&key.resource, &key.name));
    };
    let Finding {
        verdict,
        cause,
        mut details,
        mut advice,
        is_advice_complete,
        mut involved,
        logs: mut wanted,
        ..
    } = finding;
    if let Some(outdated) = outdated::find(view, &object) {
        details.push(outdated.detail);
        if !is_advice_complete {
            advice.push(outdated.advice);
        }
    }
    let subject = title(&object);
    involved.insert(0, object);
    let mut changes = Vec::new();
    let pod = involved
        .iter()
        .find(|object| AnyObject(object).kind() == "Pod");
    if let (Verdict::Failing | Verdict::Unknown, Some(pod)) = (verdict, pod) {
        let found = history::changes(view, Pod(pod));
        // Suggest a review of a changed ConfigMap or Secret only if there are logs to read. Without
        // logs the program has never run, so its configuration cannot have made it fail.
        let suspects = found
            .review
            .filter(|_| !wanted.is_empty())
            .into_iter()
            .chain(found.undo);
        if !is_advice_complete {
            // Insert after the first suggestion, so that a suspected change survives the truncation
            // below.
            let place = advice.len().min(1);
            advice.splice(place..place, suspects);
        }
        changes = found.entries;
    }
    if !is_advice_complete {
        advice.truncate(ADVICE_MAX);
    }
    if verdict == Verdict::Healthy {
        wanted.extend(recorded.log(view, &key.namespace));
    }
    let mut logs: Vec<Log> = Vec::new();
    for log in view.logs.iter().filter(|log| !log.lines.is_empty()) {
        let lines = crash::excerpt(&log.lines);
        if logs.iter().all(|earlier| earlier.lines != lines) {
            logs.push(Log {
                lines,
                ..log.clone()
            });
        }
    }
    let timeline = history::timeline(view, &involved);
    let namespace = (!key.namespace.is_empty()).then(|| key.namespace.to_string());
    let now = in_seconds(view.now);
    let unread = view.unread();
    Ok(Explanation {
        subject,
        namespace,
        now,
        verdict,
        cause,
        details,
        advice,
        incidents,
        changes,
        timeline,
        logs,
        wanted,
        unread,
    })
}

pub(crate) fn find(view: &AuthorizedView<'_>, object: &Value) -> Finding {
    let held = Finding::of_finalizers(object).or_else(|| Finding::of_unfinished_restore(object));
    match (AnyObject(object).kind(), held) {
        // These two kinds can explain a pending deletion better than their finalizers do.
        ("Pod", _) => pod::find(view, Pod(object)),
        ("PersistentVolumeClaim", _) => claim::find(view, PersistentVolumeClaim(object)),
        (_, Some(held)) => held,
        ("Node", _) => node::find(view, Node(object)),
        ("Service", _) => service::find(view, Service(object)),
        ("Ingress", _) => ingress::find(view, object),
        ("Job", _) => workload::job(view, Job(object)),
        ("CronJob", _) => workload::cron_job(view, CronJob(object)),
        _ => workload::replicated(view, Workload(object)),
    }
}
