//! The state machine of one container, from pulling its image to termination and restart.
//!
//! Each state machine knows only its own container. The pod worker handles the order of containers
//! and the pod's termination.

mod error;
mod image;
mod lifecycle;
mod resize;
mod restore;
mod spec;

pub(crate) use restore::{from_status, runtime_of_container};
pub(crate) use spec::Spec;

use std::net::IpAddr;
use std::time::Duration;

use coracle_api::annotations::capabilities::DENIED_CAPABILITIES;
use coracle_api::annotations::initialize::INITIALIZE;
use coracle_api::annotations::outgoing::ALLOWED_HOSTS;
use coracle_api::events::EventType;
use coracle_api::typed::{self, List, VolumeMount};
use coracle_base::{Backoff, Instant, Timestamp};
use coracle_runtime::{
    ContainerError, ContainerId, ContainerSpec, Exit, Login, Mount, Overload, ProbeId, ProbeResult,
    Propagation, PullId, RuntimeCommand, RuntimeKind, Security, Terminal,
};

use crate::context::Context;
use crate::eviction::storage;
use crate::probe::{ProbeKind, Prober, Verdict};
use crate::restart::{CrashLoop, RestartPolicy, RestartRules, Termination, go_duration};
use crate::spec::downward::Downward;
use crate::spec::env::{EnvError, Environment};
use crate::spec::pod_spec::{PodView, Role, non_empty};
use crate::spec::{feature, security};
use crate::{CheckpointError, ContainerCheckpoint, reasons};

use error::ConfigError;

/// The initial and maximum backoff after a failure to pull an image or create a container.
const RETRY_INITIAL: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_mins(5);

/// How long a failed start is shown as `RunContainerError`, which names the cause, before it
/// becomes `CrashLoopBackOff`.
const RUN_ERROR_SHOWN: Duration = Duration::from_secs(10);

/// How long a container without a readiness probe must run before it is ready, unless the runtime
/// sees it listening. The kubelet polls its containers about once a second, so one that crashes
/// immediately is hardly ever ready. Without this delay, a rolling update would replace a working
/// pod with a crashing one.
const READY_AFTER: Duration = Duration::from_secs(1);

/// The stage of a container's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The container has not started yet, or is about to start over.
    Idle,
    /// The image has been requested.
    Pulling { pull: PullId },
    /// The image is present, but the pod has no sandbox yet. The image determines which runtime
    /// creates the sandbox.
    Pulled,
    /// The pull failed. `is_reported` is set once the status reports the backoff.
    PullBackOff {
        failed: Instant,
        until: Instant,
        is_reported: bool,
    },
    /// An object that the spec refers to is missing.
    ConfigError,
    /// The agent has asked the runtime to create this instance.
    Creating { instance: u32 },
    /// The latest instance exists, and starts once a durable checkpoint records it.
    Created,
    /// Creation failed, and is retried at `until`.
    CreateBackOff { until: Instant },
    /// The agent has asked the runtime to start the instance.
    Starting,
    /// The instance is running, though its `postStart` hook may not have finished.
    Running,
    /// The instance has terminated and is waiting to restart. `report_at` is when to report the
    /// backoff, if it has not been reported yet.
    BackOff {
        until: Instant,
        report_at: Option<Instant>,
    },
    /// The container will not start again.
    Terminated,
}

/// Why a container is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The pod is terminating.
    PodTerminating,
    /// A probe failed. The container restarts unless its policy is `Never`.
    Unhealthy,
    /// The image or size changed. The container always restarts.
    Changed,
    /// The `postStart` hook failed. The restart policy decides what happens next.
    HookFailed,
    /// Another container's rule restarts the whole pod.
    PodRestarts,
}

/// A stop in progress.
#[derive(Clone, Copy, Debug)]
struct Stop {
    reason: StopReason,
    step: StopStep,
    /// The end of the requested grace period.
    grace_deadline: Instant,
    /// When the container is killed. This is later than `grace_deadline` if the `preStop` hook
    /// used up the grace period.
    deadline: Instant,
}

