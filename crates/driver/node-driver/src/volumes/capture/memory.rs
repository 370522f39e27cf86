//! The memory that a backup borrows from its member. Both the member that saves it and the nodes
//! that list their files need more of it for each file.

use std::io;
use std::sync::Arc;

use coracle_runtime::budget::{Allowance, Loan, Owner, SpareMemory, Unit};

/// What a backup gets even if the member has nothing to spare, so that a busy one still saves a
/// small cluster.
const GUARANTEED_BYTES: u64 = 32 << 20;

/// The loan of one backup on one member. Its clones share it. The default has no limit.
#[derive(Clone, Debug)]
pub struct BackupMemory(Arc<Account>);

#[derive(Debug)]
struct Account {
    loan: Loan,
    allowance: Allowance,
}

/// A part of that loan. Dropping it gives the bytes back.
#[derive(Debug)]
pub struct Borrowed {
    memory: BackupMemory,
    bytes: u64,
}

impl Default for BackupMemory {
    fn default() -> Self {
        Self::new(&SpareMemory::default())
    }
}

impl BackupMemory {
    pub fn new(spare: &SpareMemory) -> Self {
        Self(Arc::new(Account {
            loan: spare.loan(&Owner::new("the", "", "backup")),
            allowance: Allowance::with_guarantee(GUARANTEED_BYTES),
        }))
    }

    /// Fails like [`Borrowed::grow`].
    pub fn borrow(&self, bytes: u64) -> io::Result<Borrowed> {
        let mut borrowed = self.nothing();
        borrowed.grow(bytes).map(|()| borrowed)
    }

    pub fn nothing(&self) -> Borrowed {
        let memory = self.clone();
        Borrowed { memory, bytes: 0 }
    }
}

impl Borrowed {
    /// Fails with the kind `OutOfMemory` if the member cannot spare these bytes.
    pub fn grow(&mut self, bytes: u64) -> io::Result<()> {
        let Account { loan, allowance } = &*self.memory.0;
        loan.charge(allowance, bytes, 1).map_err(|error| {
            let message = format!(
                "the backup needs over {} of memory ({error}); give the machine more, or keep fewer files in one directory or claim",
                Unit::Bytes.format(allowance.used() + bytes)
            );
            io::Error::new(io::ErrorKind::OutOfMemory, message)
        })?;
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        let Account { loan, allowance } = &*self.memory.0;
        loan.release(allowance, self.bytes, 1);
    }
}
