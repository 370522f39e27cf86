//! In-place pod resizing. A new size is first requested in the spec, then allocated by the node,
//! and finally applied by the runtime.
//!
//! The worker's copy of the pod always has the allocated size, so containers, the downward API and
//! checkpoints never see a size that does not fit.

use std::sync::Arc;

use coracle_runtime::RuntimeError;
use serde_json::Value;

use super::{Container, ContainerId, Context, EventType, PodView, PodWorker, Step, reasons};
use crate::admission::{INFEASIBLE, Ledger, Rejection};

/// The state of a pod's resize.
#[derive(Debug, Default)]
pub(super) struct Resize {
    /// The pod as it is in the API, while its size has not been allocated.
    requested: Option<Arc<PodView>>,
    /// The reason why the node could not allocate the size.
    pub(super) pending: Option<Rejection>,
    /// Whether the `ResizeCompleted` Event has yet to be emitted.
    has_started: bool,
}

impl Resize {
    /// Returns whether the node has allocated the size in the spec.
    pub(super) fn is_allocated(&self) -> bool {
        self.requested.is_none()
    }

    /// Accepts a pod from the API, and returns it with the size of `allocated`.
    pub(super) fn hold_back(&mut self, pod: Arc<PodView>, allocated: &Value) -> Arc<PodView> {
        // An earlier rejection no longer applies if the requested size has changed.
        if !self
            .requested
            .take()
            .is_some_and(|before| before.has_same_resources(pod.value()))
        {
            self.pending = None;
        }
        if pod.has_same_resources(allocated) {
            return pod;
        }
        self.requested = Some(Arc::clone(&pod));
        pod.with_resources_of(allocated).map_or(pod, Arc::new)
    }
}

impl PodWorker {
    /// Returns whether the spec has a size that the node has not considered yet.
    pub(crate) fn has_new_resize(&self) -> bool {
        self.resize.requested.is_some() && self.resize.pending.is_none()
    }

    /// Allocates the requested size in the ledger. Returns `false` if the resize has to wait.
    pub(crate) fn allocate(&mut self, ledger: &mut Ledger, context: &mut Context<'_>) -> bool {
        let continues = matches!(self.step, Step::Preparing | Step::Running);
        let Some(requested) = self.resize.requested.clone().filter(|_| continues) else {
            return true;
        };
        if let Err(rejection) = ledger.resize(&requested, &context.shared.config) {
            if self.resize.pending.is_none() {
                let reason = if rejection.reason == INFEASIBLE {
                    reasons::RESIZE_INFEASIBLE
                } else {
                    reasons::RESIZE_DEFERRED
                };
                context.event(
                    &requested,
                    None,
                    EventType::Warning,
                    reason,
                    rejection.message.clone(),
                );
            }
            self.resize.pending = Some(rejection);
            return false;
        }
        context.event(
            &requested,
            None,
            EventType::Normal,
            reasons::RESIZE_STARTED,
            "Pod resize started".into(),
        );
        for ((_, spec), container) in requested.containers().zip(&mut self.containers) {
            container.allocate(spec, &self.pod, &requested);
        }
        self.resize = Resize {
            has_started: true,
            ..Resize::default()
        };
        self.pod = requested;
        // Downward API volumes may expose the resources, so they need a refresh.
        self.objects_changed = true;
        true
    }

    /// Handles the result of resizing a container.
    pub(crate) fn resized(
        &mut self,
        id: &ContainerId,
        result: Result<(), RuntimeError>,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        if let Some(container) = self.container(&id.container) {
            container.resized(&pod, id, result, context);
        }
    }

    pub(super) fn finish_resize(&mut self, context: &mut Context<'_>) {
        if self.resize.has_started && !self.containers.iter().any(Container::is_resizing) {
            self.resize.has_started = false;
            context.event(
                &self.pod,
                None,
                EventType::Normal,
                reasons::RESIZE_COMPLETED,
                "Pod resize completed".into(),
            );
        }
    }
}
