//! Memory accounting for guests, with totals per container, per pod and per node.

mod compilations;
mod crowd;
mod held;
mod loan;
mod node;
pub(crate) mod permits;
mod requests;
mod spare;
mod waiting;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_api::phrases::NODE_MEMORY;
use coracle_http::buffers::Buffers;
use coracle_runtime::budget::Owner;
use coracle_runtime::{Limits, MemoryLimitError, check_memory_limit};
use wasmtime::GcHeapOutOfMemory;

pub(crate) use self::compilations::{InsufficientMemory, Reservation};
use self::crowd::Crowd;
pub use self::held::{ContainerMemory, Held, HoldError};
pub(crate) use self::loan::NoMemoryForCall;
use self::loan::{InstanceLoan, Loans};
pub use self::node::NodeMemory;
use self::requests::RequestShare;
pub(crate) use self::spare::Spared;
use crate::meter::Meter;

/// The maximum number of linear memories per instance. Each reserves 4 GiB of address space,
/// however small it is.
pub(crate) const MEMORIES_MAX: u32 = 32;
/// The least that the HTTP requests of a container may hold, however low its memory limit is.
const BUFFER_BYTES_MIN: u64 = 4 << 20;
/// Stands for no limit, so that a limit fits into an atomic.
const UNLIMITED: u64 = u64::MAX;

/// The memory that the containers of one pod hold, and its limit. The default has no limit,
/// and belongs to the runtime itself.
#[derive(Debug)]
pub(crate) struct PodMemory {
    pub(crate) owner: Owner,
    limit: AtomicU64,
    used: AtomicU64,
}

impl Default for PodMemory {
    fn default() -> Self {
        Self::new(Owner::new("runtime", "", "wasm"))
    }
}

impl PodMemory {
    pub(crate) fn new(owner: Owner) -> Self {
        Self {
            owner,
            limit: AtomicU64::new(UNLIMITED),
            used: AtomicU64::new(0),
        }
    }
}

/// The memory that the instances of one container hold, and its limit.
#[derive(Debug)]
pub(crate) struct MemoryAccount {
    limit: AtomicU64,
    used: AtomicU64,
    /// The part of `used` that calls have borrowed from the node's spare memory.
    borrowed: AtomicU64,
    /// The bytes of all [`Spared`], which are not part of `used`.
    spared: AtomicU64,
    request: AtomicU64,
    pub(crate) loans: Loans,
    pub(crate) crowd: Crowd,
    /// Created on first use.
    buffers: OnceLock<Arc<Buffers>>,
    pod: Arc<PodMemory>,
    node: Arc<NodeMemory>,
    kill: OnceLock<Kill>,
    killed: OnceLock<MemoryExceeded>,
}

/// A callback that asks the runtime to kill a container.
struct Kill(Box<dyn Fn() + Send + Sync>);

impl fmt::Debug for Kill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Kill")
    }
}

/// A guest requested more memory than a limit allows. Returned from the limiter, this error
/// terminates the guest immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemoryExceeded {
    /// The container's own limit.
    #[error("memory limit of {limit} bytes exceeded")]
    Container {
        /// The container's limit in bytes.
        limit: u64,
    },
    /// The limit of one instance of a library.
    #[error("the call exceeded its memory of {limit} bytes")]
    Call {
        /// The instance's limit in bytes.
        limit: u64,
    },
    /// The limit that the containers of the pod share.
    #[error("the pod's memory limit of {limit} bytes exceeded")]
    Pod {
        /// The pod's limit in bytes.
        limit: u64,
    },
    /// The container's limit is below the initial size of the program's memories and tables.
    #[error("memory limit of {limit} bytes exceeded: the program asks for {} MiB at its start", mebibytes(*.needs))]
    AtStart {
        /// The container's limit in bytes.
        limit: u64,
        /// The minimum number of bytes that the instance needs.
        needs: u64,
    },
    /// The garbage collector's heap hit a limit. Which one is unknown, because wasmtime discards
    /// the limiter's error in this case.
    #[error("memory limit exceeded: the heap of the garbage collector is full and cannot double")]
    Heap,
    /// The limit that all of the node's guests share.
    #[error("{NODE_MEMORY} {limit} bytes of memory for Wasm guests are used up")]
    Node {
        /// The node's limit in bytes.
        limit: u64,
    },
    /// The node's limit was hit, but another guest has been killed to make room. A retry may
    /// succeed.
    #[error(
        "{NODE_MEMORY} {limit} bytes of memory for Wasm guests are used up, and a killed guest still holds its part"
    )]
    Reclaiming {
        /// The node's limit in bytes.
        limit: u64,
    },
}

