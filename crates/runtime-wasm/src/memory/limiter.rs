//! An instance's memory limiter. It makes a growing guest wait while a killed guest releases its
//! memory, and a call while the node has none to spare.

use std::time::Duration;

use crate::cpu::slices;
use crate::memory::loan::Waiting;
use crate::memory::{InstanceMemory, MemoryExceeded, NoMemoryForCall};

use wasmtime::{ResourceLimiter as _, ResourceLimiterAsync};

/// The maximum time to wait. A killed guest exits within a time slice, unless it is blocked in a
/// file call.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The interval between retries.
const RETRY: Duration = Duration::from_millis(5);

/// Adapts [`InstanceMemory`] to wasmtime's async limiter.
#[derive(Debug)]
pub(crate) struct Limiter {
    pub(crate) instance: InstanceMemory,
    /// The size in bytes beyond which `memory.grow` fails. Unlike the container's limit, this
    /// terminates nothing but the instance that needed the memory.
    pub(crate) memory_max: Option<u64>,
}

async fn grow_with_retry(
    instance: &mut InstanceMemory,
    grow: impl Fn(&mut InstanceMemory) -> wasmtime::Result<bool>,
) -> wasmtime::Result<bool> {
    let mut waited = Duration::ZERO;
    let mut call: Option<Waiting> = None;
    loop {
        let error = match grow(instance) {
            Ok(grown) => {
                if let Some(call) = call {
                    call.succeed();
                }
                return Ok(grown);
            }
            Err(error) => error,
        };
        let may_succeed = if let Some(NoMemoryForCall::Exhausted(exhausted)) = error.downcast_ref()
            && let Some(loan) = &instance.loan
        {
            // The call's own timeout ends this wait.
            let call = call.get_or_insert_with(|| loan.wait());
            call.continues(exhausted)
        } else {
            let cause = error.downcast_ref();
            matches!(cause, Some(MemoryExceeded::Reclaiming { .. })) && waited < WAIT_MAX
        };
        if !may_succeed {
            return Err(error);
        }
        tokio::time::sleep(RETRY).await;
        waited += RETRY;
    }
}

#[wasmtime_wasi::async_trait]
impl ResourceLimiterAsync for Limiter {
    async fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        most: Option<usize>,
    ) -> wasmtime::Result<bool> {
        if self.memory_max.is_some_and(|max| desired as u64 > max) {
            return Ok(false);
        }
        let growth = desired.saturating_sub(current) as u64;
        slices::leave_caller_if_large(self.instance.held().saturating_add(growth)).await;
        let grow = |instance: &mut InstanceMemory| instance.memory_growing(current, desired, most);
        grow_with_retry(&mut self.instance, grow).await
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        self.instance.memory_grow_failed(error)
    }

    async fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        most: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let grow = |instance: &mut InstanceMemory| instance.table_growing(current, desired, most);
        grow_with_retry(&mut self.instance, grow).await
    }

    fn table_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        self.instance.table_grow_failed(error)
    }

    fn memories(&self) -> usize {
        self.instance.memories()
    }

    fn tables(&self) -> usize {
        self.instance.tables()
    }
}
