//! The queues for a client's brief queries.
//!
//! A thread for each query would have to be woken, and would start with cold caches. One that works
//! through a queue needs neither while the client is busy.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use super::queue::Queue;

/// The other half of the cores is left for the guests that make the queries.
static QUEUES: LazyLock<usize> = LazyLock::new(|| {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
});

#[derive(Debug)]
pub(super) struct Readers {
    queues: Vec<Arc<Queue>>,
    assigned: AtomicUsize,
}

impl Default for Readers {
    fn default() -> Self {
        Self {
            queues: (0..*QUEUES).map(|_| Arc::default()).collect(),
            assigned: AtomicUsize::new(0),
        }
    }
}

impl Readers {
    /// Returns the queue for a new session.
    pub(super) fn assign(&self) -> Arc<Queue> {
        let number = self.assigned.fetch_add(1, Ordering::Relaxed);
        Arc::clone(&self.queues[number % self.queues.len()])
    }
}
