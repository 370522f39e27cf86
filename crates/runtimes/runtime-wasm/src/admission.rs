//! Decides when a call may begin, and in which instance. A call is a function call to a library, an
//! HTTP request to a service, or a trigger's message.
//!
//! Callers decide how many calls arrive, so they must not decide how much memory a container uses.
//! A call therefore gets a new instance only while the container's limit and the node
//! (`memory/requests.rs`) have room for it. Otherwise
//! it waits in a bounded queue (`pool.rs`), and is refused if that is full or the wait is too long.
//! Dropping a call's future takes it out of the queue.
//!
//! The room for an instance is an estimate: twice what recent calls have needed. If running calls
//! outgrow the limit anyway, they wait for each other (`memory/crowd.rs`). Calls that have
//! stopped growing, such as streams, count only with what they use.
//!
//! An instance of a WASI 0.3 service keeps its slot for life, and takes further requests meanwhile
//! (`http/reuse.rs`). Any other instance has a slot only during a call (`instance.rs`).

pub(crate) mod instance;
pub(crate) mod job;
pub(crate) mod pool;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_api::annotations::calls::InstanceReuse;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use self::instance::{LiveInstance, NewInstance, Start};
use self::pool::{CALLS_MAX, Capacity, Pool, Rejection, Turn};
use crate::container::Container;
use crate::memory::MemoryAccount;
use crate::memory::permits::{InstanceShortage, Instances, Permit};
use crate::meter::Meter;
use crate::programs::private_pool::{PoolKeeper, PrivateSlot};
use crate::programs::program::Code;
use crate::shared::Shared;

/// How many bytes an instance without a memory limit may grow before the node replaces it.
const GROWTH_MAX: u64 = 256 << 20;
/// How often a pool drops the instances that no call has used since the last time.
const POOLED_IDLE_MAX: Duration = Duration::from_secs(10);
/// How often the first waiting call looks for room. The pool is not told when the limit rises, or
/// when another component of an application frees memory.
const ROOM_RETRY: Duration = Duration::from_millis(250);
/// After this many retries without growth, the running calls are assumed to need no more memory. A
/// call that waits for a backend before it allocates must not look like that too soon.
const SETTLED_RETRIES: u32 = 8;
/// The weight of the latest call in the average need is one divided by this.
const AVERAGED_CALLS: u64 = 4;

/// What the node assumes an instance to need until it has seen one.
const UNKNOWN_INSTANCE_BYTES: u64 = 2 << 20;

/// A pooled instance is replaced once the host holds this many bytes for handles that it has kept.
const LEAKED_BYTES_MAX: u64 = 1 << 20;

const SHARED_DROPPED: &str =
    "the node needs the memory of the shared instance; the next call gets a new one";

/// The instances of one program, and the calls that wait for them.
pub(crate) struct Admission {
    pub(crate) reuse: InstanceReuse,
    /// The memory limit of each instance. It takes the place of the estimate.
    instance_memory: Option<u64>,
    pub(crate) pool: Pool<LiveInstance>,
    /// Set when the program is known, because the weight of an instance depends on it.
    instances: OnceLock<Arc<Instances>>,
    /// The average memory that recent calls have needed, or 0 before the first instance exists.
    typical_bytes: AtomicU64,
    /// The size of the latest new instance.
    first_bytes: AtomicU64,
    plateau: Mutex<Plateau>,
    private_pool: PoolKeeper,
}

/// The most memory that was in use since a call last left the queue, and for how many retries that
/// has not risen.
#[derive(Default)]
struct Plateau {
    bytes: u64,
    retries: u32,
}

impl Plateau {
    /// Counts a retry. Returns `true` once for every [`SETTLED_RETRIES`] without growth.
    fn has_settled(&mut self, used_bytes: u64) -> bool {
        if used_bytes > self.bytes {
            self.bytes = used_bytes;
            self.retries = 0;
        }
        self.retries = (self.retries + 1) % SETTLED_RETRIES;
        self.retries == 0
    }
}

/// How a call waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) turn: Turn,
    /// How many calls it counts as toward the queue's limit.
    pub(crate) weight: u32,
    pub(crate) patience: Duration,
}

/// Why a call has not begun.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAdmitted {
    #[error("the container has too many calls")]
    Full,
    #[error("the container had no free instance for {0:.1?}")]
    TimedOut(Duration),
    #[error("the container had no free instance for {0:.1?}: {1}")]
    NoPermit(Duration, InstanceShortage),
    #[error("the container is terminating")]
    Closed,
    #[error("{0}")]
    NoCode(wasmtime::Error),
}

impl NotAdmitted {
    /// Returns whether the cause is the container's load.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, Self::Full | Self::TimedOut(_) | Self::NoPermit(..))
    }
}

