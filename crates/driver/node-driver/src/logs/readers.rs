//! Keeps the output of a pod that awaits a client, until that client has read it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use coracle_api::Uid;
use coracle_api::well_known::AWAITS_READER_LABEL;
use coracle_runtime::ContainerId;
use tokio::runtime::Handle;

use super::LogStore;
use super::unread::{READER_WAIT, Unread};

impl LogStore {
    /// Has a pod's future containers keep their output for a client, if its labels ask for that.
    pub(crate) fn await_readers_if_asked(&self, pod: &Uid, labels: &BTreeMap<String, String>) {
        if labels.contains_key(AWAITS_READER_LABEL) {
            self.awaiting.lock().insert(pod.clone(), Handle::current());
        }
    }

    pub(crate) fn awaits_reader(&self, pod: &Uid) -> bool {
        self.awaiting.lock().contains_key(pod)
    }

    pub(super) fn new_queues(&self, pod: &Uid) -> Option<Arc<Unread>> {
        let runtime = self.awaiting.lock().get(pod)?.clone();
        let unread = Arc::new(Unread::new(Arc::clone(&self.unread_bytes)));
        let waiting = Arc::downgrade(&unread);
        runtime.spawn(async move {
            tokio::time::sleep(READER_WAIT).await;
            if let Some(unread) = waiting.upgrade() {
                unread.end_unclaimed();
            }
        });
        Some(unread)
    }

    /// See [`coracle_runtime::RuntimeHost::has_log_room`].
    pub(crate) fn has_room(&self, id: &ContainerId, waker: &Waker) -> bool {
        // Every write of a guest asks, and usually nothing is unread.
        if self.unread_bytes.load(std::sync::atomic::Ordering::Relaxed) == 0 {
            return true;
        }
        let shared = self.instances(&id.pod, &id.container);
        let unread = shared.and_then(|shared| shared.lock().get(&id.instance)?.unread.clone());
        unread.is_none_or(|unread| unread.has_room(waker))
    }
}
