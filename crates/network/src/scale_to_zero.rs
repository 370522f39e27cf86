//! Scale to zero: an annotated Deployment stops while no client calls its Services, and the next connection starts it.
//!
//! The member that gets the connection holds it (`hold.rs`) and restores `spec.replicas`. The leader stops idle Deployments (`idle.rs`).
//! This is no pure controller, because its input is traffic, which the store does not have.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use coracle_api::events::{EventRecord, EventType};
use coracle_api::scale_to_zero::STOPPED_REPLICAS;
use coracle_api::{Method, ObjectKey, Request, Status, UserInfo};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::DataPlane;
use crate::reporter::Reporter;
use crate::traffic::ServiceTraffic;

mod hold;
mod idle;
mod index;

pub(crate) use hold::Hold;
use index::{Index, Scaled};

/// The name in Events, managed fields and the user.
const COMPONENT: &str = "scale-to-zero";
/// How often a start is tried, and the pause after a refusal. Together they outlast an election.
const START_TRIES: u32 = 10;
const START_RETRY: Duration = Duration::from_secs(1);

/// The state of scale to zero on one member.
#[derive(Debug, Default)]
pub struct Scaler {
    state: Mutex<State>,
    /// Signals a new entry in `State::queue`.
    queued: Notify,
}

#[derive(Debug, Default)]
struct State {
    index: Index,
    /// The Deployments that are queued or being started. A crowd of clients causes one write.
    starting: BTreeSet<ObjectKey>,
    queue: VecDeque<ObjectKey>,
    /// The held connections of each Service.
    held: BTreeMap<ObjectKey, usize>,
}

impl Scaler {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while it holds the lock")
    }

    fn ask_to_start(&self, deployment: &ObjectKey) {
        let mut state = self.lock();
        if state.starting.insert(deployment.clone()) {
            state.queue.push_back(deployment.clone());
            self.queued.notify_one();
        }
    }

    async fn next_to_start(&self) -> ObjectKey {
        loop {
            if let Some(key) = self.lock().queue.pop_front() {
                return key;
            }
            self.queued.notified().await;
        }
    }
}

/// Whether a connection to the Service waits for a pod instead of being refused.
pub(crate) fn is_scaled(plane: &DataPlane, service: &ObjectKey) -> bool {
    !behind(plane, service).is_empty()
}

fn behind(plane: &DataPlane, service: &ObjectKey) -> Vec<Arc<Scaled>> {
    // The view is taken under the lock, so the index never goes back in time.
    plane.scaler.lock().index.behind(&plane.view(), service)
}

/// Starts and stops Deployments until the member stops.
///
/// `traffic` gathers the reports of all members. It gives `None` when a living member does not answer; then nothing stops.
pub async fn serve<Gathered>(plane: Arc<DataPlane>, traffic: impl Fn() -> Gathered)
where
    Gathered: Future<Output = Option<Vec<ServiceTraffic>>>,
{
    let writer = Writer { reporter: Reporter::new(&plane, COMPONENT).into(), plane: Arc::clone(&plane) };
    let wanted = stream::repeat(()).then(|()| plane.scaler.next_to_start());
    tokio::select! {
        biased;
        () = plane.shutdown.cancelled() => {}
        () = wanted.for_each_concurrent(None, |key| writer.start(key)) => {}
        () = idle::watch(&writer, traffic) => {}
    }
}

/// Changes Deployments through the API, so admission applies.
struct Writer {
    plane: Arc<DataPlane>,
    reporter: tokio::sync::Mutex<Reporter>,
}

impl Writer {
    async fn start(&self, key: ObjectKey) {
        let is_stopped = |scaled: &Scaled| scaled.replicas == 0;
        let mut last = None;
        for _ in 0..START_TRIES {
            let Some(scaled) = Scaled::of(&self.plane.view(), &key).filter(is_stopped) else {
                // Another member was faster.
                last = None;
                break;
            };
            let result = self.scale(&scaled, scaled.stopped_replicas).await;
            let (generation, is_done) = (scaled.generation, result.is_ok());
            last = Some((scaled, result));
            if is_done {
                break;
            }
            let mut views = self.plane.views.clone();
            let changed =
                views.wait_for(|view| view.object(&key).is_none_or(|now| now.metadata().generation != generation));
            drop(tokio::time::timeout(START_RETRY, changed).await);
        }
        self.plane.scaler.lock().starting.remove(&key);
        match last {
            Some((scaled, Ok(()))) => {
                let message = format!("Scaled from 0 to {} for a client's connection", scaled.stopped_replicas);
                self.report(&scaled, EventType::Normal, "ScaledFromZero", message).await;
            }
            Some((scaled, Err(status))) => {
                self.report(&scaled, EventType::Warning, "FailedScaleFromZero", status.message).await;
            }
            None => {}
        }
    }

    /// Sets the replicas, unless the spec or the annotations have changed. A new status is no conflict.
    async fn scale(&self, scaled: &Scaled, replicas: i32) -> Result<(), Status> {
        let note = format!("/metadata/annotations/{}", STOPPED_REPLICAS.replace('/', "~1"));
        let mut patch = vec![
            json!({"op": "test", "path": "/metadata/uid", "value": scaled.uid.as_str()}),
            json!({"op": "test", "path": "/metadata/generation", "value": scaled.generation}),
            json!({"op": "add", "path": "/spec/replicas", "value": replicas}),
            // A start adds the note, too: the removal of an absent field would fail.
            json!({"op": "add", "path": note, "value": scaled.replicas.to_string()}),
        ];
        if replicas > 0 {
            patch.push(json!({"op": "remove", "path": note}));
        }
        let path = format!("/apis/apps/v1/namespaces/{}/deployments/{}", scaled.key.namespace, scaled.key.name);
        let mut request = Request::new(Method::Patch, path, UserInfo::controller(COMPONENT))
            .content_type("application/json-patch+json")
            .json(Value::Array(patch));
        request.user_agent = Some(COMPONENT.into());
        self.plane.api.respond(request).await.failure().map_or(Ok(()), Err)
    }

    async fn report(&self, scaled: &Scaled, event_type: EventType, reason: &'static str, message: String) {
        let record = EventRecord::new(&scaled.key, Some(&scaled.uid), event_type, reason, message);
        self.reporter.lock().await.report(&record).await;
    }
}
