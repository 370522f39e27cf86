//! The scheduler's state machine, which turns changes into decisions.
//!
//! If the scheduler panics on a pod, that pod waits as if it were unschedulable, and the others are
//! still placed. This is safe because all that the scheduler knows about the cluster is derived
//! from the view, and is rebuilt after a panic.

mod forecast;
mod reservation;
mod search;

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::cluster::images::{ClusterImage, IMAGES, is_plugin_image};
use coracle_api::resources::{NAMESPACES, NODES, PERSISTENT_VOLUMES, PODS, RUNTIME_CLASSES};
use coracle_api::typed::PersistentVolume;
use coracle_api::{GroupResource, Object, ObjectKey};
use coracle_base::{Instant, Now, Rng, TokenBucket, caught};
use coracle_store::{Change, Sweep, View};

pub use self::forecast::{Forecast, lasting_claims};
use self::reservation::Reservation;
pub use self::search::allows;
use crate::cluster_view::{ClusterView, NodeSpec};
use crate::decision::Decision;
use crate::pod_info::{PodInfo, Shared};
use crate::preempt::{Preemption, preempt};
use crate::queue::Queue;
use crate::reasons::{self, summary};
use crate::volumes::Volumes;

/// This scheduler handles the pods with this `schedulerName`.
const NAME: &str = "default-scheduler";
/// The resources that placement depends on, in the order of a resync.
const WATCHED: [GroupResource; 3] = [NAMESPACES, NODES, PODS];
/// The number of objects that one call processes during a resync, which keeps it under a
/// millisecond.
const OBJECTS_PER_SLICE: usize = 64;
/// The rate limit for full-size node samples: a burst of this many pods, then one every
/// `FULL_SAMPLE_MILLIS`. A higher rate counts as a flood.
const FULL_SAMPLES_MAX: u32 = 1000;
const FULL_SAMPLE_MILLIS: u64 = 50;

/// Places pods on nodes.
///
/// All of its state is derived, and [`Self::resync`] rebuilds it from a view.
#[derive(Debug, Default)]
pub struct Scheduler {
    cluster: ClusterView,
    queue: Queue,
    pods: BTreeMap<ObjectKey, Arc<PodInfo>>,
    /// Bindings that are being carried out, with their nodes.
    assumed: BTreeMap<ObjectKey, (Arc<PodInfo>, Arc<str>)>,
    /// Pods that hold a place in `cluster` until their claims are bound.
    reserved: BTreeMap<ObjectKey, Reservation>,
    /// The remainder of a resync. Nothing is scheduled until it finishes, because the existing
    /// placements are not all known yet.
    sweep: Sweep,
    /// Where the next search starts, so that samples rotate through all nodes.
    next_node: Arc<str>,
    /// Limits how often a large cluster is searched with a full-size sample of nodes. When the
    /// tokens run out, pods without preferences get a smaller sample.
    full_samples: TokenBucket<FULL_SAMPLES_MAX, FULL_SAMPLE_MILLIS>,
    shared: Shared,
    /// The last pod that fit nowhere, with the cluster's version at the time and the message.
    /// Identical pods skip the search while the version is unchanged.
    last_unschedulable: Option<(Arc<PodInfo>, u64, String)>,
    /// The latest known time, for pods that are queued between calls.
    now: Instant,
}

impl Scheduler {
    /// Creates an empty scheduler. Call [`Self::resync`] before using it.
    pub fn new() -> Self {
        Self::default()
    }

    /// Drops all state, as a new leader must. [`Self::schedule`] rebuilds it one slice at a time.
    pub fn resync(&mut self) {
        let sweep = Sweep::of(WATCHED);
        let now = self.now;
        *self = Self {
            sweep,
            now,
            ..Self::default()
        };
    }

    /// Frees the caches, which only speed up the placement of further pods.
    pub fn clear_caches(&mut self) {
        self.shared = Shared::default();
        self.last_unschedulable = None;
    }

