//! The answer to "why?": the cause that the rules of a kind find, with its history and logs.

use coracle_api::typed::{
    AnyObject, CronJob, Job, Node, PersistentVolumeClaim, Pod, Service, Workload,
};
use coracle_api::{ObjectKey, Status};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::finding::Finding;
use crate::value::title;
use crate::{Sight, claim, crash, history, node, pod, service, workload};

/// The kinds that have an explanation.
pub const KINDS: [&str; 11] = [
    "Pod",
    "Deployment",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
    "Service",
    "PersistentVolumeClaim",
    "Node",
];
/// A reader follows one or two pieces of advice, not a list.
const ADVICE_MAX: usize = 2;

/// The health of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The object does its work.
    Healthy,
    /// The object is on its way, or a user has paused it.
    Waiting,
    /// The object fails for a known cause.
    Failing,
    /// The object is not well, and no rule knows the cause.
    Unknown,
}

/// The cause of an object's state. Each text is one bounded line without control characters; times
/// are RFC 3339.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Explanation {
    /// `pod/web`
    pub subject: String,
    /// The subject's namespace; a node has none.
    pub namespace: Option<String>,
    /// The time of the explanation.
    pub now: String,
    /// The subject's health.
    pub verdict: Verdict,
    /// The cause in one sentence. It has no age in it, so it changes only with the facts.
    pub cause: String,
    /// Further sentences.
    pub details: Vec<String>,
    /// At most two things to do, or every way to the files of a claim on a lost node.
    pub advice: Vec<Advice>,
    /// The changes around the first failure, the oldest first.
    pub changes: Vec<Moment>,
    /// Status and Events, the oldest first.
    pub timeline: Vec<Moment>,
    /// The last lines of the failing container's instances, the oldest first. Instances with equal
    /// lines appear once.
    pub logs: Vec<Log>,
    /// The logs that the driver should read before it asks again.
    #[serde(skip)]
    pub wanted: Vec<Log>,
    /// The sources that could not be read, each with the reason.
    pub unread: Vec<String>,
}

/// One thing to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Advice {
    /// A sentence.
    pub text: String,
    /// A command for it. Words in capitals are for the reader to replace.
    pub command: Option<String>,
}

/// One entry of a history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Moment {
    /// RFC 3339.
    pub time: String,
    /// `pod/web`
    pub object: String,
    /// What happened.
    pub text: String,
    /// Whether it is a sign of trouble.
    pub warning: bool,
}

/// The end of the log of one instance of a container, in the subject's namespace.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Log {
    /// The pod's name.
    pub pod: String,
    /// The container's name.
    pub container: String,
    /// The instance in words: `first failure`.
    pub instance: String,
    /// The parameter `instance` of `pods/log`; empty for the running instance.
    #[serde(skip)]
    pub parameter: String,
    /// The last lines.
    pub lines: Vec<String>,
}

/// Explains an object of one of the [`KINDS`].
///
/// # Errors
///
/// 403 where the caller may not get the object, 404 where it does not exist.
pub fn explain(sight: &Sight<'_>, key: &ObjectKey) -> Result<Explanation, Status> {
    let object = sight
        .object(key.resource.clone(), &key.namespace, &key.name)
        .map_err(|_| Status::forbidden(&key.resource, &key.name, "the caller may not get it"))?
        .ok_or_else(|| Status::not_found(&key.resource, &key.name))?;
    let Finding {
        verdict,
        cause,
        details,
        mut advice,
        is_advice_complete,
        mut involved,
        logs: wanted,
        ..
    } = find(sight, &object);
    let subject = title(&object);
    involved.insert(0, object);
    let mut changes = Vec::new();
    let pod = involved
        .iter()
        .find(|object| AnyObject(object).kind() == "Pod");
    if let (Verdict::Failing | Verdict::Unknown, Some(pod)) = (verdict, pod) {
        let found = history::changes(sight, Pod(pod));
        // A configuration can only explain the failure of a program that has run.
        let suspects = found
            .review
            .filter(|_| !wanted.is_empty())
            .into_iter()
            .chain(found.undo);
        if !is_advice_complete {
            let place = advice.len().min(1);
            advice.splice(place..place, suspects);
        }
        changes = found.moments;
    }
    if !is_advice_complete {
        advice.truncate(ADVICE_MAX);
    }
    let mut logs: Vec<Log> = Vec::new();
    for log in sight.logs.iter().filter(|log| !log.lines.is_empty()) {
        let lines = crash::excerpt(&log.lines);
        if logs.iter().all(|earlier| earlier.lines != lines) {
            logs.push(Log {
                lines,
                ..log.clone()
            });
        }
    }
    let timeline = history::timeline(sight, &involved);
    let namespace = (!key.namespace.is_empty()).then(|| key.namespace.to_string());
    let now = sight.now.rfc3339();
    let unread = sight.unread();
    Ok(Explanation {
        subject,
        namespace,
        now,
        verdict,
        cause,
        details,
        advice,
        changes,
        timeline,
        logs,
        wanted,
        unread,
    })
}

pub(crate) fn find(sight: &Sight<'_>, object: &Value) -> Finding {
    let held = Finding::of_finalizers(object);
    match (AnyObject(object).kind(), held) {
        // These two know more about their deletion than their finalizers say.
        ("Pod", _) => pod::find(sight, Pod(object)),
        ("PersistentVolumeClaim", _) => claim::find(sight, PersistentVolumeClaim(object)),
        (_, Some(held)) => held,
        ("Node", _) => node::find(sight, Node(object)),
        ("Service", _) => service::find(sight, Service(object)),
        ("Job", _) => workload::job(sight, Job(object)),
        ("CronJob", _) => workload::cron_job(sight, CronJob(object)),
        _ => workload::replicated(sight, Workload(object)),
    }
}
