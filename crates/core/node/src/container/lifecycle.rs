//! The lifecycle of a running container: hooks, probes and stopping.

use coracle_api::phrases;
use coracle_api::typed::{self, LifecycleHandler, seconds};
use coracle_runtime::{ProbeAction, RuntimeCommand};

use super::{
    Container, Context, Duration, EventType, Instant, IpAddr, PodView, PostStart, ProbeId,
    ProbeKind, ProbeResult, READY_AFTER, Spec, Step, Stop, StopReason, StopStep, Verdict, reasons,
};

use crate::probe::{self, HandlerError};
use crate::spec::budget::SizeLimit;
use crate::spec::env::expand_with_literals;
use crate::spec::pod_spec::Role;

/// The minimum time that a container has to exit after its `preStop` hook.
const MIN_GRACE_AFTER_HOOK: Duration = Duration::from_secs(2);

/// The timeout of a `postStart` hook. Kubernetes sets no limit, but without one a hanging hook
/// would never be reported.
const POST_START_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a container may run after its stop signal before an Event explains the wait.
const SLOW_STOP: Duration = Duration::from_secs(5);

/// The action of a lifecycle hook.
enum Hook {
    Run(ProbeAction),
    Sleep(Duration),
}

impl Container {
    /// Starts the `postStart` hook, or starts probing if there is none.
    pub(super) fn begin_post_start(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        context: &mut Context<'_>,
    ) {
        let handler = self.spec.fields().lifecycle().post_start().present();
        match handler.map(|handler| self.hook(handler)) {
            None => self.begin_probing(context.now.mono),
            Some(Ok(Hook::Sleep(time))) => {
                self.post_start = Some(PostStart {
                    id: None,
                    until: Some(context.now.mono + time),
                });
            }
            Some(Ok(Hook::Run(action))) => {
                let Some(id) = self.id(pod) else { return };
                let id = context.probe(id, address, action, POST_START_TIMEOUT);
                self.post_start = Some(PostStart {
                    id: Some(id),
                    until: None,
                });
            }
            Some(Err(_)) => self.post_start_failed(pod, address, context),
        }
    }

    fn hook(&self, handler: LifecycleHandler<'_>) -> Result<Hook, HandlerError> {
        if let Some(get) = handler.http_get().present() {
            probe::http(get, self.spec.fields()).map(Hook::Run)
        } else if let Some(sleep) = handler.sleep().present() {
            Ok(Hook::Sleep(seconds(sleep.seconds())))
        } else if let Some(exec) = handler.exec().present() {
            Ok(Hook::Run(ProbeAction::Exec {
                command: exec.command().map(str::to_owned).collect(),
            }))
        } else {
            Err(HandlerError::MissingInHook)
        }
    }

    fn post_start_failed(&mut self, pod: &PodView, address: IpAddr, context: &mut Context<'_>) {
        self.post_start = None;
        self.event(
            pod,
            context,
            EventType::Warning,
            reasons::FAILED_POST_START_HOOK,
            "PostStartHook failed".into(),
        );
        self.waiting = Some((
            reasons::POST_START_HOOK_ERROR,
            "PostStartHook failed".into(),
        ));
        let message = format!("Container {} failed its PostStartHook", self.name());
        self.stop(
            pod,
            address,
            StopReason::HookFailed,
            pod.grace(),
            message,
            context,
        );
    }

    /// Starts the startup probe, or marks the container as started if it has none.
    fn begin_probing(&mut self, now: Instant) {
        let ran = self.ran(now);
        if let Some(startup) = self
            .probers
            .iter_mut()
            .find(|prober| prober.kind == ProbeKind::Startup)
        {
            startup.begin(ran, now);
        } else {
            self.become_started(now);
        }
    }

    /// Adopts a running container. Its last probe results hold until new ones arrive, so restarting
    /// the agent does not remove any endpoints.
    pub(super) fn resume_probing(
        &mut self,
        now: Instant,
        ran: Duration,
        started: bool,
        ready: bool,
    ) {
        self.began = now;
        self.ran_before = ran;
        if started {
            self.become_started(now);
        } else {
            self.begin_probing(now);
        }
        if ready {
            self.ready = true;
            self.ready_at = None;
        }
    }