    /// Updates the scheduler's state with a change to an object.
    pub fn observe(&mut self, change: &Change) {
        // These objects are not cached, because each decision reads them from its view. A change to
        // one only needs to trigger a retry.
        let is_read = |object: &Arc<Object>| match &object.key().resource {
            resource if *resource == PERSISTENT_VOLUMES => PersistentVolume(&object.value(None))
                .unavailable_reason()
                .is_some(),
            // A plugin's image is WebAssembly, so its entry rules out no node. Thousands may be
            // imported while as many pods are waiting.
            resource if *resource == IMAGES => {
                !is_plugin_image(&ClusterImage::name_in(object.key()))
            }
            resource => *resource == RUNTIME_CLASSES,
        };
        if change
            .old
            .as_ref()
            .or(change.new.as_ref())
            .is_some_and(is_read)
        {
            self.cluster.invalidate_topology();
            self.queue.wake_all(self.now);
        }
        match (&change.old, &change.new) {
            (old, Some(new)) => {
                self.take(new);
                // The terms of any pod may select a namespace by its labels.
                if new.key().resource == NAMESPACES
                    && old
                        .as_ref()
                        .is_some_and(|old| old.metadata().labels != new.metadata().labels)
                {
                    self.queue.wake_all(self.now);
                }
            }
            (Some(old), None) => self.lose(old.key()),
            (None, None) => {}
        }
    }

    /// Makes decisions for at most `budget` pods, dropping any that are no longer in the view.
    /// Returns no decisions until a resync has finished.
    pub fn schedule(
        &mut self,
        view: &View,
        now: Now,
        rng: &mut Rng,
        budget: usize,
    ) -> Vec<Decision> {
        self.now = now.mono;
        for object in self.sweep.next(view, OBJECTS_PER_SLICE) {
            self.take(object);
        }
        if !self.sweep.is_over() {
            return Vec::new();
        }
        let mut decisions = Vec::new();
        // Check the sweep each time, because a panic starts a new one.
        while decisions.len() < budget && self.sweep.is_over() {
            let Some(key) = self.queue.pop(now.mono) else {
                break;
            };
            let is_there = |pod: &&Arc<PodInfo>| {
                view.object(&key)
                    .is_some_and(|object| object.metadata().uid.as_ref() == Some(&pod.uid))
            };
            let Some(pod) = self.pods.get(&key).filter(is_there).cloned() else {
                self.queue.remove(&key);
                continue;
            };
            decisions.push(self.attempt(&pod, |scheduler| scheduler.decide(view, &pod, rng)));
        }
        decisions
    }

    /// Decides on a pod. After a panic the scheduler sets the pod aside and rebuilds its state.
    fn attempt(
        &mut self,
        pod: &Arc<PodInfo>,
        decide: impl FnOnce(&mut Self) -> Decision,
    ) -> Decision {
        caught(|| decide(self)).unwrap_or_else(|panic| {
            tracing::error!(pod = %pod.key, %panic, "the scheduler panicked on a pod, and will retry it later");
            self.assumed.remove(&pod.key);
            self.reserved.remove(&pod.key);
            self.cluster = ClusterView::default();
            self.last_unschedulable = None;
            // Bindings in flight are not in the view yet, so the sweep would not restore them.
            for (pod, node) in self.assumed.values() {
                self.cluster.place(pod, node);
            }
            for reservation in self.reserved.values() {
                self.cluster.place(&reservation.pod, &reservation.node);
            }
            self.sweep = Sweep::of(WATCHED);
            self.refuse(pod, reasons::PANICKED.to_owned())
        })
    }

    /// Reports the outcome of a decision. `ok` is whether the API server accepted its writes.
    pub fn finished(&mut self, now: Now, pod: &ObjectKey, ok: bool) {
        self.now = now.mono;
        self.reservation_finished(pod, ok);
        if ok {
            // The pod stays assumed until its bound version is observed, because changes from
            // before the binding may still arrive.
            if self.assumed.contains_key(pod) {
                self.queue.remove(pod);
            }
            return;
        }
        let Some((assumed, _)) = self.assumed.remove(pod) else {
            return;
        };
        // The pod may have been deleted and recreated under the same name in the meantime.
        let still_there = self
            .pods
            .get(pod)
            .is_some_and(|known| known.uid == assumed.uid);
        if still_there {
            self.cluster.remove(pod);
            self.queue.retry(pod, now.mono);
            // The room that was assumed for this pod is free again.
            self.queue.wake_all(now.mono);
        }
    }

