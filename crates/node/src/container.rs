//! One container of a pod, from its image to its end and its next start.
//!
//! It knows its own container only: the order among containers and the pod's end are the pod
//! worker's.

mod image;
mod lifecycle;
mod resize;
mod restore;
mod spec;

pub(crate) use restore::{from_status, runtime_of_container};
pub(crate) use spec::Spec;

use std::net::IpAddr;
use std::time::Duration;

use coracle_api::annotations::outgoing::ALLOWED_HOSTS;
use coracle_api::events::EventType;
use coracle_api::typed::{self, List, VolumeMount};
use coracle_base::{Backoff, Instant, Timestamp};
use coracle_runtime::{
    ContainerError, ContainerId, ContainerSpec, Exit, Login, Mount, ProbeId, ProbeResult,
    Propagation, PullId, RuntimeCommand, RuntimeKind, Security, Terminal,
};

use crate::context::Context;
use crate::eviction::storage;
use crate::probe::{ProbeKind, Prober, Verdict};
use crate::restart::{CrashLoop, RestartPolicy, RestartRules, Termination, go_duration};
use crate::spec::downward::Downward;
use crate::spec::env::Environment;
use crate::spec::pod_spec::{PodView, Role, non_empty};
use crate::spec::{feature, security};
use crate::{ContainerCheckpoint, reasons};

/// The waits between tries to pull an image, and to create a container that could not be created.
const RETRY_INITIAL: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_mins(5);

/// How long a failure to start shows as `RunContainerError`, which names the cause, before it shows
/// as `CrashLoopBackOff`.
const RUN_ERROR_SHOWN: Duration = Duration::from_secs(10);

/// How long a container without a readiness probe runs before it is ready, unless its runtime sees
/// it listen. A kubelet looks at its containers about once a second, so a container that crashes at
/// once is hardly ever ready there. Otherwise a rolling update would retire a copy that works for
/// it.
const READY_AFTER: Duration = Duration::from_secs(1);

/// Where a container is on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// It has not begun, or begins anew.
    Idle,
    /// Its image was asked for.
    Pulling { pull: PullId },
    /// Its image is there, before its pod has a sandbox: the image says which runtime makes that.
    Pulled,
    /// The pull failed; `said` tells whether the status already reports the back-off.
    PullBackOff {
        failed: Instant,
        until: Instant,
        said: bool,
    },
    /// An object that its spec refers to is missing.
    ConfigError,
    /// The agent has asked the runtime to create this instance.
    Creating { instance: u32 },
    /// Its latest instance exists, and starts once a durable checkpoint records it.
    Created,
    /// It could not be created.
    CreateBackOff { until: Instant },
    /// The agent has asked the runtime to start it.
    Starting,
    /// It runs; its `postStart` hook may not be over.
    Running,
    /// It ended and waits for its next start; `say`: when that is to be reported, if it was not
    /// yet.
    BackOff {
        until: Instant,
        say: Option<Instant>,
    },
    /// It will not start (again).
    Ended,
}

/// Why a container is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// Its pod ends.
    PodEnds,
    /// A probe failed: it starts again unless the policy is Never.
    Unhealthy,
    /// Its image changed: it starts again.
    Changed,
    /// Its `postStart` hook failed: its policy decides.
    HookFailed,
    /// Another container's rule restarts the whole pod.
    PodRestarts,
}

/// A stop on its way.
#[derive(Clone, Copy, Debug)]
struct Stop {
    reason: StopReason,
    step: StopStep,
    /// The end of the grace that was asked for.
    asked: Instant,
    /// When it is killed: later than `asked` where its hook used the grace up.
    deadline: Instant,
}

#[derive(Clone, Copy, Debug)]
enum StopStep {
    /// The `preStop` hook: an answer that is waited for, or a sleep until a time.
    Hook {
        id: Option<ProbeId>,
        until: Option<Instant>,
    },
    /// It was asked to end; `warn`: when an Event says that it still runs, unless one has.
    Asked { warn: Option<Instant> },
    /// It was killed.
    Killed,
}

/// A `postStart` hook on its way.
#[derive(Clone, Copy, Debug)]
struct PostStart {
    id: Option<ProbeId>,
    until: Option<Instant>,
}

