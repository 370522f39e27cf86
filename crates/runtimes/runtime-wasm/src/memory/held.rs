//! Memory that the host holds for a container's guests, within the container's limit.

use std::sync::Arc;

use super::{MemoryAccount, MemoryExceeded, NodeMemory};

/// The memory of a container, for an interface that keeps data on a guest's behalf.
#[derive(Clone, Debug)]
pub struct ContainerMemory(pub(crate) Arc<MemoryAccount>);

/// The host cannot hold more for a container.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(transparent)]
pub struct HoldError(#[from] MemoryExceeded);

/// Host memory that is charged to a container. Dropping it releases the charge.
#[derive(Debug)]
pub struct Held {
    pub(super) account: Arc<MemoryAccount>,
    pub(super) bytes: u64,
}

impl ContainerMemory {
    /// Returns memory that belongs to no node, for the tests of an interface.
    pub fn detached(limit: u64) -> Self {
        let node = Arc::new(NodeMemory::new(u64::MAX));
        Self(Arc::new(MemoryAccount::new(Some(limit), node)))
    }

    /// Charges bytes until the result is dropped.
    ///
    /// # Errors
    ///
    /// Fails if that would exceed the limit of the container, its pod or the node.
    pub fn hold(&self, bytes: usize) -> Result<Held, HoldError> {
        Ok(self.0.hold(bytes)?)
    }
}

impl Held {
    pub fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Raises the charge to `bytes`, unless it is already that high.
    ///
    /// # Errors
    ///
    /// Fails like [`ContainerMemory::hold`], and changes nothing.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), HoldError> {
        let growth = (bytes as u64).saturating_sub(self.bytes);
        if growth > 0 {
            self.account.grow(growth, true)?;
            self.bytes += growth;
        }
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.account.shrink(self.bytes);
    }
}
