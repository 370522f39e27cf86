//! The state machine of one pod, from creating its sandbox to its removal. It orders the pod's
//! containers and handles its termination.
//!
//! The agent passes inputs to the worker and then advances it. Advancing does all the work that is
//! possible, so a lost or repeated wakeup is harmless.

mod pause;
mod predecessor;
mod report;
mod resize;
mod restart_all;
mod restore;
mod setup;
mod shutdown;
pub(crate) mod tokens;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::outgoing::{KEY_VALUE_SCOPE, KEY_VALUE_SERVER};
use coracle_api::events::EventType;
use coracle_api::storage::data::Source;
use coracle_api::typed::{Pod, seconds};
use coracle_api::{Object, ObjectKey};
use coracle_base::{Instant, Timestamp};
use coracle_runtime::{
    ContainerError, ContainerId, ExistingContainer, Exit, ImageError, ImageInfo, Overload, ProbeId,
    ProbeResult, PullId, RuntimeKind, StorageUsage,
};

use crate::admission::Rejection;
use crate::container::{Container, Step as ContainerStep, StopReason};
use crate::context::Context;
use crate::eviction::storage;
use crate::spec::pod_spec::{PodView, Role, value_of};
use crate::{CheckpointError, PodCheckpoint, reasons, volume};

use report::Report;
use resize::Resize;
use restart_all::RestartAll;
use setup::{Sandbox, VolumeState};
use tokens::Tokens;

/// The minimum time that a sidecar has to exit after the other containers have used up the grace
/// period.
const MIN_SIDECAR_GRACE: Duration = Duration::from_secs(2);

/// The grace period of an evicted pod, as in the kubelet.
const EVICTION_GRACE: Duration = Duration::from_secs(1);

/// The message for a container that never started in a terminated pod.
const NEVER_STARTED: &str = "The container could not be located when the pod was terminated";

/// The stage of a pod's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The sandbox and volumes are being created.
    Preparing,
    /// The containers are running.
    Running,
    /// The containers are being stopped, and are killed at the deadline.
    Stopping { deadline: Instant },
    /// No container is running or will run again.
    Terminated,
}

/// The reason why the node terminated a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// `status.reason`.
    pub(crate) reason: &'static str,
    /// `status.message`.
    pub(crate) message: String,
    /// Whether the pod was never admitted, in which case it has no container statuses.
    pub(crate) rejected: bool,
    /// Whether the cause was node pressure rather than the pod's own limits. The pod then gets the
    /// `DisruptionTarget` condition.
    pub(crate) disrupted: bool,
}

#[derive(Debug)]
pub(crate) struct PodWorker {
    /// The pod, with the resources that the node has allocated.
    pod: Arc<PodView>,
    resize: Resize,
    restart: RestartAll,
    step: Step,
    /// The sandbox's runtime, once chosen.
    runtime: Option<RuntimeKind>,
    /// The runtime that every container must use, or `None` if each container's image decides.
    only: Option<RuntimeKind>,
    /// `status.podIP`, which stays in the status after the address has been released.
    address: Option<IpAddr>,
    holds_address: bool,
    sandbox: Sandbox,
    volumes: BTreeMap<String, Box<VolumeState>>,
    tokens: Tokens,
    containers: Vec<Container>,
    /// The objects that the pod reads.
    references: Box<[ObjectKey]>,
    /// The claims and the paths to which the pod writes.
    written: Box<[Source]>,
    /// Whether another pod that writes to one of the `written` sources is still exiting. No
    /// container may start until it has exited.
    has_predecessor: bool,
    /// Whether the pod has disk limits that its runtime is not known to enforce.
    has_storage_limits: bool,
    /// Whether an Event has reported that some of the pod's files cannot be measured.
    has_unmeasured_files: bool,
    /// When the driver paused the pod, or `None` if it is not paused.
    paused_at: Option<Instant>,
    has_readiness_gates: bool,
    /// Whether an object that the pod references has changed.
    objects_changed: bool,
    initialized: bool,
    started_at: Timestamp,
    /// `status.reason` and `status.message`, if the node terminated the pod.
    verdict: Option<Verdict>,
    /// Whether the pod's deletion has been requested.
    deleting: bool,
    /// Whether the pod no longer exists in the API.
    gone: bool,
    /// The pod's checkpoint from just before the node's shutdown stopped it. This is saved in place
    /// of the current state, so that the next agent runs the pod again.
    before_shutdown: Option<Box<PodCheckpoint>>,
    /// Whether a container has exited because the node killed it.
    was_killed: bool,
    report: Report,
}

