//! Terminates a node's pods before the node stops, while their volumes, names and connections still
//! work.
//!
//! The pods with data go first, because the time for a stop may be short, and the others keep
//! serving meanwhile. A pod of a Compose service is signaled only after the pods that depend on it
//! have exited, so those are taken along even if they have no data. When the whole cluster stops,
//! the node is told which of its services the pods on other nodes still need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::annotations::compose::ServiceName;
use coracle_api::storage::data::{DataVolume, PodData, Source};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim, Pod};
use coracle_api::workload::shutdown::{HOLD_TIME, REMAINING_PODS_TIME_MAX, SHUTDOWN_GRACE_MAX};
use coracle_api::{ObjectKey, Uid};
use coracle_base::{Collect as _, Instant};

use crate::context::Context;
use crate::objects::Objects;
use crate::pod_worker::PodWorker;

/// How long a shutdown waits for a pod beyond its grace period, in case the runtime hangs. It
/// includes the two seconds that a container gets after its hook, and a sidecar after the others.
const KILL_WAIT: Duration = Duration::from_secs(10);

type Workers = BTreeMap<Uid, Box<PodWorker>>;

/// The pods that a shutdown terminates. Each scope includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShutdownScope {
    /// The pods with data outside the cluster's own claims, such as a bind mount. Such data remains
    /// even if the cluster is only kept in memory.
    DataOutsideCluster,
    /// All pods with data.
    Data,
    /// All other pods too. They get only a short time to exit, and killing one does not count as a
    /// failure.
    All,
}

/// How far a node's shutdown has got.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShutdownProgress {
    /// Whether the shutdown has yet to choose its pods, because an agent that has just started is
    /// still adopting them.
    pub is_pending: bool,
    /// The pods that have yet to exit.
    pub remaining: Vec<ObjectKey>,
    /// The pods that write data and had to be killed, because they did not exit within their grace
    /// period.
    pub killed: Vec<ObjectKey>,
    /// The services that the remaining pods depend on. `None` until the shutdown has begun.
    pub needed: Option<BTreeSet<ServiceName>>,
}

#[derive(Debug)]
pub(super) struct Shutdown {
    /// The widest scope that has been requested.
    requested: Option<ShutdownScope>,
    /// The widest scope whose pods have been chosen.
    scope: Option<ShutdownScope>,
    /// When the time for that scope is up.
    deadline: Instant,
    remaining: BTreeMap<Uid, Leaving>,
    killed: Vec<ObjectKey>,
    has_signaled: bool,
    /// The services that pods on other nodes need, until `held_until`.
    held: BTreeSet<ServiceName>,
    held_until: Instant,
}

/// A pod that the shutdown has yet to terminate, or is waiting for.
#[derive(Debug)]
struct Leaving {
    key: ObjectKey,
    has_data: bool,
    /// Whether killing the pod may lose data.
    needs_time_to_save: bool,
    grace: Duration,
    service: Option<ServiceName>,
    dependencies: Vec<ServiceName>,
    /// When the shutdown stops waiting for the pod's exit. `None` until the pod has been told to
    /// stop.
    abandon_at: Option<Instant>,
}

impl Shutdown {
    pub(super) const fn new() -> Self {
        Self {
            requested: None,
            scope: None,
            deadline: Instant::ZERO,
            remaining: BTreeMap::new(),
            killed: Vec::new(),
            has_signaled: false,
            held: BTreeSet::new(),
            held_until: Instant::ZERO,
        }
    }

    pub(super) const fn has_begun(&self) -> bool {
        self.scope.is_some()
    }

    pub(super) fn is_pending(&self) -> bool {
        self.requested > self.scope
    }

    /// Returns whether the shutdown has terminated a pod since the last call.
    pub(super) fn take_has_signaled(&mut self) -> bool {
        std::mem::take(&mut self.has_signaled)
    }

    pub(super) fn is_done(&self) -> bool {
        self.has_begun() && self.remaining.is_empty()
    }

