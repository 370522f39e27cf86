//! Pods that hold their place on a node while their claims are being bound.
//!
//! A local volume does not follow its pod. Without a reservation, two replicas that must stay apart
//! could both get their volumes on the same node.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES};
use coracle_api::{Object, ObjectKey, storage};
use coracle_base::Instant;

use super::Scheduler;
use crate::decision::Decision;
use crate::pod_info::PodInfo;
use crate::volumes::Patches;

/// How long binding a claim may take before the pod is reported as unschedulable.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) pod: Arc<PodInfo>,
    pub(super) node: Arc<str>,
    until: Instant,
    /// The claims and volumes that the pod's decision is writing.
    pub(super) writing: Vec<ObjectKey>,
}

impl Scheduler {
    /// Returns the decision for a pod that has a node, but whose `claim` is not bound yet.
    pub(super) fn reserve(
        &mut self,
        pod: &Arc<PodInfo>,
        node: Arc<str>,
        claim: &str,
        patches: Patches,
        before: Option<Reservation>,
    ) -> Decision {
        // Only new writes restart the deadline. Otherwise retries would postpone it forever.
        let until = before
            .filter(|_| patches.is_empty())
            .map_or(self.now + BIND_TIMEOUT, |before| before.until);
        let writing = patches.iter().map(|(key, _)| key.clone()).collect();
        let reservation = Reservation {
            pod: Arc::clone(pod),
            node,
            until,
            writing,
        };
        self.reserved.insert(pod.key.clone(), reservation);
        if until <= self.now {
            return self.refuse(
                pod,
                format!("persistentvolumeclaim {claim:?} is not bound yet: see its Events"),
            );
        }
        Decision::Reserve {
            pod: pod.key.clone(),
            uid: pod.uid.clone(),
            patches,
        }
    }

    /// Handles the outcome of a reservation's writes.
    pub(super) fn reservation_finished(&mut self, pod: &ObjectKey, ok: bool) {
        let Some(reservation) = self.reserved.get_mut(pod) else {
            return;
        };
        reservation.writing.clear();
        if ok {
            self.queue.hold(pod, reservation.until, self.now);
        } else {
            self.queue.retry(pod, self.now);
        }
    }

    /// Releases a pod's reservation, if it has one.
    pub(super) fn release(&mut self, pod: &ObjectKey) -> Option<Reservation> {
        let reservation = self.reserved.remove(pod)?;
        self.cluster.remove(pod);
        Some(reservation)
    }

    /// Wakes the waiting pods that may benefit from a changed claim, volume or StorageClass.
    pub(super) fn storage_changed(&mut self, object: &Object) {
        let key = object.key();
        let claim = if key.resource == PERSISTENT_VOLUME_CLAIMS {
            Some(key.clone())
        } else if key.resource == PERSISTENT_VOLUMES {
            storage::claim_of(object)
        } else {
            None
        };
        if let Some(key) = &claim {
            let neighbours = self
                .pods
                .range(ObjectKey::new(PODS, &key.namespace, "")..)
                .map(|(_, pod)| pod);
            let uses = |pod: &&Arc<PodInfo>| pod.claims.contains(key);
            for pod in neighbours
                .take_while(|pod| pod.key.namespace == key.namespace)
                .filter(uses)
            {
                self.queue.wake(&pod.key, self.now);
            }
        } else if key.resource == STORAGE_CLASSES || key.resource == PERSISTENT_VOLUMES {
            self.queue.wake_all(self.now);
        }
    }
}
