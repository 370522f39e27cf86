//! The instances that share a container's memory limit because calls have arrived together.
//!
//! If they outgrow the limit together, none of them is at fault, so the container is not killed. An
//! instance that would fit alone waits for the others to finish instead. If they are all waiting
//! too, its call fails, which makes room for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::MemoryAccount;

/// The memory of all instances that handle a container's calls.
#[derive(Debug, Default)]
pub(crate) struct Crowd {
    bytes: AtomicU64,
    /// How many of the instances wait to grow, and the bytes that those hold.
    waiting: AtomicUsize,
    waiting_bytes: AtomicU64,
}

impl Crowd {
    pub(super) fn grow(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn shrink(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns whether an instance waits for the others to free memory.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}

/// An instance that waits for the others to free memory.
pub(super) struct CrowdWait {
    account: Arc<MemoryAccount>,
    held: u64,
}

impl CrowdWait {
    pub(super) fn begin(account: &Arc<MemoryAccount>, held: u64) -> Self {
        let crowd = &account.crowd;
        crowd.waiting.fetch_add(1, Ordering::Relaxed);
        crowd.waiting_bytes.fetch_add(held, Ordering::Relaxed);
        Self {
            account: Arc::clone(account),
            held,
        }
    }

    /// Returns whether every instance that could free memory is waiting too.
    pub(super) fn is_deadlocked(&self) -> bool {
        let crowd = &self.account.crowd;
        crowd.waiting_bytes.load(Ordering::Relaxed) >= crowd.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for CrowdWait {
    fn drop(&mut self) {
        let crowd = &self.account.crowd;
        crowd.waiting.fetch_sub(1, Ordering::Relaxed);
        crowd.waiting_bytes.fetch_sub(self.held, Ordering::Relaxed);
    }
}
