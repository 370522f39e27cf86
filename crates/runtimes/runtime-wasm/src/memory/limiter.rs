//! An instance's memory limiter. It makes a growing guest wait while a killed guest releases its
//! memory, and a call while the node has none to spare or the container's other calls use it.
//!
//! A growth that cannot succeed is refused before it is charged, and no charge is ever refunded.
//! wasmtime 48 also reports failures of growths that it has not announced, so such a report does not
//! say which charge was in vain. If the machine itself refuses a growth, the instance therefore pays
//! for it until it ends.

#[cfg(test)]
mod growths;

use std::time::Duration;

use crate::cpu::slices;
use crate::memory::crowd::CrowdWait;
use crate::memory::loan::Waiting;
use crate::memory::{InstanceMemory, MEMORIES_MAX, MemoryExceeded, NoMemoryForCall};

use wasmtime::ResourceLimiterAsync;

/// The maximum number of tables per instance. They take as large a part of a pool as the most
/// memories do.
const TABLES_MAX: usize = 128;
/// The size of a table element in bytes.
const TABLE_ELEMENT_BYTES: usize = size_of::<usize>();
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

/// Returns the limit that an instance has hit, if that is not the fault of a single call.
fn crowded_limit(instance: &InstanceMemory, error: &wasmtime::Error) -> Option<u64> {
    let (MemoryExceeded::Container { limit } | MemoryExceeded::Pod { limit }) =
        *error.downcast_ref::<MemoryExceeded>()?
    else {
        return None;
    };
    let own_bytes = instance.desired.saturating_sub(instance.inherited);
    let is_blameless = own_bytes <= limit || instance.has_several_requests;
    (instance.is_in_crowd && is_blameless).then_some(limit)
}

async fn grow_with_retry(
    instance: &mut InstanceMemory,
    grow: impl Fn(&mut InstanceMemory) -> wasmtime::Result<bool>,
) -> wasmtime::Result<bool> {
    let mut waited = Duration::ZERO;
    let mut call: Option<Waiting> = None;
    let mut crowd: Option<CrowdWait> = None;
    loop {
        // Look before the attempt, because the last other instance may end just after it.
        let is_deadlocked = crowd.as_ref().is_some_and(CrowdWait::is_deadlocked);
        let error = match grow(instance) {
            Ok(grown) => {
                if let Some(call) = call {
                    call.succeed();
                }
                return Ok(grown);
            }
            Err(error) => error,
        };
        let may_succeed = if let Some(limit) = crowded_limit(instance, &error) {
            if is_deadlocked || waited >= WAIT_MAX || instance.desired > limit {
                if let Some(meter) = &instance.meter {
                    meter.crowd_out();
                }
                return Err(NoMemoryForCall::Crowded.into());
            }
            crowd.get_or_insert_with(|| CrowdWait::begin(&instance.account, instance.held));
            instance.account.loans.shortage.notify_one();
            true
        } else if let Some(NoMemoryForCall::Exhausted(exhausted)) = error.downcast_ref()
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
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        if maximum.is_some_and(|maximum| desired > maximum)
            || self.memory_max.is_some_and(|max| desired as u64 > max)
        {
            return Ok(false);
        }
        let growth = desired.saturating_sub(current) as u64;
        slices::leave_caller_if_large(self.instance.held().saturating_add(growth)).await;
        let grow = |instance: &mut InstanceMemory| instance.resize(current, desired);
        grow_with_retry(&mut self.instance, grow).await
    }

    async fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        let current = current.saturating_mul(TABLE_ELEMENT_BYTES);
        let desired = desired.saturating_mul(TABLE_ELEMENT_BYTES);
        let grow = |instance: &mut InstanceMemory| instance.resize(current, desired);
        grow_with_retry(&mut self.instance, grow).await
    }

    fn memories(&self) -> usize {
        MEMORIES_MAX as usize
    }

    fn tables(&self) -> usize {
        TABLES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::memory::{MemoryAccount, NodeMemory};

    /// Returns two instances that hold 40 bytes each, under a limit of 100.
    fn pair() -> [InstanceMemory; 2] {
        let node = Arc::new(NodeMemory::new(1_000));
        let account = Arc::new(MemoryAccount::new(Some(100), node));
        [(); 2].map(|()| {
            let mut instance = InstanceMemory::new(Arc::clone(&account));
            instance.join_crowd();
            instance.grow(40).unwrap();
            instance
        })
    }

    /// Grows an instance, and then drops it.
    async fn grow(mut instance: InstanceMemory, bytes: usize) -> wasmtime::Result<bool> {
        grow_with_retry(&mut instance, |instance| instance.grow(bytes)).await
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_instances_that_wait_for_each_other_one_fails_and_the_other_grows() {
        let [first, second] = pair();
        let (first, second) = tokio::join!(grow(first, 50), grow(second, 50));
        let errors: Vec<_> = [first, second]
            .into_iter()
            .filter_map(Result::err)
            .collect();
        assert_eq!(errors.len(), 1);
        assert!(errors[0].is::<NoMemoryForCall>());
    }

    #[tokio::test(start_paused = true)]
    async fn an_instance_that_is_too_large_by_itself_exceeds_the_limit() {
        let [first, _second] = pair();
        let error = grow(first, 61).await.unwrap_err();
        assert!(MemoryExceeded::of(&error).is_some());
    }
}