#[derive(Clone, Copy, Debug)]
enum StopStep {
    /// The `preStop` hook is running. It either awaits the response to `id` or sleeps until
    /// `until`.
    Hook {
        id: Option<ProbeId>,
        until: Option<Instant>,
    },
    /// The stop signal has been sent. `warn` is when to emit an Event that the container is still
    /// running, unless that has already happened.
    Signaled {
        warn: Option<Instant>,
    },
    Killed,
}

/// A `postStart` hook in progress.
#[derive(Clone, Copy, Debug)]
struct PostStart {
    id: Option<ProbeId>,
    until: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) role: Role,
    pub(crate) spec: Spec,
    pub(crate) step: Step,
    /// The reason and message for `state.waiting`, if they differ from the default.
    pub(crate) waiting: Option<(&'static str, String)>,
    /// The number of the latest instance, which is also the restart count.
    pub(crate) instance: Option<u32>,
    /// The runtime's own ID for the instance, if it assigns one.
    pub(crate) runtime_id: Option<String>,
    pub(crate) running_since: Option<Timestamp>,
    /// How the latest instance terminated.
    pub(crate) terminated: Option<Termination>,
    /// How the previous instance terminated.
    pub(crate) last: Option<Termination>,
    pub(crate) image_id: String,
    /// The credentials used for the last pull.
    logins: Vec<Login>,
    reported_pulling: bool,
    /// Whether `waiting` names the queue that the pull is in.
    is_queued: bool,
    /// Whether the image changed during the pull. If so, a failure is retried without backoff.
    is_pull_outdated: bool,
    /// The runtime that the image must be built for, or `None` for any of the node's runtimes.
    pub(crate) only: Option<RuntimeKind>,
    /// The container's runtime, known once its image is present.
    pub(crate) runtime: Option<RuntimeKind>,
    /// The image's default user.
    image_user: String,
    /// The image's volumes whose files a restart would delete.
    unmounted_volumes: Vec<String>,
    /// The `started` status field: the container is running, its `postStart` hook has finished, and
    /// its startup probe has succeeded.
    pub(crate) started: bool,
    /// Readiness according to the readiness probe or, without one, the time that the container has
    /// run.
    ready: bool,
    /// When a container without a readiness probe becomes ready. `None` if it is already ready or
    /// has a probe.
    ready_at: Option<Instant>,
    /// Whether the runtime has seen the container listening.
    listens: bool,
    /// The ports that the latest instance has on the loopback interface alone. They outlast its
    /// exit, which they may explain.
    pub(crate) loopback_ports: Vec<u16>,
    /// The latest instance's last report of its load.
    overload: Option<Overload>,
    /// Whether the guest has reported that it is not ready.
    reports_unready: bool,
    restart_rules: RestartRules,
    /// Whether the exit matched a `RestartAllContainers` rule that the pod worker has not acted on
    /// yet.
    pub(crate) restarts_all: bool,
    resizing: Option<Box<resize::Resizing>>,
    finished: Instant,
    began: Instant,
    /// How long the container had already run at `began`. This is nonzero for an adopted container.
    ran_before: Duration,
    pull_backoff: Backoff,
    create_backoff: Backoff,
    crash_loop: CrashLoop,
    probers: Vec<Prober>,
    stop: Option<Stop>,
    post_start: Option<PostStart>,
}

