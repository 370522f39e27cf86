//! Resizes a running container to its allocated resources, either in place or by a restart if its
//! `resizePolicy` requires one.

use std::net::IpAddr;
use std::time::Duration;

use coracle_api::typed::{self, ResourceRequirements};
use coracle_base::Instant;
use coracle_runtime::{ContainerId, RuntimeCommand, RuntimeError};
use serde_json::Value;

use super::{Container, Context, EventType, PodView, Step, StopReason, reasons};
use crate::spec::size::Size;

/// The delay after the runtime has rejected a resize. The guest may release memory in the meantime.
const RETRY: Duration = Duration::from_secs(10);

/// The state of an instance whose size differs from the allocated size.
#[derive(Debug)]
pub(super) struct Resizing {
    applied: Size,
    /// The size requested by the pending command.
    sent: Option<Size>,
    error: Option<String>,
    pub(super) retry: Option<Instant>,
}

impl Container {
    /// Returns the size that the node has allocated.
    pub(crate) fn allocated(&self, pod: &PodView) -> Size {
        let own = pod
            .containers()
            .find(|(_, container)| container.name() == self.name());
        Size::of(
            own.map_or(ResourceRequirements(&Value::Null), |(_, own)| {
                own.resources()
            }),
            pod.spec().resources(),
        )
    }

    /// Returns the instance's actual size, if it differs from the allocated size.
    pub(crate) fn applied(&self) -> Option<&Size> {
        self.resizing.as_ref().map(|resizing| &resizing.applied)
    }

    pub(crate) fn is_resizing(&self) -> bool {
        self.resizing.is_some()
    }

    /// Returns the runtime's reason for rejecting the allocated size.
    pub(crate) fn resize_error(&self) -> Option<&str> {
        self.resizing.as_ref()?.error.as_deref()
    }

    /// Starts tracking a resize from the instance's current size, unless one is already in
    /// progress.
    pub(super) fn resize_from(&mut self, applied: Size) -> &mut Resizing {
        self.resizing.get_or_insert_with(|| {
            Box::new(Resizing {
                applied,
                sent: None,
                error: None,
                retry: None,
            })
        })
    }

    /// Handles a change of the pod's allocation from `before` to `pod`.
    pub(crate) fn allocate(&mut self, spec: typed::Container<'_>, before: &PodView, pod: &PodView) {
        let old = self.allocated(before);
        self.spec.resize(spec.resources());
        if old == self.allocated(pod) {
            return;
        }
        // The new size may fix a crash loop, so reset the backoff.
        self.crash_loop.restart();
        match self.step {
            Step::BackOff { .. } | Step::CreateBackOff { .. } => self.step = Step::Idle,
            Step::Creating { .. } | Step::Created | Step::Starting | Step::Running => {
                let resizing = self.resize_from(old);
                resizing.error = None;
                resizing.retry = None;
            }
            _ => {}
        }
    }

    pub(super) fn advance_resize(
        &mut self,
        pod: &PodView,
        address: IpAddr,
        context: &mut Context<'_>,
    ) {
        let now = context.now.mono;
        let is_due = |resizing: &Resizing| {
            resizing.sent.is_none() && resizing.retry.is_none_or(|retry| retry <= now)
        };
        if self.is_stopping() || !self.resizing.as_deref().is_some_and(is_due) {
            return;
        }
        let desired = self.allocated(pod);
        let Some(id) = self.id(pod) else { return };
        let Some(resizing) = &mut self.resizing else {
            return;
        };
        resizing.retry = None;
        let restarts = self.spec.fields().resize_policy().any(|policy| {
            let resource = policy.resource_name();
            policy.restart_policy() == "RestartContainer"
                && resizing.applied.range(resource) != desired.range(resource)
        });
        if resizing.applied == desired {
            self.resizing = None;
        } else if restarts {
            let message = format!("Container {} resize requires restart", self.name());
            self.stop(
                pod,
                address,
                StopReason::Changed,
                pod.grace(),
                message,
                context,
            );
        } else {
            context.command(RuntimeCommand::ResizeContainer(
                id,
                desired.limits(pod, &context.shared.config),
            ));
            resizing.sent = Some(desired);
        }
    }

    /// Handles the runtime's result of a resize.
    pub(crate) fn resized(
        &mut self,
        pod: &PodView,
        id: &ContainerId,
        result: Result<(), RuntimeError>,
        context: &mut Context<'_>,
    ) {
        let Some(resizing) = self
            .resizing
            .as_mut()
            .filter(|_| self.instance == Some(id.instance))
        else {
            return;
        };
        let Some(sent) = resizing.sent.take() else {
            return;
        };
        match result {
            Ok(()) => (resizing.applied, resizing.error) = (sent, None),
            Err(error) => {
                resizing.retry = Some(context.now.mono + RETRY);
                // Keep the first message. The bytes in use differ on each attempt, and every new
                // message would cause a status write.
                if resizing.error.is_none() {
                    let message = error.to_string();
                    resizing.error = Some(message.clone());
                    self.event(
                        pod,
                        context,
                        EventType::Warning,
                        reasons::RESIZE_ERROR,
                        message,
                    );
                }
            }
        }
    }
}
