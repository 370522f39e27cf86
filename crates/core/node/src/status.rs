//! Computes a pod's status from its containers.
//!
//! The rules come from the kubelet's `getPhase` and `convertToAPIContainerStatuses`, and from
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/>.

use std::collections::BTreeSet;

use coracle_api::typed::{PodStatus, READY, VolumeMount};
use coracle_api::workload::pod::{
    DISRUPTION_TARGET, LISTENS_ON_LOOPBACK, LOST_BY_NODE, OVERLOADED, REQUESTS_QUEUED,
    REQUESTS_SHED, STATELESS, loopback_message,
};
use coracle_base::{Collect as _, Timestamp};
use coracle_runtime::{Overload, RuntimeKind};
use serde_json::{Map, Value, json};

use crate::admission::Rejection;
use crate::container::{Container, Step};
use crate::pod_worker::Verdict;
use crate::restart::Termination;
use crate::spec::pod_spec::{PodView, Role};
use crate::{NodeConfig, reasons};

const RESIZE_PENDING: &str = "PodResizePending";
const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";
const ALL_RESTARTING: &str = "AllContainersRestarting";

/// The conditions that are present only while they are true.
pub(crate) const RESIZE_CONDITIONS: [&str; 2] = [RESIZE_PENDING, RESIZE_IN_PROGRESS];

/// One condition, with the time of its last transition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    kind: &'static str,
    holds: bool,
    reason: &'static str,
    message: String,
    since: Timestamp,
    /// Whether the API server may have a reason or message for this condition. If so, a patch must
    /// clear them explicitly.
    explained: bool,
}

/// The inputs of a pod's status.
#[derive(Debug)]
pub(crate) struct StatusParts<'a> {
    pub(crate) pod: &'a PodView,
    pub(crate) config: &'a NodeConfig,
    pub(crate) runtime: Option<RuntimeKind>,
    pub(crate) containers: &'a [Container],
    /// `status.podIP`.
    pub(crate) address: Option<std::net::IpAddr>,
    pub(crate) started_at: Timestamp,
    /// Whether the sandbox exists.
    pub(crate) sandboxed: bool,
    /// Whether every init container has completed and every sidecar has started.
    pub(crate) initialized: bool,
    /// The reason why the node has not allocated the size in the spec.
    pub(crate) resize_pending: Option<&'a Rejection>,
    /// Whether all containers are currently restarting, or `None` if that has never happened.
    pub(crate) restarting: Option<bool>,
    /// Whether no container is running or will run again.
    pub(crate) is_terminated: bool,
    /// `status.reason` and `status.message`, if the node terminated the pod.
    pub(crate) verdict: Option<&'a Verdict>,
}

