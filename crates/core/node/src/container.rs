//! The state machine of one container, from pulling its image to termination and restart.
//!
//! Each state machine knows only its own container. The pod worker handles the order of containers
//! and the pod's termination.

mod error;
mod exit;
mod image;
mod lifecycle;
mod resize;
mod resolve;
mod restore;
mod spec;
mod start;

pub(crate) use restore::{from_status, runtime_of_container};
pub(crate) use spec::Spec;

use std::net::IpAddr;
use std::time::Duration;

use coracle_api::events::EventType;
use coracle_api::typed;
use coracle_base::{Backoff, Instant, Timestamp};
use coracle_runtime::{ContainerId, Login, Overload, ProbeId, ProbeResult, PullId, RuntimeKind};

use crate::context::Context;
use crate::probe::{ProbeKind, Prober, Verdict};
use crate::restart::{CrashLoop, RestartPolicy, RestartRules, Termination};
use crate::spec::pod_spec::{PodView, Role};
use crate::{ContainerCheckpoint, reasons};

/// The initial and maximum backoff after a failure to pull an image or create a container.
const RETRY_INITIAL: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_mins(5);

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
    /// The ports on which the latest instance listens only at a loopback address. They are kept
    /// after its exit, because they may explain the exit.
    pub(crate) loopback_ports: Vec<u16>,
    /// The latest instance's last report of its load.
    overload: Option<Overload>,
    /// Whether the latest instance is stateless, or `None` if the runtime has not said.
    is_stateless: Option<bool>,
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
    /// The instance that an earlier agent told to stop, if that agent ended before its shutdown was
    /// complete.
    interrupted: Option<u32>,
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
            is_stateless: None,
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
            interrupted: None,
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

    pub(crate) fn state_reported(&mut self, id: &ContainerId, is_stateless: bool) {
        if self.instance == Some(id.instance) {
            *self.is_stateless.get_or_insert(true) &= is_stateless;
        }
    }

    pub(crate) fn is_stateless(&self) -> bool {
        self.is_stateless == Some(true)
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

/// Returns the name of the pod spec field that lists containers with this role.
const fn list_of(role: Role) -> &'static str {
    match role {
        Role::Main => "containers",
        Role::Init | Role::Sidecar => "initContainers",
        Role::Ephemeral => "ephemeralContainers",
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
