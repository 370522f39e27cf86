//! Charges the messages that wait for a link to their volume's claim.

use std::sync::Arc;

use bytes::Bytes;
use coracle_raft::link::{Parts, Traffic};
use coracle_runtime::budget::Loan;

/// A copy may queue another message while it has queued fewer bytes, even if the node has no spare
/// memory. So every volume keeps replicating.
const GUARANTEED_BYTES: u64 = 1 << 20;

/// The head of a message, which keeps all of it charged while it is in the outbox.
struct Queued {
    head: Bytes,
    charged: u64,
    loan: Arc<Loan>,
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.head
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.loan.shrink(self.charged);
    }
}

/// Returns `None` if there is no memory for a message. Raft tolerates its loss.
pub(super) fn charge(loan: &Arc<Loan>, traffic: Traffic, message: Parts) -> Option<Parts> {
    let charged = message.length() as u64;
    // Urgent messages are small, and losing them would start an election.
    if traffic.is_urgent() || loan.bytes() < GUARANTEED_BYTES {
        loan.overdraw(charged);
    } else {
        loan.try_grow(charged).ok()?;
    }
    let loan = Arc::clone(loan);
    let Parts { head, data } = message;
    let head = Bytes::from_owner(Queued {
        head,
        charged,
        loan,
    });
    Some(Parts { head, data })
}

#[cfg(test)]
mod tests {
    use coracle_runtime::budget::{Owner, SpareMemory};

    use super::*;

    #[test]
    fn without_spare_memory_a_copy_queues_one_large_message_at_a_time_and_every_urgent_one() {
        let spare = SpareMemory::default();
        spare.set_limit(0);
        let loan = Arc::new(spare.loan(&Owner::claim("shop", "data")));
        let queue = |traffic| charge(&loan, traffic, vec![0; 2 << 20].into());
        let first = queue(Traffic::Bulk).unwrap();
        assert!(queue(Traffic::Bulk).is_none() && queue(Traffic::Urgent).is_some());
        drop(first);
        assert_eq!(spare.lent(), 0);
    }
}
