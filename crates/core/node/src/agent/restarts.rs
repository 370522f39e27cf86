//! The order in which a restarted node brings back its pods of libraries.
//!
//! A node may have thousands. If they all began together, each step of each pod would wait behind
//! the same step of all others, and none would take calls before the last one does.

use std::collections::BTreeSet;

use coracle_api::Uid;

/// How many of these pods restart at once, apart from those that a call is waiting for.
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