    /// Returns how long the instance has been running.
    fn ran(&self, now: Instant) -> Duration {
        self.ran_before + now.saturating_since(self.began)
    }

    fn become_started(&mut self, now: Instant) {
        self.started = true;
        let ran = self.ran(now);
        let is_probed = self
            .probers
            .iter()
            .any(|prober| prober.kind == ProbeKind::Readiness);
        let left = READY_AFTER.saturating_sub(ran);
        self.ready = !is_probed && (self.listens || left.is_zero());
        self.ready_at = (!is_probed && !self.ready).then(|| now + left);
        for prober in &mut self.probers {
            match prober.kind {
                ProbeKind::Startup => prober.end(),
                ProbeKind::Liveness | ProbeKind::Readiness => prober.begin(ran, now),
            }
        }
    }

    /// Performs the time-based work of a running container.
    pub(super) fn advance_running(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        context: &mut Context<'_>,
    ) {
        let now = context.now.mono;
        if self
            .post_start
            .and_then(|hook| hook.until)
            .is_some_and(|until| until <= now)
        {
            self.post_start = None;
            self.begin_probing(now);
        }
        if self.ready_at.is_some_and(|at| at <= now) {
            self.ready = true;
            self.ready_at = None;
        }
        self.advance_resize(pod, address, context);
        self.advance_stop(pod, context);
        self.send_probes(pod, address, context);
    }

    fn send_probes(&mut self, pod: &PodView, address: IpAddr, context: &mut Context<'_>) {
        let now = context.now.mono;
        let Some(id) = self.id(pod) else { return };
        for index in 0..self.probers.len() {
            let prober = &mut self.probers[index];
            if !prober.is_due(now) {
                continue;
            }
            let action = prober.action.clone();
            match action.and_then(|action| expanded(action, &self.spec, pod)) {
                Ok(action) => {
                    let timeout = prober.timeout;
                    let probe = context.probe(id.clone(), address, action, timeout);
                    self.probers[index].sent(probe, now);
                }
                Err(error) => {
                    // The probe's spec is invalid, so a retry would fail in the same way.
                    let kind = prober.kind;
                    prober.end();
                    self.report_unhealthy(
                        pod,
                        kind,
                        &ProbeResult::Error(error.to_string()),
                        context,
                    );
                }
            }
        }
    }

    fn report_unhealthy(
        &self,
        pod: &PodView,
        kind: ProbeKind,
        result: &ProbeResult,
        context: &mut Context<'_>,
    ) {
        let title = kind.title();
        let message = match result {
            ProbeResult::Success => return,
            ProbeResult::Failure(cause) => format!("{title} probe failed: {cause}"),
            ProbeResult::Error(cause) => {
                format!("{title} probe errored and resulted in unknown state: {cause}")
            }
        };
        self.event(
            pod,
            context,
            EventType::Warning,
            reasons::UNHEALTHY,
            message,
        );
    }

    /// Handles the result of a probe or hook. Returns whether it belonged to this container.
    pub(crate) fn probed(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        id: ProbeId,
        result: &ProbeResult,
        context: &mut Context<'_>,
    ) -> bool {
        if self.post_start.is_some_and(|hook| hook.id == Some(id)) {
            self.post_start = None;
            if *result == ProbeResult::Success {
                self.begin_probing(context.now.mono);
            } else {
                self.post_start_failed(pod, address, context);
            }
            return true;
        }
        if let Some(Stop {
            step: StopStep::Hook { id: Some(hook), .. },
            ..
        }) = self.stop
            && hook == id
        {
            if *result != ProbeResult::Success {
                self.report_pre_stop_failed(pod, context);
            }
            self.send_stop_signal(pod, context);
            return true;
        }
        let Some(index) = self.probers.iter_mut().position(|prober| prober.takes(id)) else {
            return false;
        };
        let kind = self.probers[index].kind;
        self.report_unhealthy(pod, kind, result, context);
        let verdict = self.probers[index].count(result);
        if verdict == Some(Verdict::Passed) && context.shared.config.steady_containers {
            self.probers[index].end();
        }
        self.apply_verdict(pod, address, index, verdict, context);
        true
    }