impl From<Rejection> for NotAdmitted {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Full => Self::Full,
            Rejection::Closed => Self::Closed,
        }
    }
}

/// A call with a slot and an instance to run in.
pub(crate) struct Admitted {
    pub(crate) start: Start,
    pub(crate) slot: Slot,
}

/// One of a pool's slots, which is freed when this is dropped.
pub(crate) struct Slot {
    admission: Arc<Admission>,
    /// What earlier calls have added to the instance's memory.
    inherited_bytes: u64,
    /// The instance that goes back to the pool with the slot.
    reusable: Option<LiveInstance>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.admission.pool.release(self.reusable.take());
    }
}

impl Slot {
    /// Takes over a slot that the pool has just handed out.
    fn new(admission: &Arc<Admission>) -> Self {
        Self {
            admission: Arc::clone(admission),
            inherited_bytes: 0,
            reusable: None,
        }
    }

    fn with(mut self, start: Start) -> Admitted {
        if let Start::Idle(idle) = &start {
            self.inherited_bytes = idle.held_bytes.saturating_sub(idle.first_bytes);
        }
        Admitted { start, slot: self }
    }

    /// Frees the slot of a call that has ended. A failed call has no instance to give back.
    pub(crate) fn finish(
        mut self,
        container: &Container,
        meter: &Meter,
        instance: Option<LiveInstance>,
    ) {
        let need = meter.peak_memory().saturating_sub(self.inherited_bytes);
        self.admission.record_need(need);
        self.reusable = instance.filter(|instance| self.admission.can_reuse(container, instance));
    }
}

/// A write would take the cache line from the other threads that make calls.
fn store_if_changed(atomic: &AtomicU64, value: u64) {
    if atomic.load(Ordering::Relaxed) != value {
        atomic.store(value, Ordering::Relaxed);
    }
}

