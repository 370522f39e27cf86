//! The value that the replicas agree on.

use std::fmt;
use std::time::SystemTime;

/// How long a lease lasts, in milliseconds.
const LEASE_DURATION: u64 = 800;

#[derive(Clone, Copy, Default)]
pub struct Account {
    /// The ballot of the round that wrote this copy. Of two copies, the higher ballot is newer.
    pub ballot: u64,
    pub balance: u64,
    /// The number of the latest deposit. The client numbers its deposits in ascending order.
    pub last_deposit: u64,
    /// Only the bug `lease` uses this.
    pub lease: Lease,
}

/// The promise that no other replica changes the balance for a while.
#[derive(Clone, Copy, Default)]
pub struct Lease {
    pub holder: usize,
    /// In milliseconds since the Unix epoch.
    pub expiry: u64,
}

impl Account {
    pub fn parse(words: &[&str]) -> Option<Self> {
        let [ballot, balance, last_deposit, holder, expiry] = words else {
            return None;
        };
        Some(Self {
            ballot: ballot.parse().ok()?,
            balance: balance.parse().ok()?,
            last_deposit: last_deposit.parse().ok()?,
            lease: Lease {
                holder: holder.parse().ok()?,
                expiry: expiry.parse().ok()?,
            },
        })
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.ballot, self.balance, self.last_deposit)?;
        write!(f, " {} {}", self.lease.holder, self.lease.expiry)
    }
}

impl Lease {
    pub fn new(holder: usize) -> Self {
        let expiry = wall_clock() + LEASE_DURATION;
        Self { holder, expiry }
    }

    /// Returns the holder, unless this machine's clock says that the lease has expired.
    pub fn current_holder(self) -> Option<usize> {
        (wall_clock() < self.expiry).then_some(self.holder)
    }
}

fn wall_clock() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_millis() as u64
}
