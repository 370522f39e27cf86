//! Memory that a container holds only to save time: larger buffers, and idle connections.
//!
//! Its pod borrows it from the node's spare memory. It does not count toward the container's memory
//! limit, so it never gets a guest killed, and whoever is refused goes on without it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use coracle_os::task::is_inline;
use coracle_runtime::budget::Loan;

use super::{MemoryAccount, reserve};

/// The most that a container may borrow. It is enough for dozens of fast connections.
const SPARED_BYTES_MAX: u64 = 16 << 20;
/// A container may also borrow no more than the limit of its requests divided by this.
const SPARED_DIVISOR: u64 = 4;

/// Borrowed bytes, which return when this is dropped.
#[derive(Debug)]
pub(crate) struct Spared {
    account: Arc<MemoryAccount>,
    bytes: u64,
    _loan: Loan,
}

impl MemoryAccount {
    /// Borrows bytes, unless the container has its share or the node has none to spare.
    pub(crate) fn spare(self: &Arc<Self>, bytes: usize) -> Option<Spared> {
        let bytes = bytes as u64;
        // Under virtual time it would save nothing, and a run must not depend on the machine.
        if is_inline() || !self.node.is_plentiful(bytes) {
            return None;
        }
        let loan = self.node.spare.loan(self.owner());
        let limit = SPARED_BYTES_MAX.min(self.buffer_limit() / SPARED_DIVISOR);
        let is_granted = loan.try_grow(bytes).is_ok() && reserve(&self.spared, limit, bytes);
        is_granted.then(|| Spared {
            account: Arc::clone(self),
            bytes,
            _loan: loan,
        })
    }

    #[cfg(test)]
    pub(crate) fn spared(&self) -> u64 {
        self.spared.load(Ordering::Relaxed)
    }
}

impl Drop for Spared {
    fn drop(&mut self) {
        self.account.spared.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