impl MemoryExceeded {
    /// Returns the limit that terminated an instance, or `None` if the error has another cause.
    pub(crate) fn of(error: &wasmtime::Error) -> Option<Self> {
        error
            .downcast_ref()
            .copied()
            .or_else(|| error.is::<GcHeapOutOfMemory<()>>().then_some(Self::Heap))
    }
}

/// Converts bytes to MiB, rounding up to a tenth so that the figure is large enough to use as a
/// limit.
fn mebibytes(bytes: u64) -> f64 {
    bytes.saturating_mul(10).div_ceil(1 << 20) as f64 / 10.0
}

/// Adds `bytes` to `used`, unless that would exceed the limit.
fn reserve(used: &AtomicU64, limit: u64, bytes: u64) -> bool {
    used.try_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
        used.checked_add(bytes).filter(|sum| *sum <= limit)
    })
    .is_ok()
}

impl MemoryAccount {
    /// Creates an empty account. Without a `limit`, only the node's limit applies.
    pub(crate) fn new(limit: Option<u64>, node: Arc<NodeMemory>) -> Self {
        Self {
            limit: AtomicU64::new(limit.unwrap_or(UNLIMITED)),
            used: AtomicU64::new(0),
            borrowed: AtomicU64::new(0),
            spared: AtomicU64::new(0),
            request: AtomicU64::new(0),
            loans: Loans::default(),
            crowd: Crowd::default(),
            buffers: OnceLock::new(),
            pod: Arc::default(),
            node,
            kill: OnceLock::new(),
            killed: OnceLock::new(),
        }
    }

    /// Creates the account for a new container in a pod. This also sets the pod's shared limit,
    /// unless its other containers already use more than that.
    pub(crate) fn in_pod(limits: &Limits, pod: Arc<PodMemory>, node: Arc<NodeMemory>) -> Self {
        let account = Self {
            pod,
            request: AtomicU64::new(limits.memory_request),
            ..Self::new(limits.memory, node)
        };
        // A failure can be ignored: resizing those other containers reports it, and retries.
        let _ = account.resize(limits);
        account
    }

    /// Changes the container's request and limit, and its pod's limit.
    ///
    /// # Errors
    ///
    /// Fails, and changes nothing, if either limit is below current usage.
    pub(crate) fn resize(&self, limits: &Limits) -> Result<(), MemoryLimitError> {
        check_memory_limit("container", limits.memory, self.used())?;
        check_memory_limit(
            "pod",
            limits.shared.memory,
            self.pod.used.load(Ordering::Relaxed),
        )?;
        self.request.store(limits.memory_request, Ordering::Relaxed);
        self.limit
            .store(limits.memory.unwrap_or(UNLIMITED), Ordering::Relaxed);
        self.pod
            .limit
            .store(limits.shared.memory.unwrap_or(UNLIMITED), Ordering::Relaxed);
        if let Some(buffers) = self.buffers.get() {
            buffers.set_limit(self.buffer_limit());
        }
        Ok(())
    }

    /// The memory for the container's HTTP traffic. It comes on top of the guests' own, so that
    /// clients that do not read cannot get the container killed.
    pub(crate) fn buffers(&self) -> &Arc<Buffers> {
        self.buffers.get_or_init(|| {
            let buffers = Buffers::new(&self.node.spare, self.owner());
            buffers.set_limit(self.buffer_limit());
            buffers
        })
    }

