//! The `RestartAllContainers` restart action. The pod starts over from its first init container,
//! and keeps its sandbox and volumes. A pod also restarts in this way when it has to mount a
//! replicated volume again.
//!
//! Source:
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#restart-all-containers>.

use std::time::Duration;

use coracle_api::workload::shutdown::SHUTDOWN_GRACE_MAX;
use coracle_base::Instant;

use super::{
    Context, EventType, MIN_SIDECAR_GRACE, PodWorker, Role, Step, StopReason, Verdict, reasons,
};
use crate::restart::CrashLoop;

/// The state of a pod's restarts.
#[derive(Debug)]
pub(super) struct RestartAll {
    /// WebAssembly starts within a millisecond, so without backoff a restarting pod would use a
    /// whole core.
    crash_loop: CrashLoop,
    /// The earliest time at which the pod starts over, while a restart is in progress.
    pub(super) until: Option<Instant>,
    pub(super) has_happened: bool,
    /// Whether the volumes are set up again before the pod starts over.
    remounts: bool,
    /// The end of the grace period, while the containers save their data before the restart.
    saves_until: Option<Instant>,
}

impl RestartAll {
    pub(super) const fn new(wait_max: Duration) -> Self {
        Self {
            crash_loop: CrashLoop::new(wait_max),
            until: None,
            has_happened: false,
            remounts: false,
            saves_until: None,
        }
    }
}

impl PodWorker {
    /// Starts or continues a restart. Returns `true` while no container may start.
    pub(super) fn advance_restart(&mut self, context: &mut Context<'_>) -> bool {
        if self.advance_saving(context) {
            return true;
        }
        let now = context.now.mono;
        let restart = &mut self.restart;
        for container in &mut self.containers {
            if std::mem::take(&mut container.restarts_all) && restart.until.is_none() {
                let until = restart.crash_loop.wait(now).map_or(now, |(until, _)| until);
                restart.crash_loop.charge(until, now);
                restart.until = Some(until);
                restart.has_happened = true;
                self.initialized = false;
                let code = container.terminated.as_ref().map_or(0, |end| end.exit_code);
                let message = format!(
                    "Container {} exited with code {code}, all containers restart",
                    container.name()
                );
                container.event(
                    &self.pod,
                    context,
                    EventType::Normal,
                    reasons::RESTARTING_ALL_CONTAINERS,
                    message,
                );
            }
        }
        let Some(until) = restart.until else {
            return false;
        };
        let mut waits = until > now;
        for container in &mut self.containers {
            waits |= !container.reset(&self.pod, context);
        }
        restart.until = waits.then_some(until);
        if !waits && std::mem::take(&mut restart.remounts) {
            self.step = Step::Preparing;
            self.objects_changed = true;
            self.prepare(context);
            return self.step != Step::Running;
        }
        waits
    }

    /// Restarts the pod because its mount of a replicated volume no longer works. Its programs may
    /// hold open files, and data that the volume has rolled back, so they cannot continue.
    pub(super) fn begin_remount(&mut self, volume: &str, context: &mut Context<'_>) {
        if self.restart.remounts {
            return;
        }
        let cause = format!("The node has lost its mount of the replicated volume {volume:?}");
        if self.pod.spec().restart_policy() == "Never" {
            return self.evict(format!("{cause}."), true, context);
        }
        self.restart.remounts = true;
        self.restart.until = Some(context.now.mono);
        self.restart.has_happened = true;
        self.initialized = false;
        context.event(
            &self.pod,
            None,
            EventType::Warning,
            reasons::RESTARTING_ALL_CONTAINERS,
            format!("{cause}, all containers restart"),
        );
    }

    /// Stops the containers because a replicated volume is about to lose its majority, so that they
    /// can still save their data. They start again once the volume can be mounted.
    pub(super) fn begin_pause(&mut self, volume: &str, context: &mut Context<'_>) {
        if self.restart.remounts {
            return;
        }
        let grace = self.pod.grace().min(SHUTDOWN_GRACE_MAX);
        let cause =
            format!("A machine that the replicated volume {volume:?} needs is shutting down");
        if self.pod.spec().restart_policy() == "Never" {
            let message = format!("{cause}.");
            let reason = reasons::EVICTED;
            context.event(&self.pod, None, EventType::Warning, reason, message.clone());
            self.verdict = Some(Verdict {
                reason,
                message,
                rejected: false,
                disrupted: true,
            });
            return self.begin_stop(grace, context);
        }
        self.restart.remounts = true;
        self.restart.until = Some(context.now.mono);
        self.restart.saves_until = Some(context.now.mono + grace);
        self.restart.has_happened = true;
        context.event(
            &self.pod,
            None,
            EventType::Warning,
            reasons::RESTARTING_ALL_CONTAINERS,
            format!("{cause}, all containers stop until the volume has a majority again"),
        );
        self.stop_gracefully(|role| role != Role::Sidecar, grace, context);
    }

    fn stop_gracefully(
        &mut self,
        has_turn: fn(Role) -> bool,
        grace: Duration,
        context: &mut Context<'_>,
    ) {
        let address = self.address.unwrap_or(context.shared.config.address);
        for container in self.containers.iter_mut().filter(|it| has_turn(it.role)) {
            let message = format!("Stopping container {}", container.name());
            let reason = StopReason::PodRestarts;
            container.stop(&self.pod, address, reason, grace, message, context);
        }
    }

    /// Continues what [`Self::begin_pause`] has begun. Returns `true` while a container is running.
    fn advance_saving(&mut self, context: &mut Context<'_>) -> bool {
        let Some(deadline) = self.restart.saves_until else {
            return false;
        };
        let mut others = self.containers.iter().filter(|it| it.role != Role::Sidecar);
        if !others.any(super::Container::is_alive) {
            let grace = deadline.saturating_since(context.now.mono);
            self.stop_gracefully(
                |role| role == Role::Sidecar,
                grace.max(MIN_SIDECAR_GRACE),
                context,
            );
        }
        let address = self.address.unwrap_or(context.shared.config.address);
        for container in &mut self.containers {
            if container.is_alive() && (container.is_stopping() || container.role == Role::Sidecar)
            {
                container.advance_if_running(&self.pod, address, context);
            } else {
                // Reset the container, so that its exit in response to the stop signal does not
                // count as a successful completion. A container that has started only after the
                // pause began has nothing to save, and is reset too.
                container.reset(&self.pod, context);
            }
        }
        if self.has_running_container() {
            return true;
        }
        self.restart.saves_until = None;
        self.initialized = false;
        false
    }

    /// Returns whether the pod is repeating its init containers after its main containers have run.
    /// Its phase must not go back to `Pending`.
    pub(super) fn initializes_again(&self) -> bool {
        let ran = || {
            self.containers
                .iter()
                .any(|container| container.role == Role::Main && container.instance.is_some())
        };
        self.restart.has_happened && self.step != Step::Terminated && ran()
    }
}