impl StatusParts<'_> {
    /// Computes `status.phase`.
    pub(crate) fn phase(&self) -> &'static str {
        // A terminal phase is final, also if a controller has written it.
        match self.pod.status().phase() {
            "Failed" => return "Failed",
            "Succeeded" => return "Succeeded",
            _ => {}
        }
        let main_containers = || {
            self.containers
                .iter()
                .filter(|container| container.role == Role::Main)
        };
        if self.is_terminated {
            let good =
                self.verdict.is_none() && self.initialized && main_containers().all(succeeded);
            return if good { "Succeeded" } else { "Failed" };
        }
        if !self.initialized {
            return "Pending";
        }
        let mut waits = false;
        let mut runs = false;
        let mut stopped = false;
        for container in main_containers() {
            if container.step == Step::Running {
                runs = true;
            } else if container.terminated.is_some() || container.last.is_some() {
                stopped = true;
            } else {
                waits = true;
            }
        }
        // A container that is waiting to restart still counts toward `Running`. Only one that has
        // never run keeps the pod `Pending`.
        if !waits && (runs || stopped) {
            "Running"
        } else {
            "Pending"
        }
    }

    /// Builds the status, and updates `conditions` in place. Only a condition that has changed gets
    /// a new transition time.
    pub(crate) fn build(&self, conditions: &mut Vec<Condition>, now: Timestamp) -> Value {
        if let Some(verdict) = self.verdict.filter(|verdict| verdict.rejected) {
            return self.rejected(verdict);
        }
        let phase = self.phase();
        self.update_conditions(phase, conditions, now);
        let generation = self.pod.metadata().generation;
        let mut status = Map::new();
        let mut set = |name: &str, value: Value| status.insert(name.into(), value);
        set("phase", json!(phase));
        set("qosClass", json!(self.pod.qos_class()));
        set("startTime", self.started_at.rfc3339().into());
        let host = self.config.address.to_string();
        set("hostIPs", json!([{"ip": host}]));
        set("hostIP", host.into());
        if let Some(address) = self.address {
            let address = address.to_string();
            set("podIPs", json!([{"ip": address}]));
            set("podIP", address.into());
        }
        if generation > 0 {
            set("observedGeneration", json!(generation));
        }
        if let Some(verdict) = self.verdict {
            set("reason", json!(verdict.reason));
            set("message", json!(verdict.message));
        }
        let pod_level = self.pod.spec().resources();
        if pod_level.exists() {
            let applied = self.containers.iter().find_map(Container::applied);
            set(
                "resources",
                applied.map_or(pod_level.json(), |size| &size.pod).clone(),
            );
            set("allocatedResources", pod_level.requests().json().clone());
        }
        set(
            "conditions",
            conditions
                .iter()
                .map(|condition| condition.value(generation))
                .collect(),
        );
        let list = |roles: &[Role]| -> Vec<Value> {
            let matching = self
                .containers
                .iter()
                .filter(|container| roles.contains(&container.role));
            matching
                .map(|container| self.container(container))
                .collect()
        };
        set("containerStatuses", Value::Array(list(&[Role::Main])));
        let others = [
            ("initContainerStatuses", &[Role::Init, Role::Sidecar][..]),
            ("ephemeralContainerStatuses", &[Role::Ephemeral]),
        ];
        for (name, roles) in others {
            let statuses = list(roles);
            if !statuses.is_empty() {
                set(name, Value::Array(statuses));
            }
        }
        Value::Object(status)
    }

    /// Builds the status of a pod that failed admission.
    fn rejected(&self, verdict: &Verdict) -> Value {
        let mut status = json!({
            "phase": "Failed",
            "reason": verdict.reason,
            "message": verdict.message,
            "qosClass": self.pod.qos_class(),
            "startTime": self.started_at.rfc3339(),
        });
        if self.pod.metadata().generation > 0 {
            status["observedGeneration"] = json!(self.pod.metadata().generation);
        }
        status
    }

    fn update_conditions(&self, phase: &str, conditions: &mut Vec<Condition>, now: Timestamp) {
        // Each condition below is a reason and a message, and an empty reason means `True`.
        let holds = ("", String::new());
        let unready =
            |role: &dyn Fn(Role) -> bool, done: &dyn Fn(&Container) -> bool| -> Vec<&str> {
                let matching = self
                    .containers
                    .iter()
                    .filter(|container| role(container.role) && !done(container));
                matching.map(Container::name).collect()
            };
        let names = |prefix: &str, names: &[&str]| {
            format!("containers with {prefix} status: [{}]", names.join(" "))
        };
        let incomplete = unready(&Role::is_init, &|c| self.initialized || c.lets_next_start());
        let initialized = if incomplete.is_empty() || phase == "Succeeded" {
            holds.clone()
        } else {
            (
                reasons::CONTAINERS_NOT_INITIALIZED,
                names("incomplete", &incomplete),
            )
        };
        let not_ready = unready(
            &|role| matches!(role, Role::Main | Role::Sidecar),
            &Container::is_ready,
        );
        let containers_ready = match phase {
            "Succeeded" => (reasons::POD_COMPLETED, String::new()),
            "Failed" => (reasons::POD_FAILED, String::new()),
            _ if not_ready.is_empty() && self.initialized => holds.clone(),
            _ => (reasons::CONTAINERS_NOT_READY, names("unready", &not_ready)),
        };
        let ready = if containers_ready.0.is_empty() {
            self.readiness_gates()
        } else {
            containers_ready.clone()
        };
        let pending = self.resize_pending.filter(|_| !self.is_terminated);
        let in_progress = !self.is_terminated && self.containers.iter().any(Container::is_resizing);
        conditions.retain(|condition| match condition.kind {
            RESIZE_PENDING => pending.is_some(),
            RESIZE_IN_PROGRESS => in_progress,
            _ => true,
        });
        let restarted = self.restarting.is_some()
            || conditions
                .iter()
                .any(|condition| condition.kind == ALL_RESTARTING);
        let loopback = self.loopback_condition(conditions);
        let has = |kind| conditions.iter().any(|condition| condition.kind == kind);
        let was_overloaded = has(OVERLOADED);
        let was_stateless = has(STATELESS);
        let mut set =
            |kind: &'static str, (reason, message): (&'static str, String), holds: bool| {
                let before = conditions
                    .iter_mut()
                    .find(|condition| condition.kind == kind);
                let is_readiness = holds && matches!(kind, READY | "ContainersReady");
                let paused = |since| is_readiness && self.restarted_between(since, now);
                let same = before
                    .as_ref()
                    .filter(|before| before.holds == holds && !paused(before.since));
                let since = same.map_or(now, |before| before.since);
                let explained =
                    !reason.is_empty() || before.as_ref().is_some_and(|before| before.explained);
                let condition = Condition {
                    kind,
                    holds,
                    reason,
                    message,
                    since,
                    explained,
                };
                match before {
                    Some(before) => *before = condition,
                    None => conditions.push(condition),
                }
            };
        set("PodReadyToStartContainers", holds.clone(), self.sandboxed);
        set("Initialized", initialized.clone(), initialized.0.is_empty());
        set(READY, ready.clone(), ready.0.is_empty());
        set(
            "ContainersReady",
            containers_ready.clone(),
            containers_ready.0.is_empty(),
        );
        set("PodScheduled", holds.clone(), true);
        if let Some(rejection) = pending {
            set(
                RESIZE_PENDING,
                (rejection.reason, rejection.message.clone()),
                true,
            );
        }
        if in_progress {
            let error = self.containers.iter().find_map(Container::resize_error);
            set(
                RESIZE_IN_PROGRESS,
                error.map_or(holds, |error| (reasons::ERROR, error.to_owned())),
                true,
            );
        }
        if let Some(verdict) = self.verdict.filter(|verdict| verdict.disrupted) {
            set(
                DISRUPTION_TARGET,
                (reasons::TERMINATION_BY_KUBELET, verdict.message.clone()),
                true,
            );
        } else if self.is_lost() {
            let message = "The node lost the pod's containers before they exited";
            set(DISRUPTION_TARGET, (LOST_BY_NODE, message.into()), true);
        }
        if let Some(message) = loopback {
            let listens = !message.is_empty();
            let reason = if listens { reasons::LOOPBACK_ONLY } else { "" };
            set(LISTENS_ON_LOOPBACK, (reason, message), listens);
        }
        if let Some(explanation) = self.overload() {
            set(OVERLOADED, explanation, true);
        } else if was_overloaded {
            set(OVERLOADED, ("", String::new()), false);
        }
        let mut lasting = self.containers.iter().filter(|it| it.role != Role::Init);
        let is_stateless = lasting.all(Container::is_stateless);
        if is_stateless || was_stateless {
            set(STATELESS, ("", String::new()), is_stateless);
        }
        if restarted {
            let restarts = self.restarting == Some(true) && !self.is_terminated;
            let reason = if restarts {
                reasons::RESTART_ALL_CONTAINERS_STARTED
            } else {
                ""
            };
            set(ALL_RESTARTING, (reason, String::new()), restarts);
        }
    }

    /// Returns the reason and the message of [`OVERLOADED`] for the most overloaded container. The
    /// message contains no counts, because each new count would cause a status write.
    fn overload(&self) -> Option<(&'static str, String)> {
        let containers = self.containers.iter();
        let (overload, name) = containers
            .filter_map(|container| Some((container.overload()?, container.name())))
            .max()?;
        Some(match overload {
            Overload::Queueing => (
                REQUESTS_QUEUED,
                format!("Requests to container {name} wait for a free instance"),
            ),
            Overload::Shedding => (
                REQUESTS_SHED,
                format!(
                    "Container {name} refuses requests with 503, because it has no capacity for them"
                ),
            ),
        })
    }

    /// Returns the message of [`LISTENS_ON_LOOPBACK`], which is empty if the condition is false.
    /// Returns `None` for a pod that has never had the condition.
    fn loopback_condition(&self, conditions: &[Condition]) -> Option<String> {
        let ports: BTreeSet<u16> = self
            .containers
            .iter()
            .flat_map(|container| container.loopback_ports.iter().copied())
            .collect_set();
        if !ports.is_empty() {
            return Some(loopback_message(ports.into_iter()));
        }
        let mut kinds = conditions.iter().map(|condition| condition.kind);
        kinds
            .any(|kind| kind == LISTENS_ON_LOOPBACK)
            .then(String::new)
    }

    /// Returns whether the pod has failed only because the node lost its containers.
    fn is_lost(&self) -> bool {
        // The containers of a deleted or evicted pod are also marked as lost if they never started.
        // Such a pod has another cause of failure, so rule it out.
        if !self.is_terminated || self.verdict.is_some() || self.pod.object.is_terminating() {
            return false;
        }
        let mut failures = self
            .containers
            .iter()
            .filter(|container| matches!(container.role, Role::Main | Role::Init))
            .filter_map(|container| container.terminated.as_ref())
            .filter(|end| end.exit_code != 0)
            .peekable();
        failures.peek().is_some() && failures.all(Termination::is_loss)
    }

    /// Returns whether a container has started since the pod became ready. If so, the pod was
    /// briefly not ready, which goes unreported when the container listens immediately. The
    /// comparison uses whole seconds, because times read back from the API have no fraction.
    fn restarted_between(&self, ready: Timestamp, now: Timestamp) -> bool {
        let counted = self
            .containers
            .iter()
            .filter(|container| matches!(container.role, Role::Main | Role::Sidecar));
        let mut begun = counted.filter_map(|container| container.running_since);
        // After the clock was set back, a container's start time may be in the future.
        begun.any(|began| began.truncate_to_secs() > ready.truncate_to_secs() && began <= now)
    }

    /// Whether the condition `Ready` of a running pod holds.
    pub(crate) fn is_ready(&self) -> bool {
        let mut lasting = self.containers.iter().filter(|it| it.role != Role::Init);
        self.initialized && lasting.all(Container::is_ready) && self.readiness_gates().0.is_empty()
    }

    /// Checks the conditions in `spec.readinessGates`, which other controllers set. `Ready`
    /// requires all of them.
    fn readiness_gates(&self) -> (&'static str, String) {
        let mut missing = Vec::new();
        for gate in self.pod.spec().readiness_gates() {
            let kind = gate.condition_type();
            match self.pod.status().conditions().of_type(kind).present() {
                None => missing.push(format!(
                    "corresponding condition of pod readiness gate {kind:?} does not exist."
                )),
                Some(condition) if !condition.is_true() => missing.push(format!(
                    "the status of pod readiness gate {kind:?} is not \"True\", but {}",
                    condition.status()
                )),
                Some(_) => {}
            }
        }
        if missing.is_empty() {
            ("", String::new())
        } else {
            (reasons::READINESS_GATES_NOT_READY, missing.join(", "))
        }
    }

    fn container(&self, container: &Container) -> Value {
        let id = container
            .instance
            .map(|instance| self.id_text(container, instance, container.runtime_id.as_deref()));
        let mut status = json!({
            "name": container.name(),
            "image": container.image(),
            "imageID": container.image_id,
            "ready": !self.is_terminated && container.is_ready() && matches!(container.role, Role::Main | Role::Sidecar),
            "started": !self.is_terminated && container.started,
            "restartCount": container.instance.unwrap_or(0),
            "lastState": {},
        });
        status["state"] = self.state(container);
        if let Some(id) = id {
            status["containerID"] = id.into();
        }
        // A completed init container counts as ready.
        if container.role == Role::Init && container.has_succeeded() {
            status["ready"] = json!(true);
        }
        // A waiting container's last state is its latest exit. A terminated container shows the
        // exit before that.
        let last = if shows_terminated(container) {
            &container.last
        } else {
            &container.terminated
        };
        if let Some(last) = last.as_ref().or(container.last.as_ref()) {
            status["lastState"] = self.terminated(container, last);
        }
        if let Some(resources) = container.spec.fields().resources().present() {
            status["resources"] = container
                .applied()
                .map_or(resources.json(), |size| &size.own)
                .clone();
            if !resources.requests().is_empty() {
                status["allocatedResources"] = resources.requests().json().clone();
            }
        }
        let mounts: Vec<Value> = container
            .spec
            .fields()
            .volume_mounts()
            .map(mount_status)
            .collect();
        if !mounts.is_empty() {
            status["volumeMounts"] = Value::Array(mounts);
        }
        status
    }

    /// Returns an instance's `containerID`, using the runtime's own ID if there is one.
    fn id_text(&self, container: &Container, instance: u32, runtime_id: Option<&str>) -> String {
        let scheme = self
            .config
            .runtime_scheme(container.runtime.or(self.runtime));
        match runtime_id {
            Some(id) => format!("{scheme}://{id}"),
            None => format!(
                "{scheme}://{}/{}/{instance}",
                self.pod.uid,
                container.name()
            ),
        }
    }

    fn state(&self, container: &Container) -> Value {
        if container.step == Step::Running {
            let since = container.running_since.unwrap_or(self.started_at);
            return json!({"running": {"startedAt": since.rfc3339()}});
        }
        if let Some((reason, message)) = &container.waiting {
            return json!({"waiting": {"reason": reason, "message": message}});
        }
        if shows_terminated(container)
            && let Some(end) = &container.terminated
        {
            return self.terminated(container, end);
        }
        // As in the kubelet, this reason applies to every container, including init containers.
        let initializing = !self.pod.spec().init_containers().is_empty();
        let reason = if initializing {
            reasons::POD_INITIALIZING
        } else {
            reasons::CONTAINER_CREATING
        };
        json!({"waiting": {"reason": reason}})
    }

    fn terminated(&self, container: &Container, end: &Termination) -> Value {
        let finished = end.finished_at.rfc3339();
        let mut state = json!({
            "exitCode": end.exit_code,
            "reason": end.reason,
            "startedAt": end.started_at.map_or_else(|| finished.clone(), Timestamp::rfc3339),
            "finishedAt": finished,
            "containerID": self.id_text(container, end.instance, end.runtime_id.as_deref()),
        });
        if let Some(signal) = end.signal {
            state["signal"] = json!(signal);
        }
        if let Some(message) = &end.message {
            state["message"] = json!(message);
        }
        json!({"terminated": state})
    }
}