    fn buffer_limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed).max(BUFFER_BYTES_MIN)
    }

    /// The container's pod, which ends when its sandbox is removed.
    pub(crate) fn owner(&self) -> &Owner {
        &self.pod.owner
    }

    /// The limit in bytes.
    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Ordering::Relaxed)).filter(|limit| *limit != UNLIMITED)
    }

    /// The lowest of the container's, the pod's and the node's limits, in bytes.
    pub(crate) fn tightest_limit(&self) -> u64 {
        let own = self.limit.load(Ordering::Relaxed);
        let pod = self.pod.limit.load(Ordering::Relaxed);
        own.min(pod).min(self.node.limit())
    }

    /// Returns whether the node has room for another instance of a service. Each of its `running`
    /// instances and the new one typically needs `bytes`.
    pub(crate) fn node_has_room(&self, bytes: u64, running: u32) -> bool {
        let used = self.used();
        let promised = used.max(u64::from(running) * bytes) + bytes;
        promised <= self.request.load(Ordering::Relaxed)
            || self.node.admits_instance(promised - used, running)
    }

    /// The bytes in use.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Allows the node to kill this container when memory for guests runs out. `kill` must only
    /// request termination, and must not wait for it.
    ///
    /// Without this call, the container is terminated only when one of its own allocations fails.
    pub(crate) fn on_kill(self: &Arc<Self>, kill: impl Fn() + Send + Sync + 'static) {
        if self.kill.set(Kill(Box::new(kill))).is_ok() {
            self.node.add(self);
        }
    }

    /// Why the node killed the container, if it did.
    pub(crate) fn killed(&self) -> Option<MemoryExceeded> {
        self.killed.get().copied()
    }

    fn kill(&self, cause: MemoryExceeded) {
        if let (Ok(()), Some(Kill(kill))) = (self.killed.set(cause), self.kill.get()) {
            kill();
        }
    }

    /// Returns the bytes that count toward the node's limit for guests.
    fn charged(&self) -> u64 {
        let borrowed = self.borrowed.load(Ordering::Relaxed);
        self.used().saturating_sub(borrowed)
    }

    /// Returns those bytes minus the request.
    fn excess(&self) -> i128 {
        i128::from(self.charged()) - i128::from(self.request.load(Ordering::Relaxed))
    }

    /// Charges the container and its pod, or neither.
    fn reserve(&self, bytes: u64) -> Result<(), MemoryExceeded> {
        let limit = self.limit.load(Ordering::Relaxed);
        if !reserve(&self.used, limit, bytes) {
            return Err(MemoryExceeded::Container { limit });
        }
        let limit = self.pod.limit.load(Ordering::Relaxed);
        if !reserve(&self.pod.used, limit, bytes) {
            self.used.fetch_sub(bytes, Ordering::Relaxed);
            return Err(MemoryExceeded::Pod { limit });
        }
        Ok(())
    }

    fn unreserve(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
        self.pod.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn grow(&self, bytes: u64, overdraws: bool) -> Result<(), MemoryExceeded> {
        self.reserve(bytes)?;
        let charged = self.node.charge(self, bytes, overdraws);
        charged.inspect_err(|_| self.unreserve(bytes))
    }

    /// Charges host memory that is held on behalf of the container's guests, until the returned
    /// guard is dropped.
    ///
    /// # Errors
    ///
    /// Fails if that would exceed a limit.
    pub(crate) fn hold(self: &Arc<Self>, bytes: usize) -> Result<Held, MemoryExceeded> {
        let bytes = bytes as u64;
        // Allow an overdraft: callers cannot wait for a killed guest to free its memory, and their
        // buffers are small.
        self.grow(bytes, true)?;
        Ok(Held {
            account: Arc::clone(self),
            bytes,
        })
    }

    fn shrink(&self, bytes: u64) {
        self.unreserve(bytes);
        self.node.release(bytes);
    }
}