impl Admission {
    pub(crate) fn new(reuse: InstanceReuse, instance_memory: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            reuse,
            instance_memory,
            pool: Pool::new(),
            instances: OnceLock::new(),
            typical_bytes: AtomicU64::new(0),
            first_bytes: AtomicU64::new(0),
            plateau: Mutex::default(),
            private_pool: PoolKeeper::default(),
        })
    }

    /// Sets the permits for the instances. Call this before [`Self::open`].
    pub(crate) fn draw_on(&self, instances: Arc<Instances>) {
        self.instances.get_or_init(|| instances);
    }

    pub(crate) fn instances(&self) -> &Instances {
        self.instances.get().expect("the program has started")
    }

    /// Starts admitting up to `capacity` calls. `first` is kept only if all calls share it.
    pub(crate) fn open(&self, capacity: Capacity, first: Option<LiveInstance>) {
        if self.reuse == InstanceReuse::Shared {
            let one = Capacity {
                slots: 1,
                active: 1,
            };
            return self.pool.open(one, first);
        }
        // A node may start thousands of libraries at once, and call only a few.
        drop(first);
        self.pool.open(capacity, None);
    }

    /// Returns the admission of a service or a trigger, which is open at once.
    pub(crate) fn of_handler(reuse: InstanceReuse, instances: &Arc<Instances>) -> Arc<Self> {
        let admission = Self::new(reuse, None);
        admission.draw_on(Arc::clone(instances));
        // Unlike calls, requests may compute for long, so a few must not keep the others out.
        let capacity = Capacity {
            slots: CALLS_MAX,
            active: CALLS_MAX,
        };
        admission.open(capacity, None);
        admission
    }

    /// Returns why a call would have to wait for the node's instances, if it would.
    pub(crate) fn instance_shortage(&self) -> Option<InstanceShortage> {
        let instances = self.instances.get()?;
        let needs_none = self.reuse == InstanceReuse::Shared && instances.has_any();
        (!needs_none && instances.are_exhausted()).then(|| instances.shortage())
    }

    /// Admits a call if that needs no waiting.
    pub(crate) fn try_admit(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        container: &Arc<Container>,
        turn: Turn,
    ) -> Option<Admitted> {
        let has_room = |running: u32| self.has_room(container, running);
        let idle = self.pool.try_admit(turn, &has_room).ok()?;
        let slot = Slot::new(self);
        if let Some(idle) = idle {
            return Some(slot.with(Start::Idle(idle)));
        }
        let code = container.program().loaded_code()?;
        let permit = self.instances().try_acquire()?;
        let start = Start::New(self.new_instance(shared, container, code, permit));
        Some(slot.with(start))
    }

    /// Waits in the queue until a call is admitted.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        container: &Arc<Container>,
        wait: Wait,
    ) -> Result<Admitted, NotAdmitted> {
        let backlog = &container.observer().backlog;
        let _queued = backlog.enter();
        let admitted = timeout(wait.patience, self.queue(shared, container, wait)).await;
        let admitted = admitted.unwrap_or_else(|_| {
            Err(match self.instance_shortage() {
                Some(shortage) => NotAdmitted::NoPermit(wait.patience, shortage),
                None => NotAdmitted::TimedOut(wait.patience),
            })
        });
        if admitted.as_ref().is_err_and(NotAdmitted::is_overload) {
            backlog.count_shed();
        }
        admitted
    }

    async fn queue(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        container: &Arc<Container>,
        wait: Wait,
    ) -> Result<Admitted, NotAdmitted> {
        let memory = &container.account.memory;
        let ticket = self.pool.enqueue(wait.weight, wait.turn).await?;
        let mut fits_anyway = false;
        let idle = loop {
            let has_room = |running: u32| {
                fits_anyway && self.node_has_room(container, running)
                    || self.has_room(container, running)
            };
            if let Ok(admitted) = timeout(ROOM_RETRY, ticket.admit(&has_room)).await {
                break admitted?;
            }
            fits_anyway = self.fits_beside_settled_calls(memory);
        };
        *self.plateau.lock() = Plateau::default();
        let slot = Slot::new(self);
        if let Some(idle) = idle {
            return Ok(slot.with(Start::Idle(idle)));
        }
        let code = shared.compiler.load(container.program()).await;
        let code = code.map_err(|error| NotAdmitted::NoCode(error.into()))?;
        let start = tokio::select! {
            biased;
            idle = ticket.idle_instance() => Start::Idle(idle?),
            permit = self.instances().acquire() => {
                let permit = permit.ok_or(NotAdmitted::Closed)?;
                Start::New(self.new_instance(shared, container, code, permit))
            }
        };
        Ok(slot.with(start))
    }

    /// Prepares a new instance, in the private pool if there is one with room.
    pub(crate) fn new_instance(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        container: &Arc<Container>,
        code: Arc<Code>,
        permit: Permit,
    ) -> NewInstance {
        let private_slot = self.private_pool.take_slot();
        NewInstance {
            admission: Arc::clone(self),
            shared: Arc::clone(shared),
            container: Arc::clone(container),
            code: private_slot.as_ref().map_or(code, PrivateSlot::code),
            permit,
            private_slot,
            is_for_probe: false,
        }
    }

    /// Keeps the pages of a handler's new instances resident while it creates many.
    pub(crate) async fn keep_private_pool(&self, shared: &Shared, container: &Container) -> ! {
        // An application has no program of its own.
        let Some(program) = container.current_program() else {
            std::future::pending::<!>().await
        };
        let owner = container.account.memory.owner();
        let typical_bytes = || self.typical_bytes.load(Ordering::Relaxed);
        self.private_pool
            .run(&shared.compiler, program, owner, &typical_bytes)
            .await
    }

    /// Returns whether a new instance fits beside those of `running` calls, with room for all to
    /// grow.
    fn has_room(&self, container: &Container, running: u32) -> bool {
        // A call that would run alone cannot wait for any other to free the container's memory.
        (running == 0 || self.container_has_room(&container.account.memory, running))
            && self.node_has_room(container, running)
    }

    fn node_has_room(&self, container: &Container, running: u32) -> bool {
        let typical = match self.typical_bytes.load(Ordering::Relaxed) {
            0 => UNKNOWN_INSTANCE_BYTES,
            bytes => bytes,
        };
        let memory = &container.account.memory;
        // A library's instances borrow their memory, and wait for it within their call's timeout.
        container.is_library || memory.node_has_room(typical, running)
    }

    fn container_has_room(&self, memory: &MemoryAccount, running: u32) -> bool {
        let running = u64::from(running);
        if let Some(each) = self.instance_memory {
            return memory.limit().is_none_or(|limit| running < limit / each);
        }
        let each = 2 * self.typical_bytes.load(Ordering::Relaxed);
        // Until the first instance exists, nobody knows how many fit.
        if each == 0 || memory.crowd.is_waiting() {
            return false;
        }
        let promised = memory.used().max(running.saturating_mul(each));
        promised.saturating_add(each) <= memory.tightest_limit()
    }

    /// Returns whether the running calls have stopped growing, and a typical one fits beside what
    /// they use. They then also lower the estimate, as they would by ending, because they may never.
    fn fits_beside_settled_calls(&self, memory: &MemoryAccount) -> bool {
        let used = memory.used();
        let is_estimated = self.instance_memory.is_none() && !memory.crowd.is_waiting();
        if !is_estimated || !self.plateau.lock().has_settled(used) {
            return false;
        }
        let each = used / self.pool.size().max(1);
        if each < self.typical_bytes.load(Ordering::Relaxed) {
            self.record_need(each);
        }
        let typical = self.typical_bytes.load(Ordering::Relaxed);
        // Streams must not fill the limit, or the probes would fail.
        let for_probe = 2 * self.first_bytes.load(Ordering::Relaxed);
        typical > 0 && used + typical + for_probe <= memory.tightest_limit()
    }

    /// Notes the size of a new instance, which is the estimate until a call has ended.
    pub(crate) fn record_first_size(&self, bytes: u64) {
        // A component may have no memory at all.
        let bytes = bytes.max(1);
        store_if_changed(&self.first_bytes, bytes);
        if self.typical_bytes.load(Ordering::Relaxed) < bytes
            && self.typical_bytes.fetch_max(bytes, Ordering::Relaxed) == 0
        {
            self.pool.reconsider();
        }
    }

    /// Notes how many bytes a call would have needed in a new instance.
    pub(crate) fn record_need(&self, bytes: u64) {
        // A call that failed before it had an instance says nothing.
        if bytes > 0 {
            // An update that is lost to another thread makes no difference to an average.
            let typical = self.typical_bytes.load(Ordering::Relaxed);
            let typical = typical - typical / AVERAGED_CALLS + bytes.div_ceil(AVERAGED_CALLS);
            store_if_changed(&self.typical_bytes, typical);
        }
    }

    /// Drops the instances that have been idle for long, or whose memory is needed.
    pub(crate) async fn drop_idle_instances(&self, container: &Container) -> ! {
        tokio::select! {
            biased;
            never = self.shrink() => never,
            never = self.make_room(container) => never,
        }
    }

    /// No timer runs while there are no idle instances.
    async fn shrink(&self) -> ! {
        if self.reuse != InstanceReuse::Pooled {
            std::future::pending::<!>().await;
        }
        loop {
            self.pool.has_idle().await;
            while self.pool.sweep() {
                sleep(POOLED_IDLE_MAX).await;
            }
        }
    }

    async fn make_room(&self, container: &Container) -> ! {
        loop {
            container.account.memory.loans.shortage.notified().await;
            if self.pool.drop_idle() && self.reuse == InstanceReuse::Shared {
                container.stderr().line(SHARED_DROPPED);
            }
        }
    }

    /// Returns whether the next call should get this instance.
    fn can_reuse(&self, container: &Container, instance: &LiveInstance) -> bool {
        let is_wanted = match self.reuse {
            // Dropping instances of outdated code moves the pool over to the optimized code.
            InstanceReuse::Pooled => {
                container.program().is_current(&instance.code)
                    && instance.may_stay
                    && !instance.is_needed
                    && !self.instances().are_scarce()
            }
            InstanceReuse::Shared if instance.is_needed => {
                container.stderr().line(SHARED_DROPPED);
                false
            }
            InstanceReuse::Shared => true,
            _ => false,
        };
        if !is_wanted {
            return false;
        }
        // A library's caller may keep resources in an instance on purpose.
        let kept_bytes = if container.is_library {
            Some(0)
        } else {
            instance.kept_bytes()
        };
        if self.retires(
            container,
            instance.first_bytes,
            instance.held_bytes,
            kept_bytes.unwrap_or(0),
        ) {
            return false;
        }
        let has_leftovers = kept_bytes.is_none();
        if has_leftovers && self.reuse == InstanceReuse::Shared {
            let line = "the shared instance has leaked resources; the next call gets a new one";
            container.stderr().line(line);
        }
        !has_leftovers
    }

    /// Returns half of the room that an instance has to grow, in bytes.
    pub(crate) fn growth_max(&self, container: &Container, first_bytes: u64) -> u64 {
        let limit = container.account.memory.limit();
        let share = limit.map(|limit| limit / self.pool.size().max(1));
        let memory_limit = self.instance_memory.into_iter().chain(share).min();
        memory_limit.map_or(GROWTH_MAX, |limit| limit.saturating_sub(first_bytes) / 2)
    }

    /// Returns whether an instance must take no more calls, because it has grown too much. The host
    /// holds `kept_bytes` for its handles. For a shared instance, the log says so.
    pub(crate) fn retires(
        &self,
        container: &Container,
        first_bytes: u64,
        held_bytes: u64,
        kept_bytes: u64,
    ) -> bool {
        if self.reuse == InstanceReuse::Pooled && kept_bytes > LEAKED_BYTES_MAX {
            return true;
        }
        let held_bytes = held_bytes + kept_bytes;
        let growth_max = self.growth_max(container, first_bytes);
        let has_outgrown = held_bytes.saturating_sub(first_bytes) > growth_max;
        if has_outgrown && self.reuse == InstanceReuse::Shared {
            container.stderr().line(&format!(
                "the shared instance has grown to {held_bytes} bytes; the next call gets a new one"
            ));
        }
        has_outgrown
    }
}