impl Container {
    pub(crate) fn new(
        role: Role,
        spec: typed::Container<'_>,
        pod: &PodView,
        crash_loop_max: Duration,
    ) -> Self {
        let named = spec
            .restart_policy()
            .map(|policy| RestartPolicy::parse(Some(policy)));
        let policy = match (role, named.unwrap_or_else(|| pod.restart_policy())) {
            (Role::Sidecar, _) => RestartPolicy::Always,
            // An init container must complete, so it is never restarted after success.
            (Role::Init, RestartPolicy::Always) => RestartPolicy::OnFailure,
            (Role::Ephemeral, _) => RestartPolicy::Never,
            (_, policy) => policy,
        };
        Self {
            role,
            spec: Spec::new(spec),
            step: Step::Idle,
            waiting: None,
            instance: None,
            runtime_id: None,
            running_since: None,
            terminated: None,
            last: None,
            image_id: String::new(),
            logins: Vec::new(),
            reported_pulling: false,
            is_queued: false,
            is_pull_outdated: false,
            only: None,
            runtime: None,
            image_user: String::new(),
            unmounted_volumes: Vec::new(),
            started: false,
            ready: false,
            ready_at: None,
            listens: false,
            loopback_ports: Vec::new(),
            overload: None,
            reports_unready: false,
            restart_rules: RestartRules::of(spec, policy),
            restarts_all: false,
            resizing: None,
            finished: Instant::ZERO,
            began: Instant::ZERO,
            ran_before: Duration::ZERO,
            pull_backoff: Backoff::new(RETRY_INITIAL, RETRY_MAX),
            create_backoff: Backoff::new(RETRY_INITIAL, RETRY_MAX),
            crash_loop: CrashLoop::new(crash_loop_max),
            probers: probers(spec),
            stop: None,
            post_start: None,
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.spec.name
    }

    pub(crate) fn image(&self) -> &str {
        self.spec.fields().image()
    }

    /// Returns the ID of the latest instance.
    pub(crate) fn id(&self, pod: &PodView) -> Option<ContainerId> {
        Some(ContainerId {
            pod: pod.uid.clone(),
            container: self.spec.name.clone(),
            instance: self.instance?,
        })
    }

    /// Returns the `ready` status field, which requires both the probes and the guest to agree.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready && !self.reports_unready
    }

    /// Returns whether this is the first run and only [`READY_AFTER`] keeps the container from
    /// being ready.
    pub(crate) fn is_about_to_be_ready(&self) -> bool {
        self.ready_at.is_some()
            && self.instance == Some(0)
            && matches!(self.role, Role::Main | Role::Sidecar)
    }

    /// Records the readiness that the guest itself reported.
    pub(crate) fn readiness_reported(&mut self, id: &ContainerId, ready: bool) {
        if self.is_alive() && self.instance == Some(id.instance) {
            self.reports_unready = !ready;
        }
    }

    pub(crate) fn load_reported(&mut self, id: &ContainerId, overload: Option<Overload>) {
        if self.instance == Some(id.instance) {
            self.overload = overload;
        }
    }

    /// Returns how the container's service is overloaded, if it still runs.
    pub(crate) fn overload(&self) -> Option<Overload> {
        self.overload.filter(|_| self.is_alive())
    }

    /// Records that the runtime saw the container listening.
    pub(crate) fn is_listening(&mut self, id: &ContainerId) {
        if self.is_alive() && self.instance == Some(id.instance) {
            // The first probe often runs before the container listens, so probe again now. The
            // kubelet also probes an unready container outside its period.
            if !self.listens && !self.ready {
                for prober in self
                    .probers
                    .iter_mut()
                    .filter(|prober| prober.kind == ProbeKind::Readiness)
                {
                    prober.skip_period();
                }
            }
            self.listens = true;
            self.ready |= self.ready_at.take().is_some();
        }
    }

    /// Returns whether the container has, or may have, a process.
    pub(crate) fn is_alive(&self) -> bool {
        matches!(self.step, Step::Starting | Step::Running)
    }