impl Condition {
    /// Returns the condition's `type` and `status`.
    pub(crate) fn summary(&self) -> (&'static str, &'static str) {
        (self.kind, if self.holds { "True" } else { "False" })
    }

    fn value(&self, generation: i64) -> Value {
        let mut value = json!({
            "type": self.kind,
            "status": if self.holds { "True" } else { "False" },
            "lastProbeTime": null,
            "lastTransitionTime": self.since.rfc3339(),
        });
        // A merge patch keeps omitted fields, so it takes a null to clear an old reason or message.
        if !self.reason.is_empty() {
            value["reason"] = json!(self.reason);
        } else if self.explained {
            value["reason"] = Value::Null;
        }
        if !self.message.is_empty() {
            value["message"] = json!(self.message);
        } else if self.explained {
            value["message"] = Value::Null;
        }
        if generation > 0 {
            value["observedGeneration"] = json!(generation);
        }
        value
    }

    /// Reads the conditions that a pod already has, so that their transition times are preserved.
    pub(crate) fn known(status: PodStatus<'_>) -> Vec<Self> {
        let kinds = [
            "PodReadyToStartContainers",
            "Initialized",
            READY,
            "ContainersReady",
            "PodScheduled",
        ];

        let known = kinds
            .into_iter()
            .chain(RESIZE_CONDITIONS)
            .chain([ALL_RESTARTING, LISTENS_ON_LOOPBACK, OVERLOADED, STATELESS])
            .filter_map(|kind| {
                let condition = status.conditions().of_type(kind);
                let since = condition.last_transition_time()?;
                let holds = condition.is_true();
                let explained = !condition.reason().is_empty() || !condition.message().is_empty();
                Some(Self {
                    kind,
                    holds,
                    reason: "",
                    message: String::new(),
                    since,
                    explained,
                })
            });
        known.collect()
    }
}

fn succeeded(container: &Container) -> bool {
    container
        .terminated
        .as_ref()
        .is_some_and(|end| end.exit_code == 0)
}

/// Returns whether the container's current state is `terminated`: it has finished, or is about to
/// restart without backoff.
fn shows_terminated(container: &Container) -> bool {
    container.step != Step::Running && container.waiting.is_none() && container.terminated.is_some()
}

fn mount_status(mount: VolumeMount<'_>) -> Value {
    let mut value = json!({"name": mount.name(), "mountPath": mount.mount_path()});
    if mount.read_only() {
        value["readOnly"] = json!(true);
        value["recursiveReadOnly"] = json!("Disabled");
    }
    value
}
