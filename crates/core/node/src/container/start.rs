//! Creates and starts a container's next instance, and handles the runtime's answers.

use std::net::IpAddr;
use std::time::Duration;

use coracle_api::events::EventType;
use coracle_runtime::{ContainerError, ContainerId, RuntimeCommand};

use super::{Container, Step};
use crate::context::Context;
use crate::restart::{RestartPolicy, Termination};
use crate::spec::pod_spec::PodView;
use crate::{CheckpointError, reasons};

impl Container {
    /// Creates the next instance.
    pub(super) fn create(&mut self, pod: &PodView, address: IpAddr, context: &mut Context<'_>) {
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
                self.is_stateless = None;
                self.create_backoff.reset();
                self.event(
                    pod,
                    context,
                    EventType::Normal,
                    reasons::CREATED,
                    "Container created".into(),
                );
                let is_new = id.instance == 0 && context.shared.records_new_pods;
                if context.shared.config.checkpoints && (is_new || self.has_recorded_start()) {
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

    /// Returns whether the instance may only start once a checkpoint has recorded it.
    ///
    /// Without the record, an agent that restarts after a crash could run the container a second
    /// time. That does no harm under the policy `Always`, so such a container starts even if the
    /// checkpoint cannot be written.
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
        let Some(cause) = result.as_ref().err().filter(|_| self.has_recorded_start()) else {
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
}