impl PodWorker {
    /// Creates a worker for a pod. `saved` is the pod's checkpoint if it ran here before.
    pub(crate) fn new(
        pod: Arc<PodView>,
        saved: Option<PodCheckpoint>,
        existing: &BTreeMap<ContainerId, ExistingContainer>,
        context: &mut Context<'_>,
    ) -> Self {
        let mut resize = Resize::default();
        // The spec may have been resized while the agent was down. Keep the checkpointed size until
        // the node has allocated the new one.
        let pod = match &saved {
            Some(saved) => resize.hold_back(pod, &value_of(&saved.pod)),
            None => pod,
        };
        let status = pod.status();
        let started_at = saved
            .as_ref()
            .map(|saved| saved.started_at)
            .or(status.start_time());
        let crash_loop_max = context.shared.config.crash_loop_max;
        let containers = pod
            .containers()
            .map(|(role, spec)| Container::new(role, spec, &pod, crash_loop_max))
            .collect();
        let mut worker = Self {
            resize,
            restart: RestartAll::new(crash_loop_max),
            step: Step::Preparing,
            runtime: None,
            only: None,
            address: None,
            holds_address: false,
            sandbox: Sandbox::None,
            volumes: BTreeMap::new(),
            tokens: Tokens::default(),
            containers,
            references: volume::references(&pod).into_iter().collect(),
            written: predecessor::written_by(&pod),
            has_predecessor: false,
            has_storage_limits: storage::has_limits(&pod),
            has_unmeasured_files: false,
            paused_at: None,
            has_readiness_gates: !pod.spec().readiness_gates().is_empty(),
            objects_changed: false,
            initialized: false,
            started_at: started_at.unwrap_or(context.now.wall),
            verdict: None,
            deleting: false,
            gone: false,
            before_shutdown: None,
            was_killed: false,
            report: Report::new(status),
            pod: Arc::clone(&pod),
        };
        if pod.is_terminal() {
            worker.step = Step::Terminated;
            worker.sandbox = Sandbox::Removed;
            worker.report.freeze(&pod.object);
        } else {
            worker.restore(saved, existing, context);
        }
        worker.note_deletion(context);
        worker
    }

    /// Reports that a guest's call to the pod's key-value server failed.
    pub(crate) fn key_value_failed(&self, message: String, context: &mut Context<'_>) {
        context.event(
            &self.pod,
            None,
            EventType::Warning,
            reasons::FAILED_KEY_VALUE_CALL,
            message,
        );
    }

    /// Rejects a pod that failed admission. The pod fails without ever starting.
    pub(crate) fn reject(&mut self, rejection: Rejection, context: &mut Context<'_>) {
        let Rejection { reason, message } = rejection;
        let reported = format!("Pod was rejected: {message}");
        context.event(&self.pod, None, EventType::Warning, reason, message);
        self.verdict = Some(Verdict {
            reason,
            message: reported,
            rejected: true,
            disrupted: false,
        });
        self.step = Step::Terminated;
        self.sandbox = Sandbox::Removed;
    }

    /// Returns whether the pod is new to this node, and so still subject to admission.
    pub(crate) fn is_new(&self) -> bool {
        let begun = self.pod.status().start_time().is_some();
        !begun && !self.deleting && self.step == Step::Preparing && self.sandbox == Sandbox::None
    }

    /// Returns whether the pod counts against the node's resources.
    pub(crate) fn counts(&self) -> bool {
        !self.gone && self.step != Step::Terminated
    }

    /// Returns an instance that the pod's status shows as running although it has terminated.
    pub(crate) fn outdated_instance(&self) -> Option<ContainerId> {
        self.containers
            .iter()
            .filter(|container| container.role != Role::Ephemeral)
            .find_map(|container| container.outdated_instance(&self.pod))
    }

    pub(crate) fn is_preparing(&self) -> bool {
        self.step == Step::Preparing
    }

    /// Returns whether the pod has only library containers, and was running until the node
    /// restarted. Such pods queue for their restart, instead of all starting at once.
    pub(crate) fn is_lost_library(&self) -> bool {
        self.is_preparing() && self.pod.has_only_libraries() && self.outdated_instance().is_some()
    }

    pub(crate) fn pod(&self) -> &PodView {
        &self.pod
    }