/// One container.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) role: Role,
    pub(crate) spec: Spec,
    pub(crate) step: Step,
    /// `state.waiting`, where there is something to say beside that it is being created.
    pub(crate) waiting: Option<(&'static str, String)>,
    /// The latest instance; its number is the restart count.
    pub(crate) instance: Option<u32>,
    /// The runtime's own id of it, where it has one.
    pub(crate) runtime_id: Option<String>,
    pub(crate) running_since: Option<Timestamp>,
    /// How the latest instance ended.
    pub(crate) terminated: Option<Termination>,
    /// How the one before ended.
    pub(crate) last: Option<Termination>,
    pub(crate) image_id: String,
    /// The logins of the last pull, and whether the agent has reported that pull.
    logins: Vec<Login>,
    said_pulling: bool,
    /// Whether the image changed during that pull, so that a failure says nothing about the next
    /// one.
    is_pull_outdated: bool,
    /// The runtime that its image has to be for; `None`: any that the node has.
    pub(crate) only: Option<RuntimeKind>,
    /// The container's runtime, known once its image is present.
    pub(crate) runtime: Option<RuntimeKind>,
    /// The default user of its image.
    image_user: String,
    /// `started`: it runs, its `postStart` hook is over and its startup probe has succeeded.
    pub(crate) started: bool,
    /// `ready`, as its readiness probe has it, or without one how long it runs.
    ready: bool,
    /// When it is ready without a probe; `None`: it is, or its probe says so.
    ready_at: Option<Instant>,
    /// The runtime has seen it listen.
    listens: bool,
    /// Its program said that it is not ready.
    says_unready: bool,
    restart_rules: RestartRules,
    /// Its exit matched a rule `RestartAllContainers`, and the pod worker has not acted yet.
    pub(crate) restarts_all: bool,
    resizing: Option<Box<resize::Resizing>>,
    finished: Instant,
    began: Instant,
    /// How long it had run at `began`: an agent takes over containers that began before it.
    ran_before: Duration,
    pull_backoff: Backoff,
    create_backoff: Backoff,
    crash_loop: CrashLoop,
    probers: Vec<Prober>,
    stop: Option<Stop>,
    post_start: Option<PostStart>,
}

impl Container {
    /// A container that has not begun.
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
            said_pulling: false,
            is_pull_outdated: false,
            only: None,
            runtime: None,
            image_user: String::new(),
            started: false,
            ready: false,
            ready_at: None,
            listens: false,
            says_unready: false,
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

    /// The id of the latest instance.
    pub(crate) fn id(&self, pod: &PodView) -> Option<ContainerId> {
        Some(ContainerId {
            pod: pod.uid.clone(),
            container: self.spec.name.clone(),
            instance: self.instance?,
        })
    }

