//! Scale to zero: an annotated Deployment stops while no client calls its Services, and the next
//! connection starts it.
//!
//! The member that gets the connection holds it (`hold.rs`), and its controller restores
//! `spec.replicas`. The leader's controller stops idle Deployments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use coracle_api::ObjectKey;
use coracle_api::annotations::scale_to_zero::Scaled;
use tokio::sync::Notify;

use crate::DataPlane;

mod hold;
mod index;

pub(crate) use hold::Hold;
use index::Index;

/// The state of scale to zero on one member.
#[derive(Debug, Default)]
pub struct Scaler {
    state: Mutex<State>,
    /// Signals a new entry in `State::wanted`.
    queued: Notify,
}

#[derive(Debug, Default)]
struct State {
    index: Index,
    /// The Deployments that wait for [`Scaler::next_to_start`].
    wanted: BTreeSet<ObjectKey>,
    /// The Deployments that are queued or being started, so that many clients cause only one write.
    starting: BTreeSet<ObjectKey>,
    /// The held connections of each Service.
    held: BTreeMap<ObjectKey, usize>,
}

impl Scaler {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state
            .lock()
            .expect("nothing panics while it holds the lock")
    }

    fn ask_to_start(&self, deployment: &ObjectKey) {
        let mut state = self.lock();
        if state.starting.insert(deployment.clone()) {
            state.wanted.insert(deployment.clone());
            self.queued.notify_one();
        }
    }

    /// Waits for a stopped Deployment that a connection needs. A Deployment is not returned again
    /// until [`Self::end_start`] is called for it.
    pub async fn next_to_start(&self) -> ObjectKey {
        loop {
            if let Some(key) = self.lock().wanted.pop_first() {
                return key;
            }
            self.queued.notified().await;
        }
    }

    /// Records that the driver has started a Deployment or given up, so the next connection may ask
    /// again.
    pub fn end_start(&self, deployment: &ObjectKey) {
        self.lock().starting.remove(deployment);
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