    /// Returns the objects that the pod reads. They stay the same for as long as the worker lives.
    pub(crate) fn references(&self) -> &[ObjectKey] {
        &self.references
    }

    /// Returns whether the worker has finished and can be dropped.
    pub(crate) fn is_over(&self) -> bool {
        self.gone && self.step == Step::Terminated && self.sandbox == Sandbox::Removed
    }

    pub(crate) fn has_running_container(&self) -> bool {
        self.containers.iter().any(Container::is_alive)
    }

    /// Returns the pod's checkpoint, or `None` if it no longer needs one.
    pub(crate) fn checkpoint(&self, now: coracle_base::Now) -> Option<PodCheckpoint> {
        if let Some(before) = self.before_shutdown.as_deref().filter(|_| !self.gone) {
            return Some(before.clone());
        }
        // A pod that has ended stays in the checkpoint until the API server has its final phase.
        // Otherwise the next agent would not know that the pod has run, and would run it again.
        let must_stay =
            || self.containers.iter().any(Container::has_recorded_start) && !self.pod.is_terminal();
        if self.gone || (self.step == Step::Terminated && !must_stay()) {
            return None;
        }
        Some(PodCheckpoint {
            uid: self.pod.uid.clone(),
            pod: Arc::clone(&self.pod.object),
            address: self.address.filter(|_| self.holds_address),
            runtime: self.runtime,
            started_at: self.started_at,
            tokens: self.tokens.checkpoint(),
            containers: self
                .containers
                .iter()
                .map(|container| container.checkpoint(now))
                .collect(),
        })
    }

    /// Handles a jump of the wall clock. The next advance checks the active deadline.
    pub(crate) fn clock_jumped(&mut self, now: coracle_base::Now) {
        self.tokens.clock_jumped(now);
    }

    /// Makes the pod's tokens due for renewal.
    pub(crate) fn renew_tokens(&mut self, now: Instant) {
        self.tokens.renew(now);
    }

