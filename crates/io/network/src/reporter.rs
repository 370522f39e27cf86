//! Reports Events for components that are not controllers. Repeated Events are aggregated as usual,
//! and written as the component's user.

use std::sync::Arc;

use coracle_api::events::{EventRecord, EventRecorder, EventWrite};
use coracle_api::resources::EVENTS;
use coracle_api::{Method, Request, UserInfo};
use coracle_base::Rng;

use crate::DataPlane;

/// Writes the Events of one component.
#[derive(Debug)]
pub struct Reporter {
    plane: Arc<DataPlane>,
    component: &'static str,
    recorder: EventRecorder,
    rng: Rng,
}

impl Reporter {
    /// Creates a reporter whose Events name `component` as their source.
    pub fn new(plane: &Arc<DataPlane>, component: &'static str) -> Self {
        let rng = plane.api.fork_rng();
        let plane = Arc::clone(plane);
        Self {
            plane,
            component,
            recorder: EventRecorder::default(),
            rng,
        }
    }

    /// Writes an Event, and drops it on failure.
    pub async fn report(&mut self, record: &EventRecord) {
        let now = self.plane.api.now();
        let write = self
            .recorder
            .record(self.component, None, record, now, &mut self.rng);
        let events = &EVENTS.resource;
        let user = UserInfo::controller(self.component);
        let request = match write {
            Some(EventWrite::Create { namespace, object }) => Request::new(
                Method::Post,
                format!("/api/v1/namespaces/{namespace}/{events}"),
                user,
            )
            .json(object),
            Some(EventWrite::Count {
                namespace,
                name,
                patch,
            }) => Request::new(
                Method::Patch,
                format!("/api/v1/namespaces/{namespace}/{events}/{name}"),
                user,
            )
            .content_type("application/merge-patch+json")
            .json(patch),
            None => return,
        };
        if let Some(status) = self.plane.api.respond(request).await.failure() {
            tracing::debug!(%status, "an event was not recorded");
        }
    }
}
