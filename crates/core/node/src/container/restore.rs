//! Restores a container from its checkpoint and its Kubernetes status.

use std::time::Duration;

use coracle_api::phrases::{NODE_RESTARTED, SAVE_CUT_SHORT};
use coracle_api::typed::{ContainerState, ContainerStateRunning, ContainerStatus, PodStatus};
use coracle_base::{Instant, Now, Timestamp};
use coracle_runtime::{ContainerId, ExistingContainer, Exit, RuntimeKind};

use super::{Container, ContainerCheckpoint, PodView, Step, reasons};
use crate::checkpoint::Save;
use crate::context::Context;
use crate::restart::RestartPolicy;
use crate::spec::pod_spec::non_empty;
use crate::spec::size::Size;
use crate::{NodeConfig, Termination};

/// The exit code that Docker Engine gives a container which has ended with the machine.
const VANISHED: i32 = 255;

impl Container {
    pub(crate) fn checkpoint(&self, now: Now) -> ContainerCheckpoint {
        let backoff = self.crash_loop.entry().map(|(wait, expires)| {
            (
                u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
                wall_of(expires, now) - self.crash_loop.reset_after(),
            )
        });
        ContainerCheckpoint {
            name: self.spec.name.clone(),
            instance: self.instance,
            runtime: self.runtime,
            runtime_id: self.runtime_id.clone(),
            running_since: self.running_since,
            terminated: self.terminated.clone(),
            last_termination: self.last.clone(),
            image_id: self.image_id.clone(),
            backoff,
            restarting: self.terminated.is_some()
                && !matches!(self.step, Step::BackOff { .. } | Step::Terminated),
            started: self.started,
            ready: self.ready,
            is_interrupted: self.interrupted.is_some() && self.interrupted == self.instance,
            save: None,
        }
    }

    /// Restores the container, adopting it if the runtime is still running it. A lost container
    /// restarts according to its policy without backoff, because it did not fail.
    pub(crate) fn restore(
        &mut self,
        saved: ContainerCheckpoint,
        existing: Option<&ExistingContainer>,
        pod: &PodView,
        context: &mut Context<'_>,
    ) {
        let now = context.now;
        self.instance = saved.instance;
        self.interrupted = saved.instance.filter(|_| saved.is_interrupted);
        self.runtime = existing.map(|existing| existing.runtime).or(saved.runtime);
        self.runtime_id = existing
            .and_then(|existing| existing.runtime_id.clone())
            .or(saved.runtime_id);
        self.image_id = saved.image_id;
        self.last = saved.last_termination;
        let Some(instance) = saved.instance else {
            return;
        };
        if let Some((millis, charged)) = saved.backoff {
            // Compare wall-clock times, because the monotonic clock may have begun after both.
            let expires = charged + self.crash_loop.reset_after();
            let finished_at = saved.terminated.as_ref().map(|end| end.finished_at);
            if finished_at.unwrap_or(now.wall) <= expires {
                let wait = Duration::from_millis(millis);
                self.crash_loop.resume(wait, mono_of(expires, now));
            }
        }
        match (existing, saved.terminated) {
            (Some(existing), None) if existing.exit.is_none() => {
                self.step = Step::Running;
                self.running_since = existing.started_at.or(saved.running_since);
                let ran = self
                    .running_since
                    .map_or(Duration::ZERO, |since| now.wall.saturating_since(since));
                self.resume_probing(now.mono, ran, saved.started, saved.ready);
                let status = pod.status();
                // The previous agent may have stopped after allocating a size but before the
                // runtime applied it.
                let reported = status_of(status, self.name())
                    .filter(|own| own.restart_count() == i64::from(instance));
                let reported = reported.map(|own| Size::of(own.resources(), status.resources()));
                if let Some(applied) = reported.filter(|size| *size != self.allocated(pod)) {
                    self.resize_from(applied);
                }
            }
            (
                Some(ExistingContainer {
                    id,
                    exit: Some(exit),
                    ..
                }),
                None,
            ) => {
                // The container exited while no agent was watching, so replay the exit.
                self.step = Step::Running;
                self.running_since = saved.running_since;
                let mut exit = exit.clone();
                if saved.save.is_some() && [Exit::KILLED, VANISHED].contains(&exit.code) {
                    exit.reason = Some(reasons::CONTAINER_STATUS_UNKNOWN.into());
                    exit.message = Some(SAVE_CUT_SHORT.into());
                }
                self.exited(pod, &id.clone(), exit, context);
            }
            (_, None) => {
                // The runtime has no trace of the container, and no exit was recorded.
                let message = match saved.save {
                    Some(Save::Unfinished) => SAVE_CUT_SHORT,
                    Some(Save::Unobserved) | None => NODE_RESTARTED,
                };
                let end = lost(instance, saved.running_since, message, now.wall);
                let end = Termination {
                    runtime_id: self.runtime_id.clone(),
                    ..end
                };
                self.restore_without_backoff(end);
            }
            // The previous agent stopped before the next instance existed.
            (_, Some(end)) if saved.restarting || end.is_loss() => {
                self.restore_without_backoff(end);
            }
            (_, Some(end)) => self.restore_terminated(end, pod, now),
        }
        if self.was_reset() {
            self.reset(pod, context);
        } else {
            self.restarts_all = self
                .terminated
                .as_ref()
                .is_some_and(|end| self.restart_rules.restarts_all(end.exit_code));
        }
    }

    fn restore_without_backoff(&mut self, end: Termination) {
        self.step = if self.restart_rules.restarts(end.exit_code, false) {
            Step::Idle
        } else {
            Step::Terminated
        };
        self.terminated = Some(end);
    }