    fn apply_verdict(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        index: usize,
        verdict: Option<Verdict>,
        context: &mut Context<'_>,
    ) {
        let kind = self.probers[index].kind;
        let grace = self.probers[index].grace;
        match (kind, verdict) {
            (_, None) | (ProbeKind::Liveness, Some(Verdict::Passed)) => {}
            (ProbeKind::Readiness, Some(verdict)) => self.ready = verdict == Verdict::Passed,
            (ProbeKind::Startup, Some(Verdict::Passed)) => self.become_started(context.now.mono),
            (ProbeKind::Startup | ProbeKind::Liveness, Some(Verdict::Failed)) => {
                let which = if kind == ProbeKind::Startup {
                    "startup"
                } else {
                    "liveness"
                };
                let message = format!(
                    "Container {} failed {which} probe, will be restarted",
                    self.name()
                );
                let grace = grace.unwrap_or_else(|| pod.grace());
                self.stop(pod, address, StopReason::Unhealthy, grace, message, context);
            }
        }
    }

    /// Stops the container. If a stop is already in progress, this can only shorten the grace
    /// period or record that the pod is terminating. If the pod is terminating, a container without
    /// a process will not start again.
    pub(crate) fn stop(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        reason: StopReason,
        grace: Duration,
        message: String,
        context: &mut Context<'_>,
    ) {
        let now = context.now.mono;
        if !self.is_alive() {
            if reason == StopReason::PodTerminating {
                self.step = Step::Terminated;
            }
            return;
        }
        // The readiness probe keeps running, so that a stopping container can still become unready.
        for prober in self
            .probers
            .iter_mut()
            .filter(|prober| prober.kind != ProbeKind::Readiness)
        {
            prober.end();
        }
        if let Some(stop) = &mut self.stop {
            if now + grace < stop.grace_deadline {
                stop.grace_deadline = now + grace;
                stop.deadline = stop.deadline.min(stop.grace_deadline);
            }
            if reason == StopReason::PodTerminating {
                stop.reason = reason;
            }
            self.advance_stop(pod, context);
            return;
        }
        self.post_start = None;
        self.event(pod, context, EventType::Normal, reasons::KILLING, message);
        let step = StopStep::Hook {
            id: None,
            until: None,
        };
        let deadline = now + grace;
        self.stop = Some(Stop {
            reason,
            step,
            grace_deadline: deadline,
            deadline,
        });
        self.begin_pre_stop(pod, address, grace, context);
    }

    fn begin_pre_stop(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        grace: Duration,
        context: &mut Context<'_>,
    ) {
        let handler = self.spec.fields().lifecycle().pre_stop().present();
        let hook = handler
            .filter(|_| grace > Duration::ZERO)
            .map(|handler| self.hook(handler));
        let step = match hook {
            Some(Ok(Hook::Sleep(time))) => StopStep::Hook {
                id: None,
                until: Some(context.now.mono + time),
            },
            Some(Ok(Hook::Run(action))) => {
                let Some(id) = self.id(pod) else { return };
                StopStep::Hook {
                    id: Some(context.probe(id, address, action, grace)),
                    until: None,
                }
            }
            Some(Err(_)) => {
                self.report_pre_stop_failed(pod, context);
                return self.send_stop_signal(pod, context);
            }
            None => return self.send_stop_signal(pod, context),
        };
        if let Some(stop) = &mut self.stop {
            stop.step = step;
        }
    }

    fn report_pre_stop_failed(&self, pod: &PodView, context: &mut Context<'_>) {
        self.event(
            pod,
            context,
            EventType::Warning,
            reasons::FAILED_PRE_STOP_HOOK,
            "PreStopHook failed".into(),
        );
    }

