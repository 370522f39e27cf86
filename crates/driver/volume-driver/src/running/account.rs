//! Charges a copy's log to its claim, and finds what the node's memory and disk have left for it.

use coracle_disk::volume::Reserve;
use coracle_runtime::budget::{Budget, Budgets, Guard, Owner, Resource};
use coracle_volume::copy::Allowance;

const VOLUME_LOGS: Resource = Resource::bytes("volume logs");
/// The memory for the logs of all copies. A single busy copy has no use for more than a namespace's
/// share of this, and the smallest machines can afford it.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// A copy may hold this much whatever the others hold, so that none can stop it.
const ALLOWANCE_BYTES_MIN: u64 = 512 << 10;
/// The free disk space that a write needs beyond that for the logs in memory.
const FREE_BYTES_MIN: u64 = 2 << 20;
/// A change may be written to the log, and again by a checkpoint.
const WRITES_PER_CHANGE: u64 = 2;

/// One copy's part of the budget.
#[derive(Debug)]
pub(super) struct Account {
    budget: Budget,
    held: Guard,
}

impl Account {
    pub(super) fn new(budgets: &Budgets, owner: &Owner) -> Self {
        let budget = budgets.of(VOLUME_LOGS, LOG_BYTES_MAX);
        let held = budget.record(owner, 0);
        Self { budget, held }
    }

    /// Records how much memory the copy holds now.
    pub(super) fn charge(&mut self, bytes: usize) {
        let bytes = bytes as u64;
        if bytes > self.held.amount() {
            self.held.overdraw(bytes - self.held.amount());
        } else {
            self.held.shrink_to(bytes);
        }
    }

    /// Whether the copy holds memory that it may have to give up for others.
    pub(super) fn is_above_minimum(&self) -> bool {
        self.held.amount() > ALLOWANCE_BYTES_MIN
    }

    pub(super) fn is_disk_short(&self, reserve: &Reserve) -> bool {
        reserve.free_bytes() < FREE_BYTES_MIN + WRITES_PER_CHANGE * self.budget.used()
    }

    pub(super) fn allowance(&self, reserve: &Reserve) -> Allowance {
        let is_disk_short = self.is_disk_short(reserve);
        let available = self.budget.available(self.held.owner());
        // An overdrawn budget needs memory back. Shorter logs also need less of the disk.
        let left = if available == 0 || is_disk_short {
            0
        } else {
            self.held.amount() + available
        };
        Allowance {
            memory_bytes: left.max(ALLOWANCE_BYTES_MIN) as usize,
            is_disk_short,
        }
    }
}