    /// Returns when the worker next needs to be advanced.
    pub(crate) fn next_wakeup(&self, now: coracle_base::Now) -> Option<Instant> {
        // Only count the timers of containers that an advance would act on. Main containers wait
        // for the init containers, except while their images decide the runtime. Adopted containers
        // also wait for the sandbox.
        let all = self.initialized || self.runtime.is_none();
        let any = self.step != Step::Preparing || self.runtime.is_none();
        let advanced = self
            .containers
            .iter()
            .filter(|container| any && (all || container.role.is_init()));
        let containers = advanced.filter_map(Container::next_wakeup).min();
        let begins = matches!(self.step, Step::Preparing | Step::Running);
        let stopping = match self.step {
            // A container that is stopping has its own timer. This one is for the sidecars, which
            // are stopped at the deadline even if other containers are still running.
            Step::Stopping { deadline } if deadline > now.mono => Some(deadline),
            _ => None,
        };
        let active = self
            .active_deadline()
            .map(|deadline| now.mono + deadline.saturating_since(now.wall));
        let restart = self.restart.until.filter(|until| *until > now.mono);
        let setup = [active, restart, self.setup_wakeup()]
            .into_iter()
            .flatten()
            .min()
            .filter(|_| begins);
        let reports = !self.gone && self.before_shutdown.is_none();
        let report = self.report.next_wakeup().filter(|_| reports);
        [containers, stopping, setup, report]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns whether the pod is simply running and has reported that. In this state, neither the
    /// response to the report nor its watch event needs an advance.
    pub(crate) fn is_steady(&self) -> bool {
        self.step == Step::Running
            && !self.objects_changed
            && self.resize.is_allocated()
            && self.report.is_current()
            && self
                .containers
                .iter()
                .all(|c| c.step == ContainerStep::Running || c.has_succeeded())
    }

    /// Handles a status change of a steady pod without decoding the pod. Returns `false` if the
    /// change needs [`Self::update`].
    pub(crate) fn accept_own_write(&mut self, object: &Arc<Object>) -> bool {
        if self.has_readiness_gates || !self.is_steady() {
            return false;
        }
        let Some((pod, outline)) = self.pod.with_status_of(object) else {
            return false;
        };
        self.report.compare(pod.revision, Pod(&outline).status());
        self.pod = Arc::new(pod);
        self.report.is_current() && !Pod(&outline).is_terminal()
    }

    /// Handles a change to the pod in the API.
    pub(crate) fn update(&mut self, pod: Arc<PodView>, context: &mut Context<'_>) {
        let pod = self.resize.hold_back(pod, self.pod.value());
        let before = std::mem::replace(&mut self.pod, Arc::clone(&pod));
        // A container may be waiting because its `subPathExpr` uses an empty variable. If that
        // variable comes from an annotation, a change to the pod's metadata can let it start.
        let is_held = self
            .containers
            .iter()
            .any(|container| container.step == ContainerStep::ConfigError);
        self.objects_changed |=
            (is_held || volume::uses_downward_api(&pod)) && !pod.exposes_same_metadata(&before);
        self.report.compare(pod.revision, pod.status());
        // Someone else has set a final phase. The pod's controller is about to replace it, so its
        // containers must stop.
        if pod.is_terminal() && matches!(self.step, Step::Preparing | Step::Running) {
            self.begin_stop(pod.grace(), context);
        }
        let crash_loop_max = context.shared.config.crash_loop_max;
        // Any additional containers are ephemeral containers, which can only be appended.
        for (role, spec) in pod.containers().skip(self.containers.len()) {
            let mut container = Container::new(role, spec, &pod, crash_loop_max);
            container.only = self.only;
            self.containers.push(container);
        }
        let Some(address) = self.address else {
            for ((_, spec), container) in pod.containers().zip(&mut self.containers) {
                container.replace_spec(spec);
            }
            return self.note_deletion(context);
        };
        for ((_, spec), container) in pod.containers().zip(&mut self.containers) {
            if spec.name() == container.name() && spec.image() != container.image() {
                container.change_image(spec, &pod, address, context);
            }
        }
        self.note_deletion(context);
    }

    fn note_deletion(&mut self, context: &mut Context<'_>) {
        if self.pod.object.is_terminating() {
            self.deleting = true;
            self.begin_stop(self.pod.deletion_grace(), context);
        }
    }

    /// Handles the pod's removal from the API. The pod is stopped, and nothing more is reported.
    pub(crate) fn removed_from_api(&mut self, context: &mut Context<'_>) {
        self.gone = true;
        self.deleting = true;
        self.begin_stop(self.pod.deletion_grace(), context);
    }

    /// Notes that an object that the pod reads has changed.
    pub(crate) fn object_changed(&mut self) {
        self.objects_changed = true;
    }

    /// Does all the work that is possible now.
    pub(crate) fn advance(&mut self, context: &mut Context<'_>) {
        self.check_active_deadline(context);
        // These are separate `if`s, so that a pod can pass through several steps in one call.
        if self.step == Step::Preparing {
            self.prepare(context);
        }
        if self.step == Step::Running {
            self.advance_running(context);
        }
        if matches!(self.step, Step::Stopping { .. }) {
            self.advance_stopping(context);
        }
        self.announce_readiness(context);
        // A pod that the node's shutdown has stopped runs again when the node is back. So keep its
        // files, and do not report that it has ended.
        if self.before_shutdown.is_some() {
            return;
        }
        if self.step == Step::Terminated {
            self.clean_up(context);
        }
        self.report(context);
    }

    /// Frees the decoded JSON of the pod and its containers, to save memory while the pod is idle.
    /// It is kept if a report or the next probe is about to need it.
    pub(crate) fn rest(&mut self) {
        let waits = self.report.is_idle() || self.is_steady();
        if !waits || self.containers.iter().any(Container::is_probed) {
            return;
        }
        if let Some(pod) = Arc::get_mut(&mut self.pod) {
            pod.rest();
        }
        self.containers.shrink_to_fit();
        for container in &mut self.containers {
            container.spec.rest();
        }
    }

    fn advance_running(&mut self, context: &mut Context<'_>) {
        let Some(address) = self.address else { return };
        let pod = Arc::clone(&self.pod);
        if self
            .setup_wakeup()
            .is_some_and(|retry| retry <= context.now.mono)
        {
            self.request_tokens(context);
            self.refresh_volumes(context);
        }
        if self.step != Step::Running || self.advance_restart(context) {
            return;
        }
        if std::mem::take(&mut self.objects_changed) {
            self.refresh_volumes(context);
            // The refresh may have found that the pod has lost a replicated volume.
            if self.step != Step::Running || self.advance_restart(context) {
                return;
            }
            for container in &mut self.containers {
                container.objects_changed(&pod, address, context);
            }
        }
        // Init containers come first, and each one gates the next. Once the pod is initialized it
        // stays so, even if a sidecar restarts.
        let mut may_begin = true;
        for container in &mut self.containers {
            if container.role == Role::Main {
                self.initialized |= may_begin;
                may_begin = self.initialized;
            }
            // An init container that has already begun continues, even if an earlier sidecar has
            // exited since.
            let is_in_progress = container.role.is_init() && container.step != ContainerStep::Idle;
            if may_begin || self.initialized || is_in_progress {
                container.advance(&pod, address, context);
            }
            if container.role.is_init() {
                may_begin &= container.lets_next_start();
            }
        }
        self.finish_resize(context);
        let init_failed = !self.initialized
            && self
                .containers
                .iter()
                .any(|c| c.role == Role::Init && c.has_failed());
        let main_containers_done = self
            .main_containers()
            .all(|container| container.step == ContainerStep::Terminated);
        if init_failed || main_containers_done {
            self.begin_stop(pod.grace(), context);
        }
    }

    fn main_containers(&self) -> impl Iterator<Item = &Container> {
        self.containers
            .iter()
            .filter(|container| container.role == Role::Main)
    }

    /// Starts stopping the containers, or shortens their grace period.
    fn begin_stop(&mut self, grace: Duration, context: &mut Context<'_>) {
        let grace_deadline = context.now.mono + grace;
        let deadline = match self.step {
            Step::Stopping { deadline } => deadline.min(grace_deadline),
            Step::Terminated => return,
            Step::Preparing | Step::Running => grace_deadline,
        };
        self.step = Step::Stopping { deadline };
    }

    /// Stops the containers. Once they have exited, stops the sidecars in reverse order.
    fn advance_stopping(&mut self, context: &mut Context<'_>) {
        let Step::Stopping { deadline } = self.step else {
            return;
        };
        let pod = Arc::clone(&self.pod);
        let grace = deadline.saturating_since(context.now.mono);
        let address = self.address.unwrap_or(context.shared.config.address);
        let mut waits = false;
        for container in self
            .containers
            .iter_mut()
            .filter(|container| container.role != Role::Sidecar)
        {
            stop(container, &pod, address, grace, context);
            waits |= container.is_alive();
        }
        let sidecar_grace = grace.max(MIN_SIDECAR_GRACE);
        for container in self
            .containers
            .iter_mut()
            .rev()
            .filter(|container| container.role == Role::Sidecar)
        {
            if waits && grace > Duration::ZERO {
                // The sidecar is still serving other containers, so its probes and hooks continue.
                container.advance_if_running(&pod, address, context);
            } else if container.is_alive() && container.is_stopping() {
                container.advance_stop(&pod, context);
            } else {
                stop(container, &pod, address, sidecar_grace, context);
            }
            waits |= container.is_alive();
        }
        if !waits {
            self.end(context);
        }
    }

    fn end(&mut self, context: &mut Context<'_>) {
        self.step = Step::Terminated;
        for container in &mut self.containers {
            if self.deleting || self.verdict.is_some() {
                container.mark_lost(NEVER_STARTED, context.now.wall);
            }
        }
    }

    fn active_deadline(&self) -> Option<Timestamp> {
        Some(self.started_at + seconds(self.pod.spec().active_deadline_seconds()?))
    }

    fn check_active_deadline(&mut self, context: &mut Context<'_>) {
        let over = self
            .active_deadline()
            .is_some_and(|deadline| deadline <= context.now.wall);
        if over && matches!(self.step, Step::Preparing | Step::Running) {
            let message = "Pod was active on the node longer than the specified deadline";
            self.verdict = Some(Verdict {
                reason: reasons::DEADLINE_EXCEEDED,
                message: message.into(),
                rejected: false,
                disrupted: false,
            });
            context.event(
                &self.pod,
                None,
                EventType::Normal,
                reasons::DEADLINE_EXCEEDED,
                message.into(),
            );
            self.begin_stop(self.pod.grace(), context);
        }
    }

    /// Returns whether the node must measure the pod's disk usage.
    pub(crate) fn limits_storage(&self) -> bool {
        self.step == Step::Running && self.has_storage_limits
    }

    /// Handles the pod's disk usage, and evicts the pod if it exceeds a limit.
    pub(crate) fn storage_measured(&mut self, used: &StorageUsage, context: &mut Context<'_>) {
        self.note_measurement(used.error.as_deref(), context);
        // A runtime that enforces the limits itself makes the pod's writes fail, so the node does
        // not have to keep measuring.
        self.has_storage_limits &= !used.is_enforced;
        if !used.is_enforced
            && matches!(self.step, Step::Preparing | Step::Running)
            && let Some(message) = storage::excess(&self.pod, used)
        {
            self.evict(message, false, context);
        }
    }

    /// Emits an Event the first time that a measurement misses some files.
    pub(crate) fn note_measurement(&mut self, error: Option<&str>, context: &mut Context<'_>) {
        if let Some(error) = error
            && !std::mem::replace(&mut self.has_unmeasured_files, true)
        {
            let message = format!("Some files do not count as the pod's disk usage: {error}");
            context.event(
                &self.pod,
                None,
                EventType::Warning,
                reasons::FAILED_MEASUREMENT,
                message,
            );
        }
    }

    /// Returns whether the pod has neither terminated nor been evicted.
    pub(crate) fn is_evictable(&self) -> bool {
        self.step != Step::Terminated
            && self
                .verdict
                .as_ref()
                .is_none_or(|verdict| verdict.reason != reasons::EVICTED)
    }

    /// Returns whether the runtime has removed the pod's containers and files.
    pub(crate) fn is_cleaned_up(&self) -> bool {
        self.sandbox == Sandbox::Removed
    }

    /// Terminates the pod as `Evicted`. See [`Verdict`] for the arguments.
    pub(crate) fn evict(&mut self, message: String, disrupted: bool, context: &mut Context<'_>) {
        context.event(
            &self.pod,
            None,
            EventType::Warning,
            reasons::EVICTED,
            message.clone(),
        );
        self.verdict = Some(Verdict {
            reason: reasons::EVICTED,
            message,
            rejected: false,
            disrupted,
        });
        self.begin_stop(EVICTION_GRACE, context);
    }

    /// Handles the result of an image pull.
    pub(crate) fn pull_finished(
        &mut self,
        pull: PullId,
        result: &Result<ImageInfo, ImageError>,
        context: &mut Context<'_>,
    ) {
        // Before the sandbox exists, pulls only serve to choose its runtime.
        let address = self.address.filter(|_| self.runtime.is_some());
        let pod = Arc::clone(&self.pod);
        for container in self
            .containers
            .iter_mut()
            .filter(|container| container.awaits_image(pull))
        {
            container.pull_finished(&pod, address, result, context);
        }
    }

    /// Handles a change to the image with this canonical name. Returns whether a container was
    /// waiting for it.
    pub(crate) fn image_changed(&mut self, name: &str, now: Instant) -> bool {
        let mut waits = false;
        for container in &mut self.containers {
            waits |= container.image_changed(name, now);
        }
        waits
    }

    pub(crate) fn awaits_image(&self, pull: PullId) -> bool {
        let mut containers = self.containers.iter();
        containers.any(|container| container.awaits_image(pull))
    }

    /// Reports that the runtime has started fetching an image, or that its queue has changed.
    pub(crate) fn follow_pull(&mut self, pull: PullId, context: &mut Context<'_>) {
        let pod = Arc::clone(&self.pod);
        for container in self
            .containers
            .iter_mut()
            .filter(|container| container.awaits_image(pull))
        {
            container.follow_pull(&pod, context);
        }
    }

    /// Returns the IDs of the images that the pod's containers are using.
    pub(crate) fn images(&self) -> impl Iterator<Item = &str> {
        let there = self.sandbox != Sandbox::Removed;
        self.containers
            .iter()
            .map(|c| c.image_id.as_str())
            .filter(move |id| there && !id.is_empty())
    }

    fn container(&mut self, name: &str) -> Option<&mut Container> {
        self.containers
            .iter_mut()
            .find(|container| container.spec.name == name)
    }

    /// Handles the result of creating a container.
    pub(crate) fn created(
        &mut self,
        id: &ContainerId,
        result: Result<Option<String>, ContainerError>,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.created(&pod, id, result, context);
        }
    }

