//! Reports a pod to the API server: its status, one patch at a time, and finally its deletion.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::typed::{List, Pod, PodStatus};
use coracle_api::{Fields, Method, Object, Request, Response, Revision, UserInfo};
use coracle_base::{Backoff, Instant};
use serde_json::{Value, json};

use super::setup::Sandbox;
use super::{Context, PodWorker, Step};
use crate::container::Container;
use crate::context::Purpose;
use crate::spec::pod_spec::{digest, value_of};
use crate::status::{Condition, RESIZE_CONDITIONS, StatusParts};
use crate::{Output, RequestId};

/// The initial and maximum backoff between attempts to reach the API server.
const RETRY_INITIAL: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// How long the status of a restarting pod of library containers is held back. If the restart takes
/// longer, the pod is reported as not ready.
const RESTART_WAIT: Duration = Duration::from_secs(1);

/// The only field that is read from a response.
const VERSION: Fields = Fields::Only(&[(
    "metadata",
    Fields::Only(&[("resourceVersion", Fields::All)]),
)]);

/// The bytes that precede the revision in a pod serialized by Coracle's API server.
const BEFORE_VERSION: &[u8] = br#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":""#;

/// Extracts the revision from a serialized pod. The JSON is only scanned if its fields are in an
/// unexpected order.
fn revision_of(pod: &[u8]) -> Option<Revision> {
    match pod.strip_prefix(BEFORE_VERSION) {
        Some(rest) => {
            Revision::parse(std::str::from_utf8(rest.split(|byte| *byte == b'"').next()?).ok()?)
        }
        None => Revision::parse(Pod(&VERSION.read(pod).ok()?).metadata().resource_version()),
    }
}

/// Returns whether patching `stored` with `status` would change nothing. Conditions merge by type,
/// and the patch may delete the resize conditions.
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
    /// The status that the API server has. `revision` is the revision that wrote it.
    acknowledged: Option<Summary>,
    revision: Revision,
    /// Whether another writer has since changed one of that status's conditions.
    is_overwritten: bool,
    in_flight: Option<(RequestId, Sent)>,
    /// Whether the status may have changed, because the worker advanced while a request was in
    /// flight or the report was held back.
    outdated: bool,
    backoff: Backoff,
    /// When the next patch is due: once no other input is waiting, or after a backoff.
    due: Option<Instant>,
    /// Whether the status is being held back for a restart. `due` is then the end of
    /// [`RESTART_WAIT`].
    awaits_restart: bool,
    /// Whether the status in the API was written by an earlier agent and is still accurate, so that
    /// no patch is needed.
    inherited: bool,
    /// The pod, if its status was already final when the agent started. That status never changes.
    frozen: Option<Arc<Object>>,
    /// Whether the agent has completed its delete request. Finalizers may still hold the pod.
    deleted: bool,
    /// The value of the last [`Output::ReadinessChanged`].
    is_ready: bool,
}

#[derive(Debug)]
enum Sent {
    Status(Summary),
    Delete,
    /// A status or a deletion that was sent before the cluster was recovered. The recovery may have
    /// undone it, so its response does not count as an acknowledgment.
    BeforeRecovery,
}

/// The parts of a sent status that the agent needs for later comparisons. The full status would
/// take up most of an idle pod's memory.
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
    /// Creates the state before the first patch. `status` is the pod's current status in the API.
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
            awaits_restart: false,
            inherited: status.start_time().is_some(),
            frozen: None,
            deleted: false,
            is_ready: false,
        }
    }

    pub(super) fn freeze(&mut self, pod: &Arc<Object>) {
        self.frozen = Some(Arc::clone(pod));
        self.inherited = true;
    }

    /// Notes whether another writer has changed the conditions that the node owns, so that they are
    /// restored. For example, a controller marks pods as not Ready when their node is unreachable.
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

    /// Returns whether the latest status is acknowledged or in flight.
    pub(super) fn is_current(&self) -> bool {
        let is_acknowledged = self.acknowledged.is_some() && !self.is_overwritten;
        !self.outdated && self.due.is_none() && (self.in_flight.is_some() || is_acknowledged)
    }

    /// Returns whether no request is due or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.due.is_none() && self.in_flight.is_none()
    }

    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.due
    }
}

impl PodWorker {
    /// Returns whether the pod is being deleted and the agent has yet to stop it or confirm the
    /// deletion. Waiting for a finalizer does not count.
    pub(crate) fn is_deleting(&self) -> bool {
        self.deleting && !self.report.deleted
    }

    /// Forgets which reports the API server has acknowledged, because it may have lost them.
    pub(crate) fn cluster_recovered(&mut self) {
        self.report.acknowledged = None;
        self.report.deleted = false;
        if let Some((_, sent)) = &mut self.report.in_flight {
            *sent = Sent::BeforeRecovery;
        }
    }

    /// Notes that the watch has delivered an older revision of the pod than the worker has.
    ///
    /// Either the member that serves the watch is lagging, or a recovery has lost the status that
    /// an earlier agent wrote. Sending the status again is correct in both cases.
    pub(crate) fn older_revision_seen(&mut self) {
        self.report.inherited = false;
    }