/// Tracks the memory of one instance. Memories and tables never shrink, so the charge is released
/// only when this is dropped.
#[derive(Debug)]
pub(crate) struct InstanceMemory {
    account: Arc<MemoryAccount>,
    held: u64,
    /// The limit of this instance alone, in bytes.
    limit: u64,
    /// The meter of the call that the instance is handling.
    meter: Option<Arc<Meter>>,
    /// The part of `held` that is borrowed. `None` unless the instance is a library's.
    loan: Option<Arc<InstanceLoan>>,
    /// The part of `held` that the node has spared for requests. `None` unless the instance is one
    /// of those that a service creates for its clients.
    share: Option<RequestShare>,
    /// Whether the instance may grow even if the node has nothing to spare.
    pub(crate) is_for_probe: bool,
    /// Whether `held` counts in the container's [`Crowd`].
    is_in_crowd: bool,
    /// The size that the instance has last asked for.
    desired: u64,
    /// Whether the instance handles several requests, so that its size is not one request's fault.
    pub(crate) has_several_requests: bool,
    /// What earlier requests have added to `held`, which is not the current one's fault either.
    inherited: u64,
}

impl InstanceMemory {
    pub(crate) fn new(account: Arc<MemoryAccount>) -> Self {
        Self {
            account,
            held: 0,
            limit: UNLIMITED,
            meter: None,
            loan: None,
            share: None,
            is_for_probe: false,
            is_in_crowd: false,
            desired: 0,
            has_several_requests: false,
            inherited: 0,
        }
    }

    /// Marks a new instance as one of those that handle the container's calls.
    pub(crate) fn join_crowd(&mut self) {
        self.is_in_crowd = true;
    }

    /// Records that a request begins in an instance that had `first_bytes` when it was new.
    pub(crate) fn begin_request(&mut self, first_bytes: u64) {
        self.inherited = self.held.saturating_sub(first_bytes);
    }

    /// Makes the instance borrow whatever exceeds its container's request.
    pub(crate) fn borrow_for_calls(&mut self) {
        self.loan = Some(InstanceLoan::new(Arc::clone(&self.account)));
    }

    /// Lets the instance exceed its container's request only by what the node can spare.
    pub(crate) fn serve_clients(&mut self) {
        self.share = Some(RequestShare::new(Arc::clone(&self.account.node)));
    }

    /// Returns whether the node or another call needs the memory of this instance.
    pub(crate) fn is_needed(&self) -> bool {
        self.account.crowd.is_waiting()
            || self.share.as_ref().is_some_and(RequestShare::is_needed)
            || self.loan.as_ref().is_some_and(|loan| loan.is_needed())
    }

    /// Reports the instance's size to `meter`, now and whenever it grows.
    pub(crate) fn report_to(&mut self, meter: Option<Arc<Meter>>) {
        if let Some(loan) = &self.loan {
            loan.call.lock().clone_from(&meter);
        }
        self.meter = meter;
        self.report();
    }

    fn report(&self) {
        if let Some(meter) = &self.meter {
            meter.record_memory(self.held);
        }
    }

