//! Reports a pod to the API server: its status, one patch at a time, and finally its deletion.

use std::time::Duration;

use coracle_api::typed::{List, Pod, PodStatus};
use coracle_api::{Fields, Method, Request, Response, Revision, UserInfo};
use coracle_base::{Backoff, Instant};
use serde_json::{Value, json};

use super::setup::Sandbox;
use super::{Context, PodWorker, Step};
use crate::RequestId;
use crate::container::Container;
use crate::context::Purpose;
use crate::spec::pod_spec::digest;
use crate::status::{Condition, RESIZE_CONDITIONS, StatusParts};

/// The waits between tries to reach the API server.
const RETRY_INITIAL: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The fields to read of an answer.
const VERSION: Fields = Fields::Only(&[(
    "metadata",
    Fields::Only(&[("resourceVersion", Fields::All)]),
)]);

/// The text before the revision in a pod from Coracle's API server.
const BEFORE_VERSION: &[u8] = br#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":""#;

/// The revision of the pod in an answer. Only an answer with another order of fields needs a scan.
fn revision_of(pod: &[u8]) -> Option<Revision> {
    match pod.strip_prefix(BEFORE_VERSION) {
        Some(rest) => {
            Revision::parse(std::str::from_utf8(rest.split(|byte| *byte == b'"').next()?).ok()?)
        }
        None => Revision::parse(Pod(&VERSION.read(pod).ok()?).metadata().resource_version()),
    }
}

/// Whether a patch of `status` would leave `stored` as it is. Conditions merge by type, and the
/// patch may delete those of a resize.
fn is_stored(status: &Value, stored: PodStatus<'_>) -> bool {
    let covers = |own: &Value, theirs: &Value| {
        own.as_object()
            .into_iter()
            .flatten()
            .all(|(name, value)| name == "conditions" || theirs[name] == *value)
    };
    covers(status, stored.json())
        && PodStatus(status).conditions().all(|own| {
            stored
                .conditions()
                .any(|theirs| covers(own.json(), theirs.json()))
        })
        && RESIZE_CONDITIONS
            .into_iter()
            .all(|kind| !stored.conditions().of_type(kind).exists())
}

/// The state of a pod's status reports.
#[derive(Debug)]
pub(super) struct Report {
    conditions: Vec<Condition>,
    /// The status that the API server has, and the revision that wrote it.
    acknowledged: Option<Summary>,
    revision: Revision,
    /// Another writer has changed a condition of that status since.
    is_overwritten: bool,
    /// The request without an answer.
    in_flight: Option<(RequestId, Sent)>,
    /// The worker advanced while that request was in flight or the report was held back, so the
    /// status may have changed.
    outdated: bool,
    backoff: Backoff,
    /// When the next patch is due: once nothing else happens, or after a refusal.
    due: Option<Instant>,
    /// An earlier agent wrote the status, and this one has sent none yet.
    inherited: bool,
    /// The status was final before the agent started: it stays as it is.
    frozen: bool,
    /// The pod was deleted, as far as the agent can.
    deleted: bool,
}

#[derive(Debug)]
enum Sent {
    Status(Summary),
    Delete,
}

/// The parts of a sent status that the agent compares later. A whole status would be most of an
/// idle pod's memory.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    digest: u64,
    conditions: Vec<(&'static str, &'static str)>,
}

impl Summary {
    fn of(status: &Value, conditions: &[Condition]) -> Self {
        // The status of a rejected pod has no conditions.
        let sent = status.get("conditions").map(|_| {
            conditions
                .iter()
                .map(Condition::summary)
                .collect::<Vec<_>>()
        });
        Self {
            digest: digest(status),
            conditions: sent.unwrap_or_default(),
        }
    }
}

impl Report {
    /// A report before its first patch. `status` is the API server's current one.
    pub(super) fn new(status: PodStatus<'_>) -> Self {
        Self {
            conditions: Condition::known(status),
            acknowledged: None,
            revision: Revision::default(),
            is_overwritten: false,
            in_flight: None,
            outdated: false,
            backoff: Backoff::new(RETRY_INITIAL, RETRY_MAX),
            due: None,
            inherited: status.start_time().is_some(),
            frozen: false,
            deleted: false,
        }
    }

    pub(super) fn freeze(&mut self) {
        self.frozen = true;
    }

    /// Restores the node's conditions if another writer changed them. A controller marks a pod as
    /// not Ready after its node's silence.
    pub(super) fn compare(&mut self, revision: Revision, status: PodStatus<'_>) {
        let Some(own) = self
            .acknowledged
            .as_ref()
            .filter(|_| revision > self.revision)
        else {
            return;
        };
        let is_there =
            |kind: &str, holds: &str| status.conditions().of_type(kind).status() == holds;
        if !own
            .conditions
            .iter()
            .all(|&(kind, holds)| is_there(kind, holds))
        {
            self.is_overwritten = true;
        }
    }

    /// Whether the latest status is acknowledged or in flight.
    pub(super) fn is_current(&self) -> bool {
        let is_acknowledged = self.acknowledged.is_some() && !self.is_overwritten;
        !self.outdated && self.due.is_none() && (self.in_flight.is_some() || is_acknowledged)
    }

    /// Whether no request is due or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.due.is_none() && self.in_flight.is_none()
    }

    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.due
    }
}

impl PodWorker {
    /// Whether the pod is deleted, and the agent has yet to stop it or to confirm that. A finalizer
    /// does not count.
    pub(crate) fn is_deleting(&self) -> bool {
        self.deleting && !self.report.deleted
    }

