//! Scale to zero: an annotated Deployment stops while no client calls its Services, and the next
//! connection starts it.
//!
//! The member that gets the connection holds it (`hold.rs`), and its controller restores
//! `spec.replicas`. The leader's controller stops idle Deployments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::annotations::scale_to_zero::Scaled;
use coracle_api::resources::{DEPLOYMENTS, SERVICES};
use coracle_store::View;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::DataPlane;
use crate::failover::OutageCache;
use crate::traffic::ServiceTraffic;

mod hold;
mod index;
mod line;

pub use hold::HeldCall;
pub(crate) use hold::Hold;
use index::Index;
use line::Lines;

/// The state of scale to zero on one member.
#[derive(Debug, Default)]
pub struct Scaler {
    state: Mutex<State>,
    /// Signals a new entry in `State::wanted`.
    queued: Notify,
    lines: Lines,
    /// The other reason to hold a connection.
    pub(crate) outages: OutageCache,
}

#[derive(Debug, Default)]
struct State {
    index: Index,
    /// The Deployments that wait for [`Scaler::next_scale_up`].
    wanted: BTreeSet<ObjectKey>,
    /// The Deployments that are queued or being started, so that many clients cause only one write.
    starting: BTreeSet<ObjectKey>,
    /// The held connections of each Service.
    held: BTreeMap<ObjectKey, usize>,
}

impl Scaler {
    fn request_scale_up(&self, deployment: &ObjectKey) {
        let mut state = self.state.lock();
        if state.starting.insert(deployment.clone()) {
            state.wanted.insert(deployment.clone());
            self.queued.notify_one();
        }
    }

    /// Waits for a stopped Deployment that a connection needs. A Deployment is not returned again
    /// until [`Self::finish_scale_up`] is called for it.
    pub async fn next_scale_up(&self) -> ObjectKey {
        loop {
            if let Some(key) = self.state.lock().wanted.pop_first() {
                return key;
            }
            self.queued.notified().await;
        }
    }

    /// Records that the driver has started a Deployment or given up, so the next connection may ask
    /// again.
    pub fn finish_scale_up(&self, deployment: &ObjectKey) {
        self.state.lock().starting.remove(deployment);
    }
}

impl DataPlane {
    /// Returns this process's traffic to Services. A pod that still works after its last response
    /// keeps its Services from being idle, as an open connection does.
    pub fn traffic_report(&self) -> Vec<ServiceTraffic> {
        let view = self.view();
        let deployments = view.list(&DEPLOYMENTS, None);
        let scaled = deployments.filter_map(|deployment| Scaled::of(deployment));
        for scaled in scaled.filter(|scaled| self.has_busy_pod(&view, scaled)) {
            for service in view.list(&SERVICES, Some(&scaled.key.namespace)) {
                if scaled.is_behind(&service.value(None)) {
                    self.traffic.mark_active(service.key());
                }
            }
        }
        self.traffic.report()
    }

    fn has_busy_pod(&self, view: &View, deployment: &Scaled) -> bool {
        let sets = view.owned_by(&deployment.uid);
        let set_uids = sets.filter_map(|set| set.metadata().uid.as_ref());
        set_uids.flat_map(|uid| view.owned_by(uid)).any(|pod| {
            let runtime = self.pods.runtime(pod.attribute("spec.nodeName"));
            let found = runtime.zip(pod.metadata().uid.as_ref());
            found.is_some_and(|(runtime, uid)| runtime.is_busy(uid))
        })
    }
}

/// Whether a connection to the Service waits for a pod instead of being refused.
pub(crate) fn is_scaled(plane: &DataPlane, service: &ObjectKey) -> bool {
    !behind(plane, service).is_empty()
}

fn behind(plane: &DataPlane, service: &ObjectKey) -> Vec<Arc<Scaled>> {
    // The view is taken under the lock, so the index never goes back in time.
    plane
        .scaler
        .state
        .lock()
        .index
        .behind(&plane.view(), service)
}