    /// Returns whether the container has terminated successfully and will not restart.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.step == Step::Terminated
            && self
                .terminated
                .as_ref()
                .is_some_and(|end| end.exit_code == 0)
    }

    /// Returns whether the container has failed and will not restart.
    pub(crate) fn has_failed(&self) -> bool {
        self.step == Step::Terminated && !self.has_succeeded()
    }

    /// Returns whether this init container allows the next one to start.
    pub(crate) fn lets_next_start(&self) -> bool {
        if self.role == Role::Sidecar {
            self.started
        } else {
            self.has_succeeded()
        }
    }

    /// Returns when the container next needs to be advanced.
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        let step = match self.step {
            Step::PullBackOff {
                failed,
                is_reported: false,
                until,
            } => Some(until.min(failed + image::ERR_IMAGE_PULL_SHOWN)),
            Step::BackOff {
                until,
                report_at: Some(report_at),
            } => Some(until.min(report_at)),
            Step::PullBackOff { until, .. }
            | Step::CreateBackOff { until }
            | Step::BackOff { until, .. } => Some(until),
            _ => None,
        };
        let stop = self.stop.as_ref().and_then(|stop| match stop.step {
            StopStep::Hook { until, .. } | StopStep::Signaled { warn: until } => {
                Some(until.map_or(stop.deadline, |until| until.min(stop.deadline)))
            }
            StopStep::Killed => None,
        });
        let hook = self.post_start.and_then(|hook| hook.until);
        let probes = self.probers.iter().filter_map(Prober::next).min();
        let resize = self
            .resizing
            .as_ref()
            .and_then(|resizing| resizing.retry)
            .filter(|_| !self.is_stopping());
        [step, stop, hook, probes, resize, self.ready_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns whether any probe will run again.
    pub(crate) fn is_probed(&self) -> bool {
        self.probers.iter().any(Prober::is_active)
    }

    /// Performs the transitions that are due. `address` is the pod's IP address.
    pub(crate) fn advance(&mut self, pod: &PodView, address: IpAddr, context: &mut Context<'_>) {
        let now = context.now.mono;
        match self.step {
            Step::Idle | Step::PullBackOff { .. } => self.advance_pull(pod, context),
            Step::Pulled => self.create(pod, address, context),
            Step::CreateBackOff { until } if until <= now => self.begin_pull(pod, context),
            Step::BackOff { until, .. } if until <= now => {
                self.crash_loop.charge(now, self.finished);
                self.begin_pull(pod, context);
            }
            Step::BackOff {
                until,
                report_at: Some(report_at),
            } if report_at <= now => {
                self.step = Step::BackOff {
                    until,
                    report_at: None,
                };
                self.report_back_off(pod, context);
            }
            Step::Starting => self.advance_stop(pod, context),
            Step::Running => self.advance_running(pod, address, context),
            _ => {}
        }
    }

    /// Retries a creation that failed because an object was missing, or a pull whose credentials
    /// have changed.
    pub(crate) fn objects_changed(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        context: &mut Context<'_>,
    ) {
        match self.step {
            Step::ConfigError => self.create(pod, address, context),
            Step::PullBackOff { .. } if context.logins(pod, self.image()).0 != self.logins => {
                self.pull_backoff.reset();
                self.begin_pull(pod, context);
            }
            _ => {}
        }
    }

    /// Creates the next instance.
    fn create(&mut self, pod: &PodView, address: IpAddr, context: &mut Context<'_>) {
        let instance = self.instance.map_or(0, |instance| instance + 1);
        match self.container_spec(pod, instance, address, context) {
            Ok(spec) => {
                if let Some(old) = self.id(pod) {
                    context.command(RuntimeCommand::RemoveContainer(old));
                }
                self.step = Step::Creating { instance };
                context.command(RuntimeCommand::CreateContainer(Box::new(spec)));
            }
            Err(error) => {
                self.step = Step::ConfigError;
                // This is retried whenever an object changes, so emit an Event only for a new
                // error.
                let waiting = Some((reasons::CREATE_CONTAINER_CONFIG_ERROR, error.to_string()));
                if self.waiting != waiting {
                    self.waiting = waiting;
                    self.fail_event(pod, context);
                }
            }
        }
    }

    fn container_spec(
        &self,
        pod: &PodView,
        instance: u32,
        address: IpAddr,
        context: &Context<'_>,
    ) -> Result<ContainerSpec, ConfigError> {
        let shared = &*context.shared;
        let own = self.spec.fields();
        let runtime = self
            .runtime
            .and_then(|runtime| shared.config.runtimes.get(&runtime));
        let features = runtime
            .map(|runtime| &runtime.features)
            .ok_or(ConfigError::NoRuntime)?;
        feature::check(pod.spec().json(), list_of(self.role), self.name(), features)?;
        self.check_volumes_are_kept(pod)?;
        let first = pod.spec().containers().next();
        let is_first = first.is_some_and(|first| first.name() == self.name());
        let initializer = pod.annotations().get(INITIALIZE).filter(|_| is_first);
        let security = match self.runtime {
            // Ignoring the annotation would allow traffic that the user believes is blocked.
            Some(RuntimeKind::Container | RuntimeKind::Function)
                if pod.annotations().get(ALLOWED_HOSTS).is_some() =>
            {
                return Err(ConfigError::AllowedHostsNeedWasm);
            }
            Some(RuntimeKind::Container | RuntimeKind::Function)
                if pod.annotations().get(DENIED_CAPABILITIES).is_some() =>
            {
                return Err(ConfigError::DeniedCapabilitiesNeedWasm);
            }
            Some(RuntimeKind::Container | RuntimeKind::Function) if initializer.is_some() => {
                return Err(ConfigError::InitializerNeedsWasm);
            }
            Some(RuntimeKind::Container) => security::of(pod, own, &self.image_user)?,
            _ => {
                let read_only_root =
                    own.security_context().read_only_root_filesystem() == Some(true);
                Security {
                    read_only_root,
                    ..Security::default()
                }
            }
        };
        let downward = Downward {
            pod,
            config: &shared.config,
            address: Some(address),
        };
        let environment = Environment::resolve(own, &shared.objects, downward)?;
        let expand_all = |texts: List<'_, &str>| -> Result<Vec<String>, EnvError> {
            texts.map(|text| environment.expand(text)).collect()
        };
        let mounts = own
            .volume_mounts()
            .map(|mount| mount_of(mount, &environment));
        let mut mounts = mounts.collect::<Result<Vec<Mount>, _>>()?;
        for volume in crate::volume::claim::read_only(pod) {
            for mount in &mut mounts {
                mount.read_only |= mount.volume == volume;
            }
        }
        let ports = own
            .ports()
            .filter(|port| matches!(port.protocol(), "" | "TCP"));
        Ok(ContainerSpec {
            id: ContainerId {
                pod: pod.uid.clone(),
                container: self.spec.name.clone(),
                instance,
            },
            runtime: self.runtime,
            image: self.image().to_owned(),
            command: expand_all(own.command())?,
            args: expand_all(own.args())?,
            working_dir: non_empty(own.working_dir()).map(str::to_owned),
            mounts,
            ports: ports
                .filter_map(|port| u16::try_from(port.container_port()).ok())
                .collect(),
            limits: self.allocated(pod).limits(pod, &shared.config),
            storage: storage::limits(pod, own),
            security,
            terminal: Terminal {
                stdin: own.stdin(),
                stdin_once: own.stdin_once(),
                tty: own.tty(),
            },
            pod: pod.exposed_metadata(&shared.config.name),
            run_mode: self.role.run_mode(pod.restart_policy()),
            initializer: initializer.map(str::to_owned),
            stop_signal: own.lifecycle().stop_signal().map(str::to_owned),
            termination_message_path: non_empty(own.termination_message_path())
                .unwrap_or("/dev/termination-log")
                .into(),
            env: environment.into_pairs(),
        })
    }

    /// Handles the runtime's result of creating the instance.
    pub(crate) fn created(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        result: Result<Option<String>, ContainerError>,
        context: &mut Context<'_>,
    ) {
        // Ignore a stale result, for example if the pod began terminating in the meantime.
        if self.step
            != (Step::Creating {
                instance: id.instance,
            })
        {
            return;
        }
        match result {
            Ok(runtime_id) => {
                self.instance = Some(id.instance);
                self.runtime_id = runtime_id;
                if let Some(end) = self.terminated.take() {
                    self.last = Some(end);
                }
                self.loopback_ports.clear();
                self.overload = None;
                self.create_backoff.reset();
                self.event(
                    pod,
                    context,
                    EventType::Normal,
                    reasons::CREATED,
                    "Container created".into(),
                );
                if context.shared.config.checkpoints && self.has_recorded_start() {
                    self.step = Step::Created;
                    context.shared.unsaved.push(id.clone());
                } else {
                    self.start(id, context);
                }
            }
            Err(ContainerError::Config(message)) => {
                self.create_failed(
                    pod,
                    reasons::CREATE_CONTAINER_CONFIG_ERROR,
                    message,
                    context,
                );
            }
            Err(ContainerError::Create(message)) => {
                self.create_failed(pod, reasons::CREATE_CONTAINER_ERROR, message, context);
            }
            Err(ContainerError::Run(message)) => {
                self.instance = Some(id.instance);
                self.runtime_id = None;
                self.start_failed(pod, message, context);
            }
        }
    }

    fn create_failed(
        &mut self,
        pod: &PodView,
        reason: &'static str,
        message: String,
        context: &mut Context<'_>,
    ) {
        self.resizing = None;
        self.waiting = Some((reason, message));
        self.fail_event(pod, context);
        self.step = Step::CreateBackOff {
            until: context.now.mono + self.create_backoff.next_wait(),
        };
    }

    /// Returns whether a checkpoint must record the instance before it starts. Otherwise the agent
    /// could run it a second time after a crash. A container with the policy `Always` runs again
    /// anyway, so its start does not wait for the disk.
    pub(crate) fn has_recorded_start(&self) -> bool {
        self.instance.is_some() && self.restart_rules.policy() != RestartPolicy::Always
    }

    /// Starts the instance once the checkpoint is durable, or reports why it is still waiting.
    pub(crate) fn checkpoint_saved(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        result: &Result<(), CheckpointError>,
        context: &mut Context<'_>,
    ) {
        if self.step != Step::Created || self.instance != Some(id.instance) {
            return;
        }
        let Err(cause) = result else {
            return self.start(id, context);
        };
        context.shared.unsaved.push(id.clone());
        let message =
            format!("the node cannot checkpoint the container's start, and will retry: {cause}");
        let waiting = Some((reasons::CREATE_CONTAINER_ERROR, message));
        if self.waiting != waiting {
            self.waiting = waiting;
            self.fail_event(pod, context);
        }
    }

    fn start(&mut self, id: &ContainerId, context: &mut Context<'_>) {
        self.step = Step::Starting;
        context.command(RuntimeCommand::StartContainer(id.clone()));
    }

    /// Reports that the runtime is compiling the image before it creates the instance.
    pub(crate) fn compiling(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        message: String,
        context: &mut Context<'_>,
    ) {
        if self.step
            == (Step::Creating {
                instance: id.instance,
            })
        {
            self.event(
                pod,
                context,
                EventType::Normal,
                reasons::COMPILING,
                message.clone(),
            );
            self.waiting = Some((reasons::COMPILING, message));
        }
    }

    /// Reports a warning from the runtime. Repeats after a restart add to the first Event's count.
    pub(crate) fn warn(
        &mut self,
        pod: &PodView,
        reason: &'static str,
        message: String,
        context: &mut Context<'_>,
    ) {
        self.event(pod, context, EventType::Warning, reason, message);
    }

    /// Handles the runtime's result of starting the instance.
    pub(crate) fn start_finished(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        address: IpAddr,
        result: Result<(), ContainerError>,
        context: &mut Context<'_>,
    ) {
        if self.step != Step::Starting || self.instance != Some(id.instance) {
            return;
        }
        match result {
            Ok(()) => {
                self.step = Step::Running;
                self.waiting = None;
                self.began = context.now.mono;
                self.ran_before = Duration::ZERO;
                self.running_since = Some(context.now.wall);
                self.event(
                    pod,
                    context,
                    EventType::Normal,
                    reasons::STARTED,
                    "Container started".into(),
                );
                self.begin_post_start(pod, address, context);
            }
            Err(error) => self.start_failed(pod, error.message().to_owned(), context),
        }
    }

    fn start_failed(&mut self, pod: &PodView, message: String, context: &mut Context<'_>) {
        self.waiting = Some((reasons::RUN_CONTAINER_ERROR, message.clone()));
        self.fail_event(pod, context);
        let stop = self.stop.take();
        if let Some(before) = self.terminated.take() {
            self.last = Some(before);
        }
        // Kubernetes reports a failed start as a termination with exit code 128.
        self.terminated = Some(Termination {
            instance: self.instance.unwrap_or_default(),
            runtime_id: self.runtime_id.clone(),
            exit_code: 128,
            signal: None,
            reason: reasons::START_ERROR.into(),
            message: Some(message),
            started_at: None,
            finished_at: context.now.wall,
        });
        self.decide_restart(pod, stop.map(|stop| stop.reason), context);
    }

    /// Handles the exit of an instance.
    pub(crate) fn exited(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        exit: Exit,
        context: &mut Context<'_>,
    ) {
        if !self.is_alive() || self.instance != Some(id.instance) {
            return;
        }
        let is_killed = exit.code == Exit::KILLED && exit.reason.is_none() && self.stop.is_none();
        if is_killed && id.instance < context.shared.config.quick_restarts_max {
            self.crash_loop.restart();
        }
        let reason = reasons::exit_reason(&exit);
        let falls_back = self.spec.fields().termination_message_policy() == "FallbackToLogsOnError";
        let message = exit.message.filter(|message| !message.is_empty());
        let message = message
            .filter(|message| !falls_back || message != coracle_runtime::EXIT_STATUS_UNKNOWN);
        let message = message.or_else(|| {
            exit.log_tail
                .filter(|tail| falls_back && exit.code != 0 && !tail.is_empty())
        });
        let message = message.or_else(|| self.stop_message());
        if let Some(before) = self.terminated.take() {
            self.last = Some(before);
        }
        self.terminated = Some(Termination {
            instance: id.instance,
            runtime_id: self.runtime_id.clone(),
            exit_code: exit.code,
            signal: exit.signal,
            reason,
            message,
            started_at: self.running_since.take(),
            finished_at: context.now.wall,
        });
        let stop = self.stop.take();
        self.decide_restart(pod, stop.map(|stop| stop.reason), context);
    }

    /// Decides whether and when to restart a container that has just terminated.
    fn decide_restart(
        &mut self,
        pod: &PodView,
        stopped: Option<StopReason>,
        context: &mut Context<'_>,
    ) {
        let now = context.now.mono;
        self.finished = now;
        self.running_since = None;
        self.started = false;
        self.ready = false;
        self.ready_at = None;
        self.listens = false;
        self.reports_unready = false;
        self.post_start = None;
        self.resizing = None;
        self.probers.iter_mut().for_each(Prober::end);
        let code = self.terminated.as_ref().map_or(0, |end| end.exit_code);
        let restarts = match stopped {
            Some(StopReason::PodTerminating | StopReason::PodRestarts) => false,
            Some(StopReason::Changed) => true,
            _ if self.restart_rules.restarts_all(code) => {
                self.restarts_all = true;
                false
            }
            stopped => self
                .restart_rules
                .restarts(code, stopped == Some(StopReason::Unhealthy)),
        };
        if restarts && !self.restart_rules.restarts(code, false) {
            // The API server would treat the state `terminated` as final, and reject every later
            // status.
            self.waiting = Some((
                reasons::CONTAINER_CREATING,
                "The container starts again".into(),
            ));
        }
        if !restarts {
            self.waiting = None;
            self.step = Step::Terminated;
        } else if let Some((until, _)) = self.crash_loop.wait(now).filter(|(until, _)| *until > now)
        {
            let could_not_start = matches!(self.waiting, Some((reasons::RUN_CONTAINER_ERROR, _)));
            self.step = Step::BackOff {
                until,
                report_at: could_not_start.then(|| now + RUN_ERROR_SHOWN),
            };
            if !could_not_start {
                self.report_back_off(pod, context);
            }
        } else {
            self.crash_loop.charge(now, now);
            self.step = Step::Idle;
        }
    }

    /// Returns the `state.waiting` message for a crash loop.
    fn crash_loop_message(&self, pod: &PodView) -> String {
        let wait = go_duration(
            self.crash_loop
                .entry()
                .map_or(Duration::ZERO, |(wait, _)| wait),
        );
        format!(
            "back-off {wait} restarting failed container={} pod={}",
            self.name(),
            pod.full_name()
        )
    }

    fn report_back_off(&mut self, pod: &PodView, context: &mut Context<'_>) {
        let name = self.name();
        let full_name = pod.full_name();
        let namespace = match pod.namespace() {
            "default" => String::new(),
            namespace => format!(" -n {namespace}"),
        };
        // This hint is specific to Coracle. The first failure usually holds the evidence, and users
        // would not otherwise find its log.
        let event = format!(
            "Back-off restarting failed container {name} in pod {full_name}; for the logs of its first failure: \
             coracle logs {}{namespace} -c {name} --instance first",
            pod.name()
        );
        self.waiting = Some((reasons::CRASH_LOOP_BACK_OFF, self.crash_loop_message(pod)));
        self.event(pod, context, EventType::Warning, reasons::BACK_OFF, event);
    }

    /// Marks a container as lost when its pod terminates before the container's exit was observed.
    pub(crate) fn mark_lost(&mut self, message: &str, now: Timestamp) {
        if self.terminated.is_none() {
            let end = lost(
                self.instance.unwrap_or_default(),
                self.running_since.take(),
                message,
                now,
            );
            self.terminated = Some(Termination {
                runtime_id: self.runtime_id.clone(),
                ..end
            });
        }
        self.waiting = None;
    }

    /// Emits the Event for a failure to create or start the container: `Error: <waiting message>`.
    fn fail_event(&self, pod: &PodView, context: &mut Context<'_>) {
        let message = self
            .waiting
            .as_ref()
            .map_or("", |(_, message)| message.as_str());
        self.event(
            pod,
            context,
            EventType::Warning,
            reasons::FAILED,
            format!("Error: {message}"),
        );
    }

    pub(crate) fn event(
        &self,
        pod: &PodView,
        context: &mut Context<'_>,
        event_type: EventType,
        reason: &'static str,
        message: String,
    ) {
        let field_path = format!("spec.{}{{{}}}", list_of(self.role), self.name());
        context.event(pod, Some(field_path), event_type, reason, message);
    }
}

