//! The order in which a restarted node starts its library pods, which only run when they are
//! called.
//!
//! A node may have thousands of them. If they all started together, they would go through each step
//! together, and none could take calls until the last one was ready. So only a few start at a time.

use std::collections::BTreeSet;

use coracle_api::Uid;

/// How many library pods restart at once. A pod for which a call is waiting starts regardless.
const RESTARTING_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Restarts {
    queued: BTreeSet<Uid>,
    begun: BTreeSet<Uid>,
}

impl Restarts {
    pub(super) fn enqueue(&mut self, pod: Uid) {
        self.queued.insert(pod);
    }

    pub(super) fn is_queued(&self, pod: &Uid) -> bool {
        self.queued.contains(pod)
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns the pod whose turn has come.
    pub(super) fn due(&self) -> Option<Uid> {
        let has_room = self.begun.len() < RESTARTING_MAX;
        self.queued.first().filter(|_| has_room).cloned()
    }

    /// Takes a pod out of the queue. Returns whether it was there.
    pub(super) fn begin(&mut self, pod: &Uid) -> bool {
        self.queued.remove(pod) && self.begun.insert(pod.clone())
    }

    pub(super) fn remove(&mut self, pod: &Uid) {
        self.queued.remove(pod);
        self.begun.remove(pod);
    }
}