    /// Sends the stop signal after the hook, or kills the container immediately if no grace period
    /// is left.
    fn send_stop_signal(&mut self, pod: &PodView, context: &mut Context<'_>) {
        let now = context.now.mono;
        let Some(id) = self.id(pod) else { return };
        let Some(stop) = &mut self.stop else { return };
        let had_hook = self.spec.fields().lifecycle().pre_stop().exists();
        if had_hook {
            stop.deadline = stop.deadline.max(now + MIN_GRACE_AFTER_HOOK);
        }
        stop.step = StopStep::Signaled {
            warn: Some(now + SLOW_STOP),
        };
        if stop.deadline > now {
            context.command(RuntimeCommand::StopContainer(id));
        } else {
            self.advance_stop(pod, context);
        }
    }

    /// Performs the time-based work of a stop in progress.
    pub(crate) fn advance_stop(&mut self, pod: &PodView, context: &mut Context<'_>) {
        let now = context.now.mono;
        let Some(stop) = self.stop else { return };
        match stop.step {
            StopStep::Hook { until, .. } => {
                if stop.deadline <= now || until.is_some_and(|until| until <= now) {
                    self.send_stop_signal(pod, context);
                }
            }
            StopStep::Signaled { .. } if stop.deadline <= now => {
                let Some(id) = self.id(pod) else { return };
                if let Some(stop) = &mut self.stop {
                    stop.step = StopStep::Killed;
                }
                context.command(RuntimeCommand::KillContainer(id));
            }
            StopStep::Signaled { warn: Some(warn) } if warn <= now => {
                self.stop = Some(Stop {
                    step: StopStep::Signaled { warn: None },
                    ..stop
                });
                let signal = self.spec.fields().lifecycle().stop_signal();
                let message = format!(
                    "Container {} still runs {}s after {}; the node kills it when its grace period ends, in {:.0}s",
                    self.name(),
                    SLOW_STOP.as_secs(),
                    signal.unwrap_or("SIGTERM"),
                    stop.deadline.saturating_since(now).as_secs_f64()
                );
                self.event(
                    pod,
                    context,
                    EventType::Warning,
                    reasons::STILL_RUNNING,
                    message,
                );
            }
            StopStep::Signaled { .. } | StopStep::Killed => {}
        }
    }

    /// Resets the container for a restart of all containers. Returns `false` while it still has an
    /// instance.
    ///
    /// As in Kubernetes, the instance gets neither its `preStop` hook nor a grace period.
    pub(crate) fn reset(&mut self, pod: &PodView, context: &mut Context<'_>) -> bool {
        if let Some(id) = self.id(pod).filter(|_| self.is_alive()) {
            let now = context.now.mono;
            let kill = Stop {
                reason: StopReason::PodRestarts,
                step: StopStep::Killed,
                grace_deadline: now,
                deadline: now,
            };
            if !matches!(
                self.stop.replace(kill),
                Some(Stop {
                    step: StopStep::Killed,
                    ..
                })
            ) {
                context.command(RuntimeCommand::KillContainer(id));
            }
            self.probers.iter_mut().for_each(probe::Prober::end);
            self.ready = false;
            self.ready_at = None;
            self.post_start = None;
            return false;
        }
        // The runtime is already creating an instance. Wait until it has started and can be killed.
        if matches!(self.step, Step::Creating { .. } | Step::Created) {
            return false;
        }
        if self.role != Role::Ephemeral {
            self.step = Step::Idle;
            if let Some(end) = &mut self.terminated {
                end.reason = reasons::RESTARTING_ALL_CONTAINERS.into();
                let message = "The container is removed because RestartAllContainers in place";
                self.waiting = Some((reasons::RESTARTING_ALL_CONTAINERS, message.into()));
            }
        }
        true
    }

    /// Returns whether [`Self::reset`] terminated the latest instance. The checkpoint and the
    /// status both record this, so it survives a restart of the agent.
    pub(crate) fn was_reset(&self) -> bool {
        self.terminated
            .as_ref()
            .is_some_and(|end| end.reason == reasons::RESTARTING_ALL_CONTAINERS)
    }

