//! Answers syncs. At most one thread waits for the volume, so that no number of syncs can occupy
//! the threads that serve reads. It is the one that received the first sync, which saves a wake-up.

use coracle_volume::FileSystem;
use fuser::ReplyEmpty;
use parking_lot::{Mutex, MutexGuard};

use super::{Shared, errno, reply_empty};

#[derive(Default)]
pub(super) struct Syncs(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// A program waits for each reply, so this stays short.
    waiting: Vec<ReplyEmpty>,
    is_served: bool,
}

impl Syncs {
    /// Queues a sync, and serves the queue unless another thread does.
    pub(super) fn answer(&self, shared: &Shared, reply: ReplyEmpty) {
        let mut queue = self.0.lock();
        queue.waiting.push(reply);
        if queue.is_served {
            return;
        }
        queue.is_served = true;
        while !queue.waiting.is_empty() {
            // One sync of the volume covers all that were waiting when it began.
            let covered = std::mem::take(&mut queue.waiting);
            MutexGuard::unlocked(&mut queue, || {
                let synced = shared.files().and_then(FileSystem::sync);
                for reply in covered {
                    reply_empty(reply, synced.map_err(errno));
                }
            });
        }
        queue.is_served = false;
    }
}