    pub(super) fn progress(&self) -> ShutdownProgress {
        let needed = || self.needed().into_iter().cloned().collect_set();
        ShutdownProgress {
            is_pending: self.is_pending(),
            needed: self.has_begun().then(needed),
            remaining: self.remaining.values().map(|pod| pod.key.clone()).collect(),
            killed: self.killed.clone(),
        }
    }

    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let pods = self.remaining.values();
        let release = (!self.held.is_empty()).then_some(self.held_until);
        pods.map(|pod| pod.abandon_at.unwrap_or(self.deadline))
            .chain(release)
            .min()
    }

    /// Sets the services that must keep running for now, because pods on other nodes depend on
    /// them.
    pub(super) fn hold(&mut self, services: BTreeSet<ServiceName>, now: Instant) {
        self.held = services;
        self.held_until = now + HOLD_TIME;
    }

    /// Asks for the pods of a scope to be terminated. Repeating a request changes nothing.
    pub(super) fn request(&mut self, scope: ShutdownScope) {
        self.requested = self.requested.max(Some(scope));
    }

    /// Adds the pods of the requested scope.
    pub(super) fn begin_requested(&mut self, workers: &Workers, context: &Context<'_>) {
        let Some(scope) = self.requested.filter(|_| self.is_pending()) else {
            return;
        };
        self.scope = Some(scope);
        let time = match scope {
            ShutdownScope::DataOutsideCluster | ShutdownScope::Data => SHUTDOWN_GRACE_MAX,
            ShutdownScope::All => REMAINING_PODS_TIME_MAX,
        };
        let deadline = context.now.mono + time;
        // Pods that are still saving keep the time that they were given.
        if self.remaining.is_empty() || deadline > self.deadline {
            self.deadline = deadline;
        }

        for (uid, worker) in workers {
            if worker.is_shut_down() || self.remaining.contains_key(uid) {
                continue;
            }
            let pod = Leaving::new(worker, scope, &context.shared.objects);
            // A pod that depends on a service stops early even if it has no data. That service may
            // have data, here or on another node, and cannot stop before the pod.
            let goes_now = scope == ShutdownScope::All || !pod.dependencies.is_empty();
            // A library pod is stopped only if it has data. It has no running program that could
            // react to a signal, and a host may have thousands of them.
            if pod.has_data || (goes_now && !worker.pod().has_only_libraries()) {
                self.remaining.insert(uid.clone(), pod);
            }
        }
    }

    /// Terminates the pods whose turn has come, and returns them.
    pub(super) fn advance(&mut self, workers: &mut Workers, context: &mut Context<'_>) -> Vec<Uid> {
        let now = context.now.mono;
        if now >= self.held_until {
            self.held.clear();
        }
        let mut terminated = Vec::new();
        // A pod without a running container is done at once, which may allow the pods that it
        // depends on to stop. So repeat until no further pod is due.
        loop {
            self.forget_exited(workers, now);
            let next = self.next_to_terminate(now);
            if next.is_empty() {
                return terminated;
            }
            for uid in next {
                let pod = self.remaining.get_mut(&uid).expect("it is one of them");
                let grace = pod.grace.min(self.deadline.saturating_since(now));
                pod.abandon_at = Some(now + grace + KILL_WAIT);
                let worker = workers.get_mut(&uid).expect("it was not forgotten");
                worker.shut_down(grace, context);
                if pod.needs_time_to_save {
                    worker.begin_save();
                }
                terminated.push(uid);
                self.has_signaled = true;
            }
        }
    }

    fn forget_exited(&mut self, workers: &Workers, now: Instant) {
        self.remaining.retain(|uid, pod| {
            let Some(worker) = workers.get(uid) else {
                return false;
            };
            let Some(abandon_at) = pod.abandon_at else {
                return true;
            };
            let is_running = worker.has_running_container();
            if is_running && now < abandon_at {
                return true;
            }
            if pod.needs_time_to_save && (is_running || worker.was_killed()) {
                self.killed.push(pod.key.clone());
            }
            false
        });
    }

    fn needed(&self) -> BTreeSet<&ServiceName> {
        let pods = self.remaining.values();
        pods.flat_map(|pod| &pod.dependencies).collect_set()
    }

    fn next_to_terminate(&self, now: Instant) -> Vec<Uid> {
        let needed = self.needed();
        let is_needed = |pod: &Leaving| pod.service.as_ref().is_some_and(|it| needed.contains(it));
        let is_held = |pod: &Leaving| {
            pod.service
                .as_ref()
                .is_some_and(|it| self.held.contains(it))
        };
        // A valid Compose file has no cycle of dependencies, but anyone can write the annotation.
        // The pods of a cycle would wait for each other.
        let has_cycle = self.remaining.values().all(is_needed);
        let must_wait = |pod: &Leaving| is_held(pod) || (is_needed(pod) && !has_cycle);
        let is_late = now >= self.deadline;
        self.remaining
            .iter()
            .filter(|(_, pod)| pod.abandon_at.is_none() && (is_late || !must_wait(pod)))
            .map(|(uid, _)| uid.clone())
            .collect()
    }
}

impl Leaving {
    fn new(worker: &PodWorker, scope: ShutdownScope, objects: &Objects) -> Self {
        let view = worker.pod();
        let pod = Pod(view.value());
        let mut data = PodData::of(pod, |key| objects.value(key));
        data.volumes.retain(|volume| match scope {
            ShutdownScope::DataOutsideCluster => is_outside_cluster(volume, objects),
            ShutdownScope::Data => true,
            // The pods whose data will last were already stopped under an earlier scope.
            ShutdownScope::All => false,
        });
        let has_data = data.needs_orderly_exit();
        let is_writer = data.volumes.iter().any(|volume| volume.is_written);
        Self {
            key: view.key.clone(),
            has_data,
            // A grace period of zero means that the pod's author wants it killed at once.
            needs_time_to_save: is_writer && !view.grace().is_zero(),
            grace: view.grace_at_stop(&data),
            service: ServiceName::of(pod),
            dependencies: ServiceName::dependencies_of(pod),
            abandon_at: None,
        }
    }
}

/// Whether a volume's files are neither in a local claim nor in a replicated one.
fn is_outside_cluster(volume: &DataVolume, objects: &Objects) -> bool {
    let Source::Claim(key) = &volume.source else {
        return true;
    };
    let claim = objects.value(key).unwrap_or_default();
    let bound = PersistentVolumeClaim(&claim).volume_key();
    bound.and_then(|key| objects.value(&key)).is_some_and(|it| {
        let bound = PersistentVolume(&it);
        bound.local_node().is_none() && bound.replicated_handle().is_none()
    })
}