    /// Returns a message that explains why the agent is stopping the container, unless the pod's
    /// status already shows that.
    ///
    /// Without it, the exit code would look like a crash. The Event `Killing` has the reason too,
    /// but Events can be dropped.
    pub(super) fn stop_message(&self) -> Option<String> {
        let failed = match self.stop?.reason {
            StopReason::PodTerminating | StopReason::PodRestarts => return None,
            StopReason::Changed => return Some(phrases::STOPPED_FOR_CHANGE.into()),
            StopReason::HookFailed => "postStart hook",
            StopReason::Unhealthy if self.started => "liveness probe",
            StopReason::Unhealthy => "startup probe",
        };
        Some(format!("{}{failed}", phrases::STOPPED_FOR_FAILING))
    }

    /// Ignores the results of the probes in flight, which a pause would make fail.
    pub(crate) fn abandon_probes(&mut self) {
        self.probers.iter_mut().for_each(probe::Prober::abandon);
    }

    /// Postpones the container's probes and stop deadlines by the time for which it was paused.
    pub(crate) fn postpone(&mut self, lost: Duration) {
        for prober in &mut self.probers {
            prober.postpone(lost);
        }
        if let Some(stop) = &mut self.stop {
            stop.grace_deadline = stop.grace_deadline + lost;
            stop.deadline = stop.deadline + lost;
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    pub(crate) fn is_being_killed(&self) -> bool {
        self.stop
            .is_some_and(|stop| matches!(stop.step, StopStep::Killed))
    }

    /// Advances the container while its pod is terminating. Probes, hooks and its own stop
    /// continue, but nothing new starts.
    pub(crate) fn advance_if_running(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        context: &mut Context<'_>,
    ) {
        match self.step {
            Step::Running => self.advance_running(pod, address, context),
            Step::Starting => self.advance_stop(pod, context),
            _ => {}
        }
    }

    /// Handles a new image in the spec. A running container is replaced, and a failed one is
    /// retried immediately.
    pub(crate) fn change_image(
        &mut self,
        spec: typed::Container<'_>,
        pod: &PodView,
        address: IpAddr,
        context: &mut Context<'_>,
    ) {
        self.replace_spec(spec);
        if self.is_alive() {
            let message = format!(
                "Container {} definition changed, will be restarted",
                self.name()
            );
            self.stop(
                pod,
                address,
                StopReason::Changed,
                pod.grace(),
                message,
                context,
            );
        }
    }

    /// Replaces the spec without stopping anything. A new image always gets a pull of its own,
    /// because that is where the runtime checks whether the pod may use it.
    pub(crate) fn replace_spec(&mut self, spec: typed::Container<'_>) {
        let is_same_image = spec.image() == self.image();
        self.spec = Spec::new(spec);
        if is_same_image {
            return;
        }
        match self.step {
            Step::Pulling { .. }
            | Step::PullBackOff { .. }
            | Step::CreateBackOff { .. }
            | Step::BackOff { .. } => {
                self.pull_backoff.reset();
                self.create_backoff.reset();
                self.crash_loop.restart();
                self.waiting = None;
                self.step = Step::Idle;
            }
            Step::Pulled | Step::ConfigError => self.step = Step::Idle,
            Step::Idle
            | Step::Creating { .. }
            | Step::Created
            | Step::Starting
            | Step::Running
            | Step::Terminated => {}
        }
    }
}

/// Expands the references in a probe's command. The result can be far larger than the spec, so it
/// is not kept between probes.
fn expanded(
    mut action: ProbeAction,
    spec: &Spec,
    pod: &PodView,
) -> Result<ProbeAction, HandlerError> {
    // Most commands contain no reference. Checking for that first avoids decoding the spec of an
    // idle pod.
    if let ProbeAction::Exec { command } = &mut action
        && command.iter().any(|word| word.contains('$'))
    {
        let budget = SizeLimit::of_container(pod.containers().count());
        *command = expand_with_literals(command, spec.fields(), &budget)?;
    }
    Ok(action)
}