    /// Limits the memory of this instance, in addition to its container's limit.
    pub(crate) fn limit_to(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// Returns the size of the instance's memories and tables, in bytes.
    pub(crate) fn held(&self) -> u64 {
        self.held
    }

    fn grow(&mut self, bytes: usize) -> wasmtime::Result<bool> {
        let bytes = bytes as u64;
        self.desired = self.held.saturating_add(bytes);
        if self.desired > self.limit {
            return Err(wasmtime::Error::new(MemoryExceeded::Call {
                limit: self.limit,
            }));
        }
        // Return an error rather than `false`, so that the guest is terminated instead of seeing a
        // failed allocation.
        let excess = u64::try_from(self.account.excess() + i128::from(bytes)).unwrap_or(0);
        match (&self.loan, &mut self.share) {
            (Some(loan), _) if loan.bytes() > 0 || excess > 0 => loan.grow(bytes)?,
            (_, Some(share)) if excess > 0 => {
                // A request that is too large for its container is no matter of the node.
                let is_within_limit = self
                    .account
                    .limit()
                    .is_none_or(|limit| self.desired <= limit);
                if is_within_limit && !self.is_for_probe && !share.may_grow(bytes, excess) {
                    return Err(NoMemoryForCall::Node.into());
                }
                self.account.grow(bytes, false)?;
                share.grow(bytes.min(excess));
            }
            _ => self.account.grow(bytes, false)?,
        }
        if self.is_in_crowd {
            self.account.crowd.grow(bytes);
        }
        self.held += bytes;
        self.report();
        Ok(true)
    }

    /// Charges a memory or a table that grows from `current` to `desired` bytes. wasmtime creates
    /// each by growing it from nothing.
    fn resize(&mut self, current: usize, desired: usize) -> wasmtime::Result<bool> {
        let needs = self.held.saturating_add(desired as u64);
        match self.account.limit() {
            Some(limit) if current == 0 && needs > limit => {
                Err(wasmtime::Error::new(MemoryExceeded::AtStart {
                    limit,
                    needs,
                }))
            }
            _ => self.grow(desired.saturating_sub(current)),
        }
    }
}

impl Drop for InstanceMemory {
    fn drop(&mut self) {
        let borrowed = self.loan.as_ref().map_or(0, |loan| {
            let borrowed = loan.bytes().min(self.held);
            loan.shrink(borrowed);
            borrowed
        });
        self.account.shrink(self.held - borrowed);
        if self.is_in_crowd {
            self.account.crowd.shrink(self.held);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_of_a_container_share_its_limit_and_release_their_memory() {
        let node = Arc::new(NodeMemory::new(1_000));
        let account = Arc::new(MemoryAccount::new(Some(100), Arc::clone(&node)));
        let mut first = InstanceMemory::new(Arc::clone(&account));
        let mut second = InstanceMemory::new(Arc::clone(&account));
        assert!(first.grow(60).unwrap());
        assert!(second.grow(40).unwrap());
        let error = second.grow(1).unwrap_err();
        assert_eq!(
            error.downcast_ref(),
            Some(&MemoryExceeded::Container { limit: 100 })
        );
        drop(first);
        assert_eq!(account.used(), 40);
        assert!(second.grow(60).unwrap());
        assert_eq!(node.used.load(Ordering::Relaxed), 100);
        drop(second);
        assert_eq!(node.used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn containers_share_the_limit_of_their_pod_which_may_change_down_to_its_use() {
        let shared = |bytes| {
            let mut limits = Limits::default();
            limits.shared.memory = Some(bytes);
            limits
        };
        let pod = Arc::default();
        let node = Arc::new(NodeMemory::new(1_000));
        let [first, second] = [(); 2]
            .map(|()| MemoryAccount::in_pod(&shared(100), Arc::clone(&pod), Arc::clone(&node)));
        first.grow(80, false).unwrap();
        assert_eq!(
            second.grow(30, false),
            Err(MemoryExceeded::Pod { limit: 100 })
        );
        assert!(
            second
                .resize(&shared(79))
                .unwrap_err()
                .to_string()
                .contains("below current usage (80)")
        );
        first.resize(&shared(110)).unwrap();
        assert_eq!(second.grow(30, false), Ok(()));
    }

    #[test]
    fn the_node_has_a_limit_for_all_containers_together() {
        let node = Arc::new(NodeMemory::new(100));
        let account = |node: &Arc<NodeMemory>| Arc::new(MemoryAccount::new(None, Arc::clone(node)));
        let mut first = InstanceMemory::new(account(&node));
        let mut second = InstanceMemory::new(account(&node));
        assert!(first.grow(80).unwrap());
        let error = second.grow(30).unwrap_err();
        assert_eq!(
            error.downcast_ref(),
            Some(&MemoryExceeded::Node { limit: 100 })
        );
        assert_eq!(second.account.used(), 0);
    }
}
