//! Starts a stopped Deployment for a connection that this member holds. The write passes the API, so admission applies.

use std::sync::Arc;

use coracle_api::events::{EventRecord, EventType};
use coracle_api::scale_to_zero::{COMPONENT, Scaled};
use coracle_api::{Method, ObjectKey, Request, UserInfo};
use coracle_network::{DataPlane, Reporter};
use futures_util::{StreamExt as _, stream};
use tokio::sync::Mutex;

use crate::reconciler::{Reconciler, Requeue};

/// How often a start is tried. With their back-off the attempts take 11 seconds, which outlasts an election.
const START_TRIES: u32 = 8;

/// Runs until the member stops.
pub(crate) async fn run(reconciler: Reconciler, plane: Arc<DataPlane>) {
    let reporter = Mutex::new(Reporter::new(&plane, COMPONENT));
    let wanted = stream::repeat(()).then(|()| plane.scaler.next_to_start());
    reconciler.run("scale-from-zero", &[], wanted, |key| start(&plane, &reporter, key)).await;
}

async fn start(plane: &DataPlane, reporter: &Mutex<Reporter>, key: ObjectKey) -> Requeue {
    let scaled = plane.views.borrow().object(&key).and_then(|object| Scaled::of(object));
    let Some(scaled) = scaled.filter(|scaled| scaled.replicas == 0) else {
        // Another member was faster.
        plane.scaler.end_start(&key);
        return Requeue::OnChange;
    };
    let path = format!("/apis/apps/v1/namespaces/{}/deployments/{}", key.namespace, key.name);
    let mut request = Request::new(Method::Patch, path, UserInfo::controller(COMPONENT))
        .content_type("application/json-patch+json")
        .json(scaled.patch(scaled.stopped_replicas));
    request.user_agent = Some(COMPONENT.into());
    let started = format!("Scaled from 0 to {} for a client's connection", scaled.stopped_replicas);
    let (event_type, reason, message) = match plane.api.respond(request).await.failure() {
        Some(_) if plane.scaler.count_failure(&key) < START_TRIES => return Requeue::Retry,
        Some(status) => (EventType::Warning, "FailedScaleFromZero", status.message),
        None => (EventType::Normal, "ScaledFromZero", started),
    };
    plane.scaler.end_start(&key);
    reporter.lock().await.report(&EventRecord::new(&key, Some(&scaled.uid), event_type, reason, message)).await;
    Requeue::OnChange
}