    /// Holds back the status of a restarting pod until it is ready again, for at most
    /// [`RESTART_WAIT`].
    ///
    /// Reporting the states in between would also change the status of the pod's ReplicaSet and
    /// Deployment, and calls to the pod would have to wait for one more write.
    pub(crate) fn begin_restart(&mut self, now: Instant) {
        self.report.awaits_restart = true;
        self.report.due = Some(now + RESTART_WAIT);
    }

    pub(crate) fn is_restarting(&self) -> bool {
        self.report.awaits_restart
    }

    fn is_restart_over(&self, now: Instant) -> bool {
        !matches!(self.step, Step::Preparing | Step::Running)
            || self.main_containers().all(Container::is_ready)
            || self.report.due.is_none_or(|due| due <= now)
    }

    /// Tells the driver if the pod's readiness has changed, whether or not a status can be stored.
    pub(super) fn announce_readiness(&mut self, context: &mut Context<'_>) {
        let config = &context.shared.config;
        let is_ready = config.fast_failover
            && self.step == Step::Running
            && !self.deleting
            && self.status_parts(config).is_ready();
        if std::mem::replace(&mut self.report.is_ready, is_ready) != is_ready {
            let pod = Arc::clone(&self.pod.object);
            context.out.push(Output::ReadinessChanged { pod, is_ready });
        }
    }

    /// Sends all gathered changes in one patch, once no input waits and no request is in flight.
    pub(super) fn report(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        if self.is_restarting() && self.is_restart_over(now.mono) {
            self.report.awaits_restart = false;
            self.report.due = None;
        }
        self.report.outdated = self.report.in_flight.is_some();
        if self.gone || self.report.deleted || self.report.in_flight.is_some() {
            return;
        }
        if !context.shared.quiet || self.report.due.is_some_and(|due| due > now.mono) {
            self.report.due.get_or_insert(now.mono);
            return;
        }
        self.report.due = None;
        // Without a readiness probe, the kubelet reports `Running` and `Ready` in the same status,
        // and clients rely on that.
        let is_early = self.step == Step::Running
            && self.containers.iter().any(Container::is_about_to_be_ready);
        // Until the Node is Ready, the node lifecycle controller would undo each report of a ready
        // pod.
        if is_early || (context.shared.is_returning && self.step != Step::Terminated) {
            self.report.outdated = true;
            return;
        }
        if let Some(frozen) = &self.report.frozen {
            // A pod that had ended before the agent started needs no report, unless a recovery has
            // lost its final status. The pod would then seem to be running, so send that status
            // again.
            let may_be_lost = !self.report.inherited || !self.pod.is_terminal();
            if may_be_lost && self.report.acknowledged.is_none() {
                let status = Pod(&value_of(frozen)).status().json().clone();
                let summary = Summary::of(&status, &[]);
                return self.send_status(status, summary, context);
            }
        } else {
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
            // each other's writes forever.
            let restores = self.report.is_overwritten && !context.shared.is_unready;
            if !self.report.inherited && (has_changed || restores) {
                return self.send_status(status, summary, context);
            }
        }
        // Delete last, after the final status has been sent and the sandbox removed.
        if self.deleting && self.step == Step::Terminated && self.sandbox == Sandbox::Removed {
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
            // A pod whose running containers were adopted evidently has a sandbox, even if the
            // runtime has not confirmed that yet.
            sandboxed: self.sandbox == Sandbox::Ready
                || (self.sandbox == Sandbox::Creating && self.has_running_container()),
            initialized: self.initialized || self.initializes_again(),
            resize_pending: self.resize.pending.as_ref(),
            restarting: self
                .restart
                .has_happened
                .then_some(self.restart.until.is_some()),
            is_terminated: self.step == Step::Terminated,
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
        // The UID keeps the patch from being applied to a new pod with the same name.
        let mut patch = json!({"metadata": {"uid": self.pod.uid.as_str()}});
        patch["status"] = status;
        // Conditions merge by type, so removing one takes a `$patch` directive. A pod in its first
        // generation has never been resized.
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

    /// Handles the API server's response. A 404 or 409 means that the pod was deleted, replaced
    /// or ended by another writer, which the watch will report.
    pub(crate) fn handle_response(
        &mut self,
        id: RequestId,
        response: &Response,
        context: &Context<'_>,
    ) {
        if self.tokens.handle_response(id, response, context.now) {
            self.objects_changed = true;
            return;
        }
        let Some((_, sent)) = self.report.in_flight.take_if(|(sent, _)| *sent == id) else {
            return;
        };
        let is_final = response.is_success() || response.status == 404 || response.status == 409;
        if !is_final {
            tracing::warn!(pod = %self.pod.key, status = response.status, "the API server rejected a pod status update");
            self.report.due = Some(context.now.mono + self.report.backoff.next_wait());
            return;
        }
        self.report.backoff.reset();
        match sent {
            Sent::Status(summary) => {
                self.report.revision = revision_of(&response.bytes()).unwrap_or_default();
                self.report.acknowledged = Some(summary);
                self.report.is_overwritten = false;
                // The watch may already have delivered a later write.
                if self.pod.revision > self.report.revision {
                    self.report.compare(self.pod.revision, self.pod.status());
                }
            }
            Sent::Delete => self.report.deleted = true,
            Sent::BeforeRecovery => {}
        }
    }
}