    /// `ready`: its probes and its program agree.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready && !self.says_unready
    }

    /// Whether it runs for the first time, and only [`READY_AFTER`] keeps it from being ready.
    pub(crate) fn is_about_to_be_ready(&self) -> bool {
        self.ready_at.is_some()
            && self.instance == Some(0)
            && matches!(self.role, Role::Main | Role::Sidecar)
    }

    /// Its program said whether it is ready.
    pub(crate) fn readiness_said(&mut self, id: &ContainerId, ready: bool) {
        if self.is_alive() && self.instance == Some(id.instance) {
            self.says_unready = !ready;
        }
    }

    /// The runtime saw it listen.
    pub(crate) fn is_listening(&mut self, id: &ContainerId) {
        if self.is_alive() && self.instance == Some(id.instance) {
            // The first probe often precedes the listener. A kubelet also probes an unready
            // container outside its period.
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

    /// Whether there is a process of it, or may be one.
    pub(crate) fn is_alive(&self) -> bool {
        matches!(self.step, Step::Starting | Step::Running)
    }

    /// Whether it ended for good, successfully.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.step == Step::Ended
            && self
                .terminated
                .as_ref()
                .is_some_and(|end| end.exit_code == 0)
    }

    /// Whether it ended for good, and not successfully.
    pub(crate) fn has_failed(&self) -> bool {
        self.step == Step::Ended && !self.has_succeeded()
    }

    /// Whether an init container lets the next one begin.
    pub(crate) fn lets_next_begin(&self) -> bool {
        if self.role == Role::Sidecar {
            self.started
        } else {
            self.has_succeeded()
        }
    }

    /// When it wants to be advanced again.
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        let step = match self.step {
            Step::PullBackOff {
                failed,
                said: false,
                until,
            } => Some(until.min(failed + image::ERR_IMAGE_PULL_SHOWN)),
            Step::BackOff {
                until,
                say: Some(say),
            } => Some(until.min(say)),
            Step::PullBackOff { until, .. }
            | Step::CreateBackOff { until }
            | Step::BackOff { until, .. } => Some(until),
            _ => None,
        };
        let stop = self.stop.as_ref().and_then(|stop| match stop.step {
            StopStep::Hook { until, .. } | StopStep::Asked { warn: until } => {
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

    /// Whether one of its probes will run again.
    pub(crate) fn is_probed(&self) -> bool {
        self.probers.iter().any(Prober::is_active)
    }

    /// Goes on as far as time lets it. `address` is the pod's.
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
                say: Some(say),
            } if say <= now => {
                self.step = Step::BackOff { until, say: None };
                self.say_back_off(pod, context);
            }
            Step::Starting => self.advance_stop(pod, context),
            Step::Running => self.advance_running(pod, address, context),
            _ => {}
        }
    }

    /// Retries a creation that failed for a missing object.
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
            Err(message) => {
                self.step = Step::ConfigError;
                let waiting = Some((reasons::CREATE_CONTAINER_CONFIG_ERROR, message));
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
    ) -> Result<ContainerSpec, String> {
        let shared = &*context.shared;
        let own = self.spec.fields();
        let runtime = self
            .runtime
            .and_then(|runtime| shared.config.runtimes.get(&runtime));
        let features = runtime
            .map(|runtime| &runtime.features)
            .ok_or("the container has no runtime yet")?;
        feature::check(pod.spec().json(), list_of(self.role), self.name(), features)?;
        let security = match self.runtime {
            // To ignore the annotation would leave open what the user believes closed.
            Some(RuntimeKind::Container | RuntimeKind::Function)
                if pod.annotations().get(ALLOWED_HOSTS).is_some() =>
            {
                return Err(format!(
                    "the annotation {ALLOWED_HOSTS} restricts only WebAssembly; use a NetworkPolicy for a pod with containers"
                ));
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
        let expand_all = |texts: List<'_, &str>| -> Result<Vec<String>, String> {
            texts.map(|text| environment.expand(text)).collect()
        };
        let mounts = own
            .volume_mounts()
            .map(|mount| mount_of(mount, &environment));
        let mut mounts = mounts.collect::<Result<Vec<Mount>, String>>()?;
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
            pod: pod.told_metadata(&shared.config.name),
            course: self.role.course(pod.restart_policy()),
            stop_signal: own.lifecycle().stop_signal().map(str::to_owned),
            termination_message_path: non_empty(own.termination_message_path())
                .unwrap_or("/dev/termination-log")
                .into(),
            env: environment.into_pairs(),
        })
    }

    /// The runtime created the instance, or not.
    pub(crate) fn created(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        result: Result<Option<String>, ContainerError>,
        context: &mut Context<'_>,
    ) {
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

    /// Whether it has an instance that a checkpoint must record before its start. After a crash the
    /// agent would otherwise run it a second time. A container with the policy `Always` runs again
    /// in any case, so its start does not wait for the disk.
    pub(crate) fn has_recorded_start(&self) -> bool {
        self.instance.is_some() && self.restart_rules.policy() != RestartPolicy::Always
    }

    /// Starts the instance that the checkpoint records, or reports why it waits on.
    pub(crate) fn checkpoint_saved(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        result: &Result<(), String>,
        context: &mut Context<'_>,
    ) {
        if self.step != Step::Created || self.instance != Some(id.instance) {
            return;
        }
        let Err(why) = result else {
            return self.start(id, context);
        };
        context.shared.unsaved.push(id.clone());
        let message = format!(
            "the node cannot record the container's start on its disk, and tries again: {why}"
        );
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

    /// The runtime compiles the image before it creates the instance.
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

    /// Reports a warning of the runtime. The Events of further starts add to the first one's count.
    pub(crate) fn warn(
        &mut self,
        pod: &PodView,
        reason: &'static str,
        message: String,
        context: &mut Context<'_>,
    ) {
        self.event(pod, context, EventType::Warning, reason, message);
    }

    /// The runtime started the instance, or not.
    pub(crate) fn start_answered(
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

    /// The instance ended.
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
        let reason = match (exit.reason, exit.code) {
            (Some(reason), _) => reason,
            (None, 0) => reasons::COMPLETED.into(),
            (None, _) => reasons::ERROR.into(),
        };
        let falls_back = self.spec.fields().termination_message_policy() == "FallbackToLogsOnError";
        let message = exit.message.filter(|message| !message.is_empty());
        let message = message
            .filter(|message| !falls_back || message != coracle_runtime::EXIT_STATUS_UNKNOWN);
        let message = message.or_else(|| {
            exit.log_tail
                .filter(|tail| falls_back && exit.code != 0 && !tail.is_empty())
        });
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

    /// Whether and when it starts again, after it ended just now.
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
        self.says_unready = false;
        self.post_start = None;
        self.resizing = None;
        self.probers.iter_mut().for_each(Prober::end);
        let code = self.terminated.as_ref().map_or(0, |end| end.exit_code);
        let restarts = match stopped {
            Some(StopReason::PodEnds | StopReason::PodRestarts) => false,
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
            // The API server would take the state `terminated` for final, and refuse every later
            // status.
            self.waiting = Some((
                reasons::CONTAINER_CREATING,
                "The container starts again".into(),
            ));
        }
        if !restarts {
            self.waiting = None;
            self.step = Step::Ended;
        } else if let Some((until, _)) = self.crash_loop.wait(now).filter(|(until, _)| *until > now)
        {
            let could_not_start = matches!(self.waiting, Some((reasons::RUN_CONTAINER_ERROR, _)));
            self.step = Step::BackOff {
                until,
                say: could_not_start.then(|| now + RUN_ERROR_SHOWN),
            };
            if !could_not_start {
                self.say_back_off(pod, context);
            }
        } else {
            self.crash_loop.charge(now, now);
            self.step = Step::Idle;
        }
    }

    /// `state.waiting` of a crash loop.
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

    fn say_back_off(&mut self, pod: &PodView, context: &mut Context<'_>) {
        let name = self.name();
        let full_name = pod.full_name();
        let namespace = match pod.namespace() {
            "default" => String::new(),
            namespace => format!(" -n {namespace}"),
        };
        // Coracle adds this hint. The first failure usually holds the evidence, and users would not
        // find its log.
        let event = format!(
            "Back-off restarting failed container {name} in pod {full_name}; what it printed when it first failed: \
             coracle logs {}{namespace} -c {name} --instance first",
            pod.name()
        );
        self.waiting = Some((reasons::CRASH_LOOP_BACK_OFF, self.crash_loop_message(pod)));
        self.event(pod, context, EventType::Warning, reasons::BACK_OFF, event);
    }

    /// Marks a container as lost when its pod ends before its exit was seen.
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

    /// `Error: <waiting message>`, as failures to create and start a container are told.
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

/// A mount with its path inside the volume resolved. The error is the message of
/// `CreateContainerConfigError`, in the kubelet's words.
fn mount_of(mount: VolumeMount<'_>, environment: &Environment) -> Result<Mount, String> {
    let sub_path = match non_empty(mount.sub_path_expr()) {
        Some(expression) => Some(environment.expand_path(expression)?),
        None => Some(mount.sub_path().into()),
    };
    let sub_path = sub_path.filter(|path| !path.is_empty());
    if let Some(path) = &sub_path {
        crate::spec::budget::levels(path)?;
        if path.starts_with('/') {
            return Err(format!(
                "error SubPath `{path}` must not be an absolute path"
            ));
        }
        if path.split('/').any(|part| part == "..") {
            return Err(format!(
                "unable to provision SubPath `{path}`: must not contain '..'"
            ));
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

/// The list of a pod's spec that containers of a role are in.
const fn list_of(role: Role) -> &'static str {
    match role {
        Role::Main => "containers",
        Role::Init | Role::Sidecar => "initContainers",
        Role::Ephemeral => "ephemeralContainers",
    }
}

/// The status of a container whose exit the agent never saw.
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