    /// Returns when to call [`Self::schedule`] next. [`Instant::ZERO`] means immediately.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if self.sweep.is_over() {
            self.queue.next_wakeup()
        } else {
            Some(Instant::ZERO)
        }
    }

    /// Whether [`Self::schedule`] has slices of a resync left.
    pub fn is_resyncing(&self) -> bool {
        !self.sweep.is_over()
    }

    fn take(&mut self, object: &Arc<Object>) {
        let resource = &object.key().resource;
        if *resource == PODS {
            self.take_pod(object);
        } else if *resource == NODES {
            let Some(spec) = read(object, || Some(NodeSpec::of(object))) else {
                return;
            };
            if self.cluster.set_node(&object.key().name, spec) {
                self.queue.wake_all(self.now);
            }
        } else if *resource == NAMESPACES {
            self.cluster
                .set_namespace(&object.key().name, Some(object.metadata().labels.clone()));
        } else {
            self.storage_changed(object);
        }
    }

    fn take_pod(&mut self, object: &Arc<Object>) {
        let key = object.key();
        if self.cluster.is_up_to_date(object) {
            // Most changes to a placed pod only affect its status, and are not worth decoding.
            return;
        }
        let bound = self
            .assumed
            .get(key)
            .and_then(|(assumed, _)| assumed.bound_as(object));
        // If the pod is unchanged apart from being bound, it does not have to be decoded again.
        let is_as_assumed = bound.is_some();
        let pod = bound.or_else(|| read(object, || PodInfo::of(object, &mut self.shared)));
        let Some(pod) = pod.filter(|pod| !pod.is_terminal).map(Arc::new) else {
            return self.lose(key);
        };
        if !pod.node_name.is_empty() {
            self.release(key);
            self.queue.remove(key);
            self.pods.remove(key);
            self.assumed.remove(key);
            if is_as_assumed && self.cluster.confirm(&pod) {
                return;
            }
            let node: Arc<str> = pod.node_name.as_str().into();
            match self.cluster.placed_pod(key) {
                // A resized pod may have freed resources.
                Some(before) if before.requests != pod.requests => self.queue.wake_all(self.now),
                Some(before)
                    if before.labels == pod.labels
                        && before.is_terminating == pod.is_terminating => {}
                _ => self.queue.wake_for_pods(self.now),
            }
            self.cluster.place(&pod, &node);
            return;
        }
        if self
            .assumed
            .get(key)
            .is_some_and(|(assumed, _)| assumed.uid == pod.uid)
        {
            // The pod's binding is in flight, so do not queue it again.
            self.pods.insert(key.clone(), pod);
            return;
        }
        if pod.is_terminating || pod.is_gated || pod.scheduler_name != NAME {
            if self.release(key).is_some() {
                self.queue.wake_all(self.now);
            }
            self.queue.remove(key);
            self.cluster.forget_nomination(key);
            self.pods.remove(key);
            return;
        }
        let before = self.pods.insert(key.clone(), Arc::clone(&pod));
        if !pod.nominated_node.is_empty() {
            self.cluster
                .nominate(&pod, Some(&pod.nominated_node.as_str().into()));
        }
        // The scheduler's own decisions write the pod's status, so only other changes need another
        // attempt.
        let constraints = |pod: &PodInfo| PodInfo {
            nominated_node: String::new(),
            ..pod.clone()
        };
        if before.is_none_or(|before| constraints(&before) != constraints(&pod)) {
            self.queue.add(key, pod.priority, self.now);
        }
    }

    fn lose(&mut self, key: &ObjectKey) {
        if key.resource == NODES {
            self.cluster.remove_node(&key.name);
            // A pod may have been waiting for the files of a `hostPath` there.
            self.queue.wake_all(self.now);
        } else if key.resource == NAMESPACES {
            self.cluster.set_namespace(&key.name, None);
        } else if key.resource == PODS {
            self.reserved.remove(key);
            self.pods.remove(key);
            self.assumed.remove(key);
            self.queue.remove(key);
            self.cluster.forget_nomination(key);
            if self.cluster.remove(key).is_some() {
                self.queue.wake_all(self.now);
            }
        }
    }

    fn mark_unschedulable(&mut self, pod: &PodInfo) {
        self.queue.mark_unschedulable(&pod.key, self.now);
        if !(pod.affinity.is_empty() && pod.anti_affinity.is_empty() && pod.spread.is_empty()) {
            self.queue.wait_for_pods(&pod.key);
        }
    }

    fn refuse(&mut self, pod: &PodInfo, message: String) -> Decision {
        self.mark_unschedulable(pod);
        Decision::Unschedulable {
            pod: pod.key.clone(),
            uid: pod.uid.clone(),
            message,
            nominated: None,
            victims: Vec::new(),
        }
    }

    fn decide(&mut self, view: &View, pod: &Arc<PodInfo>, rng: &mut Rng) -> Decision {
        let key = pod.key.clone();
        let uid = pod.uid.clone();
        // Release the pod's own reservation first, so that it does not compete with itself.
        let reservation = self.release(&key);
        let nodes = self.cluster.nodes().len();
        if nodes == 0 {
            return self.refuse(pod, reasons::NO_NODES.to_owned());
        }
        // Claims and nominations are specific to one pod, so only other pods can share a cached
        // failure.
        let is_ordinary = pod.claims.is_empty()
            && pod.nominated_node.is_empty()
            && !self.cluster.is_nominated(&key);
        if is_ordinary
            && let Some((other, version, message)) = &self.last_unschedulable
            && *version == self.cluster.version()
            && other.is_like(pod)
        {
            let message = message.clone();
            return self.refuse(pod, message);
        }
        let taken = |volume: &ObjectKey| {
            self.reserved
                .values()
                .any(|other| other.writing.contains(volume))
        };
        let volumes = match Volumes::of(view, &self.cluster, pod, &taken) {
            Ok(volumes) => volumes,
            Err(reason) => {
                // The room that was reserved for this pod is now free for others.
                if reservation.is_some() {
                    self.queue.wake_all(self.now);
                }
                return self.refuse(pod, format!("0/{nodes} nodes are available: {reason}."));
            }
        };
        let refusals = match self.find(view, pod, &volumes, rng) {
            Ok(node) => {
                // Count the pod as placed right away, so that later decisions see its resources as
                // taken.
                self.cluster.place(pod, &node);
                self.queue.wake_for_pods(self.now);
                if let Some(claim) = &volumes.pending {
                    let patches = self
                        .cluster
                        .node(&node)
                        .and_then(|node| volumes.patches(node))
                        .unwrap_or_default();
                    return self.reserve(pod, node, claim, patches, reservation);
                }
                self.assumed
                    .insert(key.clone(), (Arc::clone(pod), Arc::clone(&node)));
                return Decision::Bind {
                    pod: key,
                    uid,
                    node: node.to_string(),
                };
            }
            Err(refusals) => refusals,
        };
        if let Some(sentence) = volumes.unavailable_node_message(&self.cluster) {
            return self.refuse(pod, sentence);
        }
        let reasons = refusals.iter().flat_map(|(_, refusal)| refusal.reasons());
        let mut message = summary(refusals.len(), reasons);
        let (nominated, victims) = match preempt(view, &mut self.cluster, pod, &refusals) {
            Preemption::Candidate { node, victims } => {
                self.cluster.nominate(pod, Some(&node));
                (Some(node.to_string()), victims)
            }
            Preemption::Impossible(reason) => {
                message = format!("{message} {reason}");
                if is_ordinary {
                    self.last_unschedulable =
                        Some((Arc::clone(pod), self.cluster.version(), message.clone()));
                }
                // The pod keeps its nominated node while the victims terminate.
                (
                    Some(pod.nominated_node.clone()).filter(|node| !node.is_empty()),
                    Vec::new(),
                )
            }
        };
        self.mark_unschedulable(pod);
        Decision::Unschedulable {
            pod: key,
            uid,
            message,
            nominated,
            victims,
        }
    }
}

/// Reads the fields of an object that scheduling needs. If that panics, the object is treated as
/// absent, which is safe because no state has changed yet.
fn read<T>(object: &Object, read: impl FnOnce() -> Option<T>) -> Option<T> {
    caught(read).unwrap_or_else(|panic| {
        tracing::error!(key = %object.key(), %panic, "the scheduler cannot read an object, and skips it");
        None
    })
}

#[cfg(test)]
mod tests;