    fn restore_terminated(&mut self, end: Termination, pod: &PodView, now: Now) {
        let finished_at = end.finished_at;
        self.finished = mono_of(finished_at, now);
        let restarts = self.restart_rules.restarts(end.exit_code, false);
        self.terminated = Some(end);
        if !restarts {
            self.step = Step::Terminated;
        } else if let Some(until) = self
            .crash_loop
            .wait(self.finished)
            .map(|(_, wait)| mono_of(finished_at + wait, now))
            .filter(|until| *until > now.mono)
        {
            self.waiting = Some((reasons::CRASH_LOOP_BACK_OFF, self.crash_loop_message(pod)));
            self.step = Step::BackOff {
                until,
                report_at: None,
            };
        } else {
            self.step = Step::BackOff {
                until: now.mono,
                report_at: None,
            };
        }
    }

    /// Returns the instance that the pod's status shows as running, if that instance has
    /// terminated.
    pub(crate) fn outdated_instance(&self, pod: &PodView) -> Option<ContainerId> {
        let reported = status_of(pod.status(), self.name())?;
        let instance = u32::try_from(reported.restart_count()).ok()?;
        let latest = self.id(pod)?;
        let has_terminated = instance < latest.instance
            || (instance == latest.instance && self.terminated.is_some());
        let is_outdated = has_terminated && reported.state().running().exists();
        is_outdated.then_some(ContainerId { instance, ..latest })
    }

    /// Makes an init container run again, as it must in a new sandbox, unless its policy is
    /// `Never`.
    pub(crate) fn run_again(&mut self) {
        if self.role.is_init()
            && self.step == Step::Terminated
            && self.restart_rules.policy() != RestartPolicy::Never
        {
            self.step = Step::Idle;
        }
    }
}

/// Builds a checkpoint from the pod's status in the API. Returns `None` if the status shows no run
/// of the container.
pub(crate) fn from_status(
    status: PodStatus<'_>,
    name: &str,
    config: &NodeConfig,
) -> Option<ContainerCheckpoint> {
    let status = status_of(status, name)?;
    let restarts = u32::try_from(status.restart_count()).ok()?;

    let end = |state: ContainerState<'_>, instance: u32| {
        let termination = state.terminated().present()?;
        Some(Termination {
            instance,
            runtime_id: runtime_id(termination.container_id()),
            exit_code: termination.exit_code() as i32,
            signal: Some(termination.signal())
                .filter(|signal| *signal != 0)
                .map(|signal| signal as i32),
            reason: termination.reason().into(),
            message: non_empty(termination.message()).map(str::to_owned),
            started_at: termination.started_at(),
            finished_at: termination.finished_at()?,
        })
    };
    let running = status.state().running().present();
    let state = end(status.state(), restarts);
    let last = end(status.last_state(), restarts.saturating_sub(1));
    if running.is_none() && state.is_none() && last.is_none() {
        return None;
    }
    // A container that is waiting to restart reports its latest termination in `lastState`. Once
    // the next instance has been created, that termination is its predecessor's.
    let is_created = status.last_state().terminated().container_id() != status.container_id();
    let (terminated, last_termination) = if running.is_some() || state.is_some() || is_created {
        (state, last)
    } else {
        (
            last.map(|end| Termination {
                instance: restarts,
                ..end
            }),
            None,
        )
    };
    Some(ContainerCheckpoint {
        name: name.into(),
        instance: Some(restarts),
        runtime: runtime_of_container(status, config),
        runtime_id: runtime_id(status.container_id()),
        running_since: running.and_then(ContainerStateRunning::started_at),
        terminated,
        last_termination,
        image_id: status.image_id().into(),
        backoff: None,
        restarting: false,
        started: status.started() == Some(true),
        ready: status.ready(),
        is_interrupted: false,
        save: None,
    })
}

fn status_of<'a>(status: PodStatus<'a>, name: &str) -> Option<ContainerStatus<'a>> {
    status
        .init_and_main_statuses()
        .chain(status.ephemeral_container_statuses())
        .find(|own| own.name() == name)
}

/// Determines a container's runtime from the scheme of the ID in its status.
pub(crate) fn runtime_of_container(
    status: ContainerStatus<'_>,
    config: &NodeConfig,
) -> Option<RuntimeKind> {
    let ids = [
        status.container_id(),
        status.state().terminated().container_id(),
    ];
    let (scheme, _) = ids.into_iter().find_map(|id| id.split_once("://"))?;
    config
        .runtimes
        .iter()
        .find(|(_, info)| info.scheme == scheme)
        .map(|(runtime, _)| *runtime)
}

/// Extracts the runtime's own ID from a `containerID`. An ID that contains slashes merely names the
/// instance, and yields `None`.
fn runtime_id(text: &str) -> Option<String> {
    let (_, id) = text.split_once("://")?;
    (!id.contains('/')).then(|| id.to_owned())
}

/// Converts a past or future instant to the wall clock.
fn wall_of(mono: Instant, now: Now) -> Timestamp {
    now.wall + mono.saturating_since(now.mono) - now.mono.saturating_since(mono)
}

/// Converts a past or future wall-clock time to the monotonic clock.
fn mono_of(wall: Timestamp, now: Now) -> Instant {
    if wall >= now.wall {
        return now.mono + wall.saturating_since(now.wall);
    }
    let ago = u64::try_from(now.wall.saturating_since(wall).as_nanos()).unwrap_or(u64::MAX);
    Instant::from_nanos(now.mono.as_nanos().saturating_sub(ago))
}

/// Returns the termination status of a container whose exit the agent never observed.
pub(super) fn lost(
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
