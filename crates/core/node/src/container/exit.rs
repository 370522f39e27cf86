//! Records the exit of a container's instance, and decides whether and when another one starts.

use std::time::Duration;

use coracle_api::events::EventType;
use coracle_api::phrases::NODE_RESTARTED;
use coracle_base::Timestamp;
use coracle_runtime::{ContainerId, Exit};

use super::restore::lost;
use super::{Container, Step, StopReason};
use crate::context::Context;
use crate::probe::Prober;
use crate::reasons;
use crate::restart::{Termination, go_duration};
use crate::spec::pod_spec::PodView;

/// How long a failed start is shown as `RunContainerError`, which names the cause, before it
/// becomes `CrashLoopBackOff`.
const RUN_ERROR_SHOWN: Duration = Duration::from_secs(10);

impl Container {
    /// Handles the exit of an instance.
    pub(crate) fn exited(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        mut exit: Exit,
        context: &mut Context<'_>,
    ) {
        if !self.is_alive() || self.instance != Some(id.instance) {
            return;
        }
        // An earlier agent's shutdown told this instance to stop. Many programs then exit with 0
        // although their work is unfinished, so this must not count as a success. Treat the
        // instance as lost, as it would be if the shutdown had completed and removed it.
        if exit.code == 0 && self.interrupted == Some(id.instance) {
            exit.code = Exit::KILLED;
            exit.reason = Some(reasons::CONTAINER_STATUS_UNKNOWN.into());
            exit.message = Some(NODE_RESTARTED.into());
        }
        // A kill that neither the agent nor a limit explains came from outside, such as a fault in
        // a simulation.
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
    pub(super) fn decide_restart(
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
    pub(super) fn crash_loop_message(&self, pod: &PodView) -> String {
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

    pub(super) fn report_back_off(&mut self, pod: &PodView, context: &mut Context<'_>) {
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
}