/// Resolves a mount's path within its volume.
fn mount_of(mount: VolumeMount<'_>, environment: &Environment) -> Result<Mount, ConfigError> {
    let sub_path = match non_empty(mount.sub_path_expr()) {
        Some(expression) => Some(environment.expand_path(expression)?),
        None => Some(mount.sub_path().into()),
    };
    let sub_path = sub_path.filter(|path| !path.is_empty());
    // Check after expansion, because a variable could otherwise point the path out of the volume.
    if let Some(path) = &sub_path {
        crate::spec::budget::levels(path)?;
        if path.starts_with('/') {
            return Err(ConfigError::AbsoluteSubPath(path.clone()));
        }
        if path.split('/').any(|part| part == "..") {
            return Err(ConfigError::EscapingSubPath(path.clone()));
        }
    }
    Ok(Mount {
        volume: mount.name().into(),
        path: mount.mount_path().into(),
        sub_path,
        read_only: mount.read_only(),
        propagation: match mount.mount_propagation() {
            Some("HostToContainer") => Propagation::HostToContainer,
            Some("Bidirectional") => Propagation::Bidirectional,
            _ => Propagation::None,
        },
    })
}

/// Returns the name of the pod spec field that lists containers with this role.
const fn list_of(role: Role) -> &'static str {
    match role {
        Role::Main => "containers",
        Role::Init | Role::Sidecar => "initContainers",
        Role::Ephemeral => "ephemeralContainers",
    }
}

/// Returns the termination status of a container whose exit the agent never observed.
fn lost(
    instance: u32,
    started_at: Option<Timestamp>,
    message: &str,
    now: Timestamp,
) -> Termination {
    Termination {
        instance,
        runtime_id: None,
        exit_code: 137,
        signal: None,
        reason: reasons::CONTAINER_STATUS_UNKNOWN.into(),
        message: Some(message.into()),
        started_at,
        finished_at: now,
    }
}

fn probers(spec: typed::Container<'_>) -> Vec<Prober> {
    [
        (ProbeKind::Startup, spec.startup_probe()),
        (ProbeKind::Liveness, spec.liveness_probe()),
        (ProbeKind::Readiness, spec.readiness_probe()),
    ]
    .into_iter()
    .filter_map(|(kind, probe)| Some(Prober::new(kind, probe.present()?, spec)))
    .collect()
}
