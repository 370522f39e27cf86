//! Tracks which pods are serving, according to their nodes' runtimes. This is the ground truth for
//! pod statuses.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::typed::Pod;
use coracle_api::{Object, Uid};
use coracle_base::Timestamp;
use coracle_runtime::RuntimeEvent;
use serde_json::Value;

/// How long a container without a readiness probe runs before it is ready, unless it listens
/// earlier.
const READY_AFTER: Duration = Duration::from_secs(1);

/// The containers that run, by pod and name.
#[derive(Debug, Default)]
pub(super) struct Serving {
    running: BTreeMap<(Uid, String), Running>,
}

#[derive(Debug)]
struct Running {
    node: String,
    instance: u32,
    started: Timestamp,
    /// When the container started to listen, after which its readiness probe succeeds.
    listens: Option<Timestamp>,
}

impl Serving {
    /// Handles an event from a node's runtime, and returns whether a container may have exited.
    pub(super) fn runtime(&mut self, now: Timestamp, node: &str, event: &RuntimeEvent) -> bool {
        match event {
            RuntimeEvent::ContainerStarted { id, result: Ok(()) } => {
                let running = Running {
                    node: node.to_owned(),
                    instance: id.instance,
                    started: now,
                    listens: None,
                };
                self.running
                    .insert((id.pod.clone(), id.container.clone()), running);
            }
            RuntimeEvent::Listening { id } => {
                let running = self
                    .running
                    .get_mut(&(id.pod.clone(), id.container.clone()));
                if let Some(running) = running.filter(|running| running.instance == id.instance) {
                    running.listens.get_or_insert(now);
                }
            }
            RuntimeEvent::ContainerExited { id, .. } => {
                let key = (id.pod.clone(), id.container.clone());
                if self
                    .running
                    .get(&key)
                    .is_some_and(|running| running.instance == id.instance)
                {
                    self.running.remove(&key);
                    return true;
                }
            }
            RuntimeEvent::SandboxRemoved { pod } => {
                self.running.retain(|(of, _), _| of != pod);
                return true;
            }
            _ => {}
        }
        false
    }

    /// Forgets the containers of a node that has died.
    pub(super) fn node_lost(&mut self, node: &str) {
        self.running.retain(|_, running| running.node != node);
    }

    /// Returns since when all of a pod's main and sidecar containers have been ready, if they are.
    pub(super) fn ready_since(&self, now: Timestamp, pod: &Object) -> Option<Timestamp> {
        let uid = pod.metadata().uid.as_ref()?;
        let pod = pod.value(None);
        let mut since = Timestamp::EPOCH;
        for container in Pod(&pod).spec().main_and_sidecar_containers() {
            since = since.max(self.container_ready_since(uid, container.json())?);
        }
        (since <= now).then_some(since)
    }

    fn container_ready_since(&self, pod: &Uid, container: &Value) -> Option<Timestamp> {
        let running = self
            .running
            .get(&(pod.clone(), container["name"].as_str()?.to_owned()))?;
        let lasted = container["readinessProbe"]
            .is_null()
            .then(|| running.started + READY_AFTER);
        [running.listens, lasted].into_iter().flatten().min()
    }
}
