//! The replies that wait until a volume confirms what their requests wrote or saw.
//!
//! One thread waits for all of them. A confirmation covers only what preceded it, so the replies
//! that arrive meanwhile share the next one.

use std::sync::Arc;

use coracle_volume::{FileError, FileSystem};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::queue::Queue;
use super::threads::Threads;

pub(super) type Waiter = oneshot::Sender<Result<(), FileError>>;

#[derive(Debug)]
pub(super) struct Confirmations {
    volume: Arc<dyn FileSystem>,
    /// The waiters of the next round, at most one for each session.
    waiting: Mutex<Vec<Waiter>>,
    rounds: Arc<Queue>,
}

impl Confirmations {
    pub(super) fn new(volume: Arc<dyn FileSystem>) -> Self {
        Self {
            volume,
            waiting: Mutex::default(),
            rounds: Arc::default(),
        }
    }

    /// Sends the waiter the result of a confirmation that begins after this call.
    pub(super) fn request(self: &Arc<Self>, threads: &Threads, waiter: Waiter) {
        let mut waiting = self.waiting.lock();
        let is_first = waiting.is_empty();
        // Sessions may come and go while the volume has no majority.
        waiting.retain(|earlier| !earlier.is_closed());
        waiting.push(waiter);
        drop(waiting);
        if is_first {
            let this = Arc::clone(self);
            let round = Box::new(move |turn| {
                this.run_round();
                Some(turn)
            });
            self.rounds.push(threads.clone(), round);
        }
    }

    #[cfg(test)]
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.lock().len()
    }

    fn run_round(&self) {
        let waiters = std::mem::take(&mut *self.waiting.lock());
        let result = self.volume.confirm();
        for waiter in waiters {
            // The session may have ended.
            let _ = waiter.send(result);
        }
    }
}