    /// Passes the result of a checkpoint write to the instance that was waiting for it.
    pub(crate) fn checkpoint_saved(
        &mut self,
        id: &ContainerId,
        result: &Result<(), CheckpointError>,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.checkpoint_saved(&pod, id, result, context);
        }
    }

    /// Reports that the runtime is compiling a container's image.
    pub(crate) fn compiling(
        &mut self,
        id: &ContainerId,
        message: String,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.compiling(&pod, id, message, context);
        }
    }

    /// Reports a normal Event from the runtime about a container.
    pub(crate) fn inform(
        &mut self,
        id: &ContainerId,
        reason: &'static str,
        message: String,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.event(&pod, context, EventType::Normal, reason, message);
        }
    }

    /// Reports a warning from the runtime about a container.
    pub(crate) fn warn(
        &mut self,
        id: &ContainerId,
        reason: &'static str,
        message: String,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.warn(&pod, reason, message, context);
        }
    }

    /// Handles the result of starting a container.
    pub(crate) fn started(
        &mut self,
        id: &ContainerId,
        result: Result<(), ContainerError>,
        context: &mut Context<'_>,
    ) {
        let Some(address) = self.address else { return };
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.start_finished(&pod, id, address, result, context);
        }
        self.warn_of_unreachable_store(context);
    }

    /// Warns if the pod has annotations for the key-value store but only Linux containers, which
    /// cannot use it. The containers' runtimes are known only once the node has all their images.
    fn warn_of_unreachable_store(&self, context: &mut Context<'_>) {
        let mut runtimes = self.containers.iter().map(|container| container.runtime);
        if !runtimes.all(|runtime| runtime == Some(RuntimeKind::Container)) {
            return;
        }
        for annotation in [KEY_VALUE_SCOPE, KEY_VALUE_SERVER] {
            if self.pod.annotations().get(annotation).is_some() {
                let message = format!(
                    "The annotation {annotation} has no effect: only WebAssembly can import the \
                     key-value store"
                );
                let reason = reasons::SETTING_IGNORED;
                context.event(&self.pod, None, EventType::Warning, reason, message);
            }
        }
    }

    /// Handles the exit of a container.
    pub(crate) fn exited(&mut self, id: &ContainerId, exit: Exit, context: &mut Context<'_>) {
        let pod = Arc::clone(&self.pod);
        self.end_save(id, &exit, context);
        if let Some(container) = self.container(&id.container) {
            // The report of a successful exit may come late, as from an Engine that is stopping.
            let was_killed = container.is_being_killed() && exit.code != 0;
            container.exited(&pod, id, exit, context);
            self.was_killed |= was_killed;
        }
    }

    /// Records that a container is listening.
    pub(crate) fn is_listening(&mut self, id: &ContainerId) {
        if let Some(container) = self.container(&id.container) {
            container.is_listening(id);
        }
    }

    /// Records the ports that listen only on the pod's loopback interface.
    pub(crate) fn loopback_reported(&mut self, id: &ContainerId, ports: Vec<u16>) {
        // A pod on the host's network would report the ports of every program on the machine.
        if self.pod.spec().host_network() {
            return;
        }
        if let Some(container) = self.container(&id.container)
            && container.instance == Some(id.instance)
        {
            container.loopback_ports = ports;
        }
    }

    /// Records the readiness that a container's guest reported.
    pub(crate) fn readiness_reported(&mut self, id: &ContainerId, ready: bool) {
        if let Some(container) = self.container(&id.container) {
            container.readiness_reported(id, ready);
        }
    }

    /// Records whether a container's service is overloaded.
    pub(crate) fn load_reported(&mut self, id: &ContainerId, overload: Option<Overload>) {
        if let Some(container) = self.container(&id.container) {
            container.load_reported(id, overload);
        }
    }

    pub(crate) fn state_reported(&mut self, id: &ContainerId, is_stateless: bool) {
        if let Some(container) = self.container(&id.container) {
            container.state_reported(id, is_stateless);
        }
    }

    /// Handles the result of a probe or hook.
    pub(crate) fn probed(&mut self, id: ProbeId, result: &ProbeResult, context: &mut Context<'_>) {
        let Some(address) = self.address else { return };
        let pod = Arc::clone(&self.pod);
        for container in &mut self.containers {
            if container.probed(&pod, address, id, result, context) {
                return;
            }
        }
    }
}

fn stop(
    container: &mut Container,
    pod: &PodView,
    address: IpAddr,
    grace: Duration,
    context: &mut Context<'_>,
) {
    let message = format!("Stopping container {}", container.name());
    container.stop(
        pod,
        address,
        StopReason::PodTerminating,
        grace,
        message,
        context,
    );
    container.advance_if_running(pod, address, context);
}
