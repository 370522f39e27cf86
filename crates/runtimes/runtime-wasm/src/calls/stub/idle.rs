//! The instances of a stub between calls. The page faults of a new memory would cost many times as
//! much as copying the arguments into it.

use std::sync::{Arc, Weak};

use coracle_runtime::budget::{Borrower, Loan, Owner, SpareMemory};
use parking_lot::Mutex;
use wasmtime::Store;
use wasmtime::component::Instance;

use crate::exports::STUB_RESET;
use crate::guest::Guest;

/// The memory that the idle instances of one stub may keep.
const IDLE_BYTES_MAX: u64 = 8 << 20;
/// What an instance takes beside its memory, mostly for the used part of its stack.
const INSTANCE_BYTES: u64 = 128 << 10;

pub(super) struct StubInstance {
    pub(super) store: Arc<tokio::sync::Mutex<Store<Guest>>>,
    pub(super) instance: Instance,
}

impl StubInstance {
    /// Frees the last call's values, and returns the instance's size. Fails if the closure has kept
    /// the store or has trapped, and with the stub of an earlier release.
    async fn reset(&self) -> wasmtime::Result<u64> {
        let store = &mut *self.store.try_lock()?;
        let reset = self.instance.get_typed_func(&mut *store, STUB_RESET)?;
        let (pages,): (u32,) = reset.call_async(store, ()).await?;
        Ok(INSTANCE_BYTES + (u64::from(pages) << 16))
    }
}

pub(super) struct IdleInstances {
    /// Each with its share of the loan.
    instances: Mutex<Vec<(StubInstance, u64)>>,
    loan: Loan,
}

impl std::fmt::Debug for IdleInstances {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdleInstances").finish_non_exhaustive()
    }
}

impl IdleInstances {
    pub(super) fn new(spare: &SpareMemory, owner: &Owner) -> Arc<Self> {
        let idle = Arc::new(Self {
            instances: Mutex::default(),
            loan: spare.loan(owner),
        });
        spare.add(Arc::downgrade(&idle) as Weak<dyn Borrower>);
        idle
    }

    pub(super) fn take(&self) -> Option<StubInstance> {
        let mut instances = self.instances.lock();
        let (instance, bytes) = instances.pop()?;
        self.loan.shrink(bytes);
        Some(instance)
    }

    /// Keeps an instance if it is sound, and if there is room.
    pub(super) async fn offer(&self, instance: StubInstance) {
        let Ok(bytes) = instance.reset().await else {
            return;
        };
        let mut instances = self.instances.lock();
        if self.loan.bytes() + bytes <= IDLE_BYTES_MAX && self.loan.try_grow(bytes).is_ok() {
            instances.push((instance, bytes));
        }
    }
}

impl Borrower for IdleInstances {
    fn loan(&self) -> &Loan {
        &self.loan
    }

    fn give_back(&self, _bytes: u64) -> u64 {
        let mut instances = self.instances.lock();
        let bytes = self.loan.bytes();
        instances.clear();
        self.loan.shrink(bytes);
        bytes
    }
}