    /// Sends all gathered changes in one patch, once no input waits and no request is in flight.
    pub(super) fn report(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        self.report.outdated = self.report.in_flight.is_some();
        if self.gone || self.report.deleted || self.report.in_flight.is_some() {
            return;
        }
        if !context.shared.quiet || self.report.due.is_some_and(|due| due > now.mono) {
            self.report.due.get_or_insert(now.mono);
            return;
        }
        self.report.due = None;
        // Without a readiness probe a kubelet reports `Running` and `Ready` in one status, and
        // clients rely on that.
        let is_early = self.step == Step::Running
            && self.containers.iter().any(Container::is_about_to_be_ready);
        // Until the Node is Ready, the node lifecycle controller would undo each report of a ready
        // pod.
        if is_early || (context.shared.is_returning && self.step != Step::Ended) {
            self.report.outdated = true;
            return;
        }
        if !self.report.frozen {
            let mut conditions = std::mem::take(&mut self.report.conditions);
            let status = self
                .status_parts(&context.shared.config)
                .build(&mut conditions, now.wall);
            let summary = Summary::of(&status, &conditions);
            conditions.shrink_to_fit();
            self.report.conditions = conditions;
            self.report.inherited = self.report.inherited && is_stored(&status, self.pod.status());
            let has_changed = self.report.acknowledged.as_ref() != Some(&summary);
            // While the Node is not Ready, the agent and the node lifecycle controller would undo
            // each other's writes without end.
            let restores = self.report.is_overwritten && !context.shared.is_unready;
            if !self.report.inherited && (has_changed || restores) {
                return self.send_status(status, summary, context);
            }
        }
        if self.deleting && self.step == Step::Ended && self.sandbox == Sandbox::Removed {
            self.send_delete(context);
        }
    }

    fn status_parts<'a>(&'a self, config: &'a crate::NodeConfig) -> StatusParts<'a> {
        StatusParts {
            pod: &self.pod,
            config,
            runtime: self.runtime,
            containers: &self.containers,
            address: self.address,
            started_at: self.started_at,
            // Adopted containers have their sandbox before the runtime confirms it.
            sandboxed: self.sandbox == Sandbox::Ready
                || (self.sandbox == Sandbox::Creating && self.has_running_container()),
            initialized: self.initialized || self.initializes_again(),
            resize_pending: self.resize.pending.as_ref(),
            restarting: self
                .restart
                .has_happened
                .then_some(self.restart.until.is_some()),
            ended: self.step == Step::Ended,
            verdict: self.verdict.as_ref(),
        }
    }

    fn path(&self) -> String {
        format!(
            "/api/v1/namespaces/{}/pods/{}",
            self.pod.namespace(),
            self.pod.name()
        )
    }

    fn send_status(&mut self, status: Value, summary: Summary, context: &mut Context<'_>) {
        let user = UserInfo::node(&context.shared.config.name);
        let mut patch = json!({"metadata": {"uid": self.pod.uid.as_str()}});
        patch["status"] = status;
        // Conditions merge by type, so a condition goes only by a directive. A pod of the first
        // generation was never resized.
        if self.pod.metadata().generation > 1
            && let Some(Value::Array(conditions)) = patch["status"].get_mut("conditions")
        {
            for kind in RESIZE_CONDITIONS {
                if !List::of(conditions).of_type(kind).exists() {
                    conditions.push(json!({"type": kind, "$patch": "delete"}));
                }
            }
        }
        let request = Request::new(Method::Patch, format!("{}/status", self.path()), user)
            .content_type("application/strategic-merge-patch+json")
            .json(patch);
        let id = context.request(Purpose::Pod(self.pod.uid.clone()), request);
        self.report.in_flight = Some((id, Sent::Status(summary)));
    }

    fn send_delete(&mut self, context: &mut Context<'_>) {
        let options = json!({
            "kind": "DeleteOptions",
            "apiVersion": "v1",
            "gracePeriodSeconds": 0,
            "preconditions": {"uid": self.pod.uid.as_str()},
        });
        let user = UserInfo::node(&context.shared.config.name);
        let request = Request::new(Method::Delete, self.path(), user).json(options);
        let id = context.request(Purpose::Pod(self.pod.uid.clone()), request);
        self.report.in_flight = Some((id, Sent::Delete));
    }

    /// The API server answered. 404 and 409 mean that it has another pod of this name or none: the
    /// watch will say so.
    pub(crate) fn answered(&mut self, id: RequestId, response: &Response, context: &Context<'_>) {
        if self.tokens.answered(id, response, context.now) {
            self.objects_changed = true;
            return;
        }
        let Some((_, sent)) = self.report.in_flight.take_if(|(sent, _)| *sent == id) else {
            return;
        };
        let is_final = response.is_success() || response.status == 404 || response.status == 409;
        if !is_final {
            tracing::warn!(pod = %self.pod.key, status = response.status, "the API server refused a report");
            self.report.due = Some(context.now.mono + self.report.backoff.next_wait());
            return;
        }
        self.report.backoff.reset();
        match sent {
            Sent::Status(summary) => {
                self.report.revision = revision_of(&response.bytes()).unwrap_or_default();
                self.report.acknowledged = Some(summary);
                self.report.is_overwritten = false;
                // The watch may have told of a later write already.
                if self.pod.revision > self.report.revision {
                    self.report.compare(self.pod.revision, self.pod.status());
                }
            }
            Sent::Delete => self.report.deleted = true,
        }
    }
}
