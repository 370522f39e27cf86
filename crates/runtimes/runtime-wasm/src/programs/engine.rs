//! wasmtime's engines, with and without concurrent calls and instruction counting.

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use coracle_runtime::budget::{Budget, Resource};
use parking_lot::Mutex;
use wasmtime::{Enabled, PoolingAllocationConfig, ResourcesRequired, Strategy};

use crate::compiler::error::EngineError;
use crate::compiler::proposals::Calls;
use crate::compiler::settings::{Settings, Target};
use crate::cpu::slices::{Metering, Slicing};
use crate::guest::Guest;
use crate::interfaces::{Interfaces, LinkKey};
use crate::linker::Linkers;
use crate::memory::MEMORIES_MAX;
use crate::memory::permits::INSTANCES;
use crate::programs::program::Program;
use crate::recent::Recent;

const WASM_PAGE_BYTES: u64 = 64 << 10;
/// The number of tables that a pool has for each guest, and that one core module may have.
const TABLES_PER_GUEST: u32 = 4;
/// The number of stacks that a pool has for each guest with concurrent calls. A blocked task keeps
/// one, and wasmtime needs another to continue.
const STACKS_PER_CONCURRENT_GUEST: u32 = 2;
/// The maximum number of elements in a table. Go uses one per function, so a large program exceeds
/// wasmtime's default of 20,000.
const TABLE_ELEMENTS_MAX: usize = 200_000;
/// The limit on wasmtime's own data for one instance, which includes 32 bytes per function in a
/// table.
const INSTANCE_BYTES_MAX: usize = 8 << 20;
/// How many of the bytes that a guest has written to a pooled memory or table are reset in place.
/// The rest is returned to the operating system, and costs the next guest a fault for each page.
/// This is enough for the stack, the data and the first 64 KiB of heap of a Rust program.
const KEEP_WRITTEN_BYTES: usize = 128 << 10;
/// The same for a memory in a private pool (`private_pool.rs`). A page of Jinja writes 2 MiB. A page
/// that any instance has written is reset after every later one too, so more would not always help.
const PRIVATE_KEEP_BYTES_MAX: u64 = 8 << 20;
/// The number of instances in a private pool. wasmtime divides 128 or more tables among its threads,
/// and the instances would then touch more slots than they use at once.
pub(super) const PRIVATE_SLOTS_MAX: u32 = 31;
/// The number of private pools on a node. Each has an engine, whose epoch every tick advances.
const PRIVATE_POOLS_MAX: u64 = 32;
/// What is reset in place if the kernel cannot tell which pages were written. wasmtime then resets the first
/// bytes, whether or not the guest has used them.
const KEEP_FIRST_BYTES: usize = 64 << 10;
/// How much of a pooled stack is zeroed in place. Every instance pays for all of it.
const KEEP_STACK_BYTES: usize = 32 << 10;
/// The number of freed slots, in each shard of a pool, that stay prepared for the program that last
/// used them. Any other program has to map its data first.
const WARM_SLOTS_PER_SHARD: u32 = 32;
/// wasmtime gives a pool one shard for each CPU, up to this many.
const SHARDS_MAX: usize = 16;
/// The maximum number of instances in all pools of a node together. Even unused, each takes 4 GiB
/// of address space and two of the 65,530 memory mappings that Linux allows by default. So does
/// each further stack, which therefore counts as an instance.
const POOLED_INSTANCES_MAX: u32 = 20_000;
/// If more of a pool's free slots have been used, its engine is dropped with its last program.
const USED_SLOTS_MAX: u32 = 32;
/// The maximum number of instances if the pool's address space cannot be reserved.
const UNPOOLED_INSTANCES_MAX: u32 = 200;
/// An engine, with linkers for everything that guests may import.
pub(crate) struct Flavor {
    target: Target,
    pub(crate) modules: wasmtime::Linker<Guest>,
    pub(crate) components: wasmtime::component::Linker<Guest>,
    /// The interfaces that guests may call. The linker may define others too.
    pub(crate) offered: Vec<String>,
}

impl std::ops::Deref for Flavor {
    type Target = Target;

    fn deref(&self) -> &Target {
        &self.target
    }
}

impl fmt::Debug for Flavor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flavor")
            .field("compatibility", &self.compatibility)
            .finish_non_exhaustive()
    }
}

/// An engine that is created on first use. Whoever creates it holds the lock meanwhile.
type LazyFlavor = Mutex<FlavorState>;

#[derive(Debug, Default)]
enum FlavorState {
    #[default]
    Absent,
    Kept(Arc<Flavor>),
    /// A pooled engine that only its programs keep alive.
    Released {
        flavor: Weak<Flavor>,
        stacks: u32,
    },
    Failed(EngineError),
}

/// Two engines that differ only in their support for concurrent calls.
#[derive(Debug, Default)]
struct ByCalls {
    single: LazyFlavor,
    concurrent: LazyFlavor,
}

impl ByCalls {
    fn of(&self, calls: Calls) -> &LazyFlavor {
        match calls {
            Calls::Single => &self.single,
            Calls::Concurrent => &self.concurrent,
        }
    }
}

/// The engines of inline runtimes. They have no pools and no ticker, so they hold nothing that
/// belongs to one node.
static INLINE_FLAVORS: Recent<FlavorsKey, Flavors> = Recent::new();

/// The settings that the engines of inline runtimes can differ in.
#[derive(Debug, PartialEq, Eq)]
struct FlavorsKey {
    stack_bytes: usize,
    interfaces: Vec<LinkKey>,
}

/// Each engine is created on first use, because reserving a pool takes milliseconds that would
/// delay startup.
#[derive(Debug, Default)]
struct Flavors {
    plain: ByCalls,
    /// For containers that ask for fuel.
    metered: ByCalls,
    /// For the other containers under virtual time.
    timed: ByCalls,
    /// The counterparts of `plain` and `timed` for quick code.
    quick_plain: ByCalls,
    quick_timed: ByCalls,
    /// The commands and services that were built for these engines under virtual time.
    programs: Recent<ProgramKey, SharedProgram>,
}

/// Everything besides the engines that decides how a program is built under virtual time.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProgramKey {
    /// The key of the stored code.
    pub(super) code: String,
    pub(super) metering: Metering,
    pub(super) quick_start: bool,
    /// Where the runtime stores code. Each directory must get its copy, for later processes.
    pub(super) code_dir: Option<PathBuf>,
}

/// Whoever builds the program holds the lock meanwhile.
pub(super) type SharedProgram = Mutex<Option<Arc<Program>>>;

/// The node's engines.
#[derive(Debug)]
pub(crate) struct Engines {
    flavors: Arc<Flavors>,
    max_instances: u32,
    /// The number of instances that the pools so far have room for.
    pooled_instances: AtomicU32,
    stack_bytes: usize,
    instances: Budget,
    pub(super) private_pools: Budget,
    slicing: Slicing,
    pub(crate) interfaces: Interfaces,
}

impl Engines {
    pub(crate) fn new(
        max_instances: u32,
        stack_bytes: usize,
        slicing: Slicing,
        interfaces: Interfaces,
    ) -> Self {
        Self {
            flavors: Arc::default(),
            max_instances,
            pooled_instances: AtomicU32::new(0),
            stack_bytes,
            instances: Budget::new(INSTANCES, max_instances.into()),
            private_pools: Budget::new(Resource::counted("private pools"), PRIVATE_POOLS_MAX),
            slicing,
            interfaces,
        }
    }

    /// Uses the same engines and linkers as the other inline runtimes with these settings.
    pub(crate) fn share_within_process(&mut self) {
        self.flavors = INLINE_FLAVORS.entry(FlavorsKey {
            stack_bytes: self.stack_bytes,
            interfaces: self.interfaces.link_keys(),
        });
    }

    /// Returns the place of a program that all users of these engines share.
    pub(super) fn shared_program(&self, key: ProgramKey) -> Arc<SharedProgram> {
        self.flavors.programs.entry(key)
    }

    /// Returns the budget of live instances.
    pub(crate) fn instances(&self) -> Budget {
        self.instances.clone()
    }

    /// Returns the engine for this kind of guest. Fails if wasmtime cannot run on this machine.
    pub(crate) fn flavor(
        &self,
        metering: Metering,
        calls: Calls,
    ) -> Result<Arc<Flavor>, EngineError> {
        let unpooled = || Flavor::new(None, metering, calls, Strategy::Cranelift, self);
        let pooled = || self.start_pooled(metering, calls);
        match metering {
            Metering::Off => self.once(self.flavors.plain.of(calls), pooled),
            // Under virtual time, a process starts many small clusters. A pool for each would take
            // longer than their guests.
            Metering::On if self.slicing.is_by_fuel() => {
                self.once(self.flavors.metered.of(calls), unpooled)
            }
            Metering::On => self.once(self.flavors.metered.of(calls), pooled),
            Metering::Virtual => self.once(self.flavors.timed.of(calls), unpooled),
        }
    }

    /// Returns the engine that compiles with Winch. It has no pool, because it creates instances
    /// only in tests or until the optimized code is ready.
    pub(crate) fn quick(
        &self,
        metering: Metering,
        calls: Calls,
    ) -> Result<Arc<Flavor>, EngineError> {
        let start = || Flavor::new(None, metering, calls, Strategy::Winch, self);
        match metering {
            Metering::Off => self.once(self.flavors.quick_plain.of(calls), start),
            Metering::Virtual => self.once(self.flavors.quick_timed.of(calls), start),
            Metering::On => Err(EngineError::FuelNeedsCranelift),
        }
    }

    /// Returns a new engine for the same code as `shared`. Its small pool keeps up to `keep_bytes` of
    /// each memory resident.
    pub(super) fn private(
        &self,
        shared: &Flavor,
        keep_bytes: u64,
    ) -> wasmtime::Result<Arc<Flavor>> {
        let Settings {
            metering, calls, ..
        } = shared.settings;
        let mut pool = pooling(PRIVATE_SLOTS_MAX, calls);
        // There is only one program, so a used slot is always better than a new one.
        pool.linear_memory_keep_resident(keep_bytes as usize)
            .max_unused_warm_slots(0);
        let flavor = Flavor::new(Some(pool), metering, calls, Strategy::Cranelift, self)?;
        self.slicing.add(&flavor.engine);
        Ok(Arc::new(flavor))
    }

    fn once(
        &self,
        flavor: &LazyFlavor,
        start: impl FnOnce() -> wasmtime::Result<Flavor>,
    ) -> Result<Arc<Flavor>, EngineError> {
        let mut state = flavor.lock();
        match &*state {
            FlavorState::Absent => {}
            FlavorState::Kept(flavor) => return Ok(Arc::clone(flavor)),
            FlavorState::Released { flavor, stacks } => {
                if let Some(flavor) = flavor.upgrade() {
                    return Ok(flavor);
                }
                self.pooled_instances.fetch_sub(*stacks, Ordering::Relaxed);
            }
            FlavorState::Failed(error) => return Err(error.clone()),
        }
        match start() {
            Ok(flavor) => {
                self.slicing.add(&flavor.engine);
                let flavor = Arc::new(flavor);
                *state = FlavorState::Kept(Arc::clone(&flavor));
                Ok(flavor)
            }
            Err(error) => {
                let error = EngineError::Unsupported(Arc::new(error));
                *state = FlavorState::Failed(error.clone());
                Err(error)
            }
        }
    }

    /// Lets each engine whose pool has grown large be dropped with its last program.
    ///
    /// A free slot keeps some pages for its next instance, and wasmtime returns those only with the
    /// whole pool. The next program gets a new engine.
    pub(super) fn release_large_pools(&self) {
        let Flavors { plain, metered, .. } = &*self.flavors;
        for calls in [Calls::Single, Calls::Concurrent] {
            for flavors in [plain, metered] {
                // Do not wait for an engine that is being created, whose pool is empty anyway.
                if let Some(mut state) = flavors.of(calls).try_lock()
                    && let FlavorState::Kept(flavor) = &*state
                    && flavor.used_slots() > USED_SLOTS_MAX
                {
                    *state = FlavorState::Released {
                        flavor: Arc::downgrade(flavor),
                        stacks: pooled_stacks(self.max_instances, calls),
                    };
                }
            }
        }
    }

    fn start_pooled(&self, metering: Metering, calls: Calls) -> wasmtime::Result<Flavor> {
        let start = |pool| Flavor::new(pool, metering, calls, Strategy::Cranelift, self);
        let pool = self.next_pool(calls).map(|size| pooling(size, calls));
        start(pool).or_else(|error| {
            tracing::warn!(%error, "no pool of Wasm instances: fewer can run, and they start slower");
            let limit = self.max_instances.min(UNPOOLED_INSTANCES_MAX);
            self.instances.set_limit(limit.into());
            start(None)
        })
    }

    /// Returns the size of another pool, or `None` if the engine has to do without one.
    fn next_pool(&self, calls: Calls) -> Option<u32> {
        // wasmtime commits all tables of a pool at once. Windows does not overcommit, so an idle
        // pool would take gigabytes.
        if cfg!(windows) {
            return None;
        }
        let size = self.max_instances;
        let stacks = pooled_stacks(size, calls);
        let add = |total| Some(total + stacks).filter(|total| *total <= POOLED_INSTANCES_MAX);
        let pooled = &self.pooled_instances;
        let reserved = pooled.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if reserved.is_err() {
            tracing::info!("no room for another pool of Wasm instances: some guests start slower");
            return None;
        }
        Some(size)
    }
}

impl Flavor {
    fn new(
        pool: Option<PoolingAllocationConfig>,
        metering: Metering,
        calls: Calls,
        compiler: Strategy,
        engines: &Engines,
    ) -> wasmtime::Result<Self> {
        let interfaces = &engines.interfaces;
        let is_virtual = engines.slicing.is_by_fuel();
        let settings = Settings {
            metering,
            calls,
            is_quick: compiler == Strategy::Winch,
            is_virtual,
            stack_bytes: engines.stack_bytes,
        };
        let target = Target::new(settings, pool)?;
        let engine = &target.engine;
        // The guests of unit tests import nothing, and linking WASI takes long to compile. rustc
        // would still spend half of that time on a branch behind `cfg!`.
        #[cfg(test)]
        let linkers = Linkers::empty(engine);
        #[cfg(not(test))]
        let linkers = if is_virtual {
            Linkers::new(engine, calls, interfaces)?.for_virtual_time(calls)?
        } else {
            Linkers::new(engine, calls, interfaces)?
        };
        Ok(Self {
            target,
            modules: linkers.modules,
            components: linkers.components,
            offered: interfaces.offered(),
        })
    }

    /// Returns how many bytes of a memory of this size a private pool should keep resident, or `None`
    /// if this engine's instances would gain nothing from one.
    pub(super) fn private_keep_bytes(&self, memory_bytes: u64) -> Option<u64> {
        // Quick code has no pool. Without the scan, wasmtime would reset unwritten pages too.
        let gains = self.engine.pooling_allocator_metrics().is_some()
            && PoolingAllocationConfig::is_pagemap_scan_available()
            && memory_bytes > KEEP_WRITTEN_BYTES as u64;
        let whole_pages = memory_bytes.next_multiple_of(WASM_PAGE_BYTES);
        gains.then(|| whole_pages.min(PRIVATE_KEEP_BYTES_MAX))
    }

    /// Returns how many of the pool's free slots have been used, or 0 without a pool.
    ///
    /// wasmtime also reports their resident bytes, but counts a memory as empty once its module
    /// is dropped, although the pages stay.
    fn used_slots(&self) -> u32 {
        let pool = self.engine.pooling_allocator_metrics();
        pool.map_or(0, |pool| {
            pool.unused_warm_memories().max(pool.unused_warm_stacks())
        })
    }
}

/// Configures a pool. Freeing an instance takes two system calls: one finds the pages that it has
/// written, and one releases the deep part of its stack.
///
/// wasmtime could batch such releases, but then the memory of a guest that has exited would stay in
/// use until enough others have followed.
fn pooling(instances: u32, calls: Calls) -> PoolingAllocationConfig {
    // Linux 6.7 and later report which pages a guest wrote, so only those need clearing.
    let keep_resident = if PoolingAllocationConfig::is_pagemap_scan_available() {
        KEEP_WRITTEN_BYTES
    } else {
        KEEP_FIRST_BYTES
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let shards = cores.min(SHARDS_MAX) as u32;
    let mut pool = PoolingAllocationConfig::new();
    // Core instances take no slots, and their size is limited for each guest. A limit on their
    // total would only let one guest exhaust it for all others.
    pool.total_core_instances(u32::MAX)
        .total_component_instances(instances)
        .total_memories(instances)
        .total_tables(instances.saturating_mul(TABLES_PER_GUEST))
        .total_stacks(pooled_stacks(instances, calls))
        .total_gc_heaps(instances)
        .max_memories_per_module(MEMORIES_MAX)
        .max_tables_per_module(TABLES_PER_GUEST)
        .table_elements(TABLE_ELEMENTS_MAX)
        .max_core_instance_size(INSTANCE_BYTES_MAX)
        .max_component_instance_size(INSTANCE_BYTES_MAX)
        .max_unused_warm_slots(WARM_SLOTS_PER_SHARD * shards)
        .linear_memory_keep_resident(keep_resident)
        .table_keep_resident(keep_resident)
        .async_stack_keep_resident(KEEP_STACK_BYTES)
        .pagemap_scan(Enabled::Auto);
    pool
}

/// Returns the most bytes that stay resident in a slot of a private pool.
pub(super) fn private_slot_bytes(keep_bytes: u64) -> u64 {
    let tables = TABLES_PER_GUEST as usize * KEEP_WRITTEN_BYTES;
    let stacks = STACKS_PER_CONCURRENT_GUEST as usize * KEEP_STACK_BYTES;
    keep_bytes + (tables + stacks) as u64
}

fn pooled_stacks(instances: u32, calls: Calls) -> u32 {
    match calls {
        Calls::Single => instances,
        Calls::Concurrent => instances * STACKS_PER_CONCURRENT_GUEST,
    }
}

/// Returns how many guests' stacks one instance may take from a pool. wasmtime takes them without
/// asking, so they are charged in advance.
pub(super) fn stack_slots(blocked_tasks: u32) -> u32 {
    (blocked_tasks + 1).div_ceil(STACKS_PER_CONCURRENT_GUEST)
}

/// Returns how many guests' memories or tables one instance takes from a pool. A garbage-collected
/// heap takes one of the memories. An instance beyond the upper bound cannot be created.
pub(super) fn pool_slots(resources: &ResourcesRequired, has_gc_heap: bool) -> u32 {
    let for_memories = resources.num_memories.min(MEMORIES_MAX) + u32::from(has_gc_heap);
    let for_tables = resources.num_tables.div_ceil(TABLES_PER_GUEST);
    for_tables.clamp(1, MEMORIES_MAX).max(for_memories)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engines(max_instances: u32, slicing: Slicing) -> Engines {
        Engines::new(max_instances, 1 << 20, slicing, Interfaces::default())
    }

    #[test]
    fn cranelift_accepts_exactly_the_proposals_that_an_import_does() {
        let flavor = engines(1, Slicing::Fuel)
            .flavor(Metering::On, Calls::Concurrent)
            .unwrap();
        assert_eq!(flavor.engine.get_wasm_features(), coracle_images::PROPOSALS);
    }

    #[cfg(unix)]
    #[test]
    fn a_guest_that_counts_fuel_gets_a_pool_and_no_concurrency_that_it_does_not_need() {
        let slicing = Slicing::Ticks(crate::cpu::ticker::Ticker::start(1).unwrap());
        let flavor = engines(1, slicing.clone())
            .flavor(Metering::On, Calls::Single)
            .unwrap();
        slicing.close();
        assert!(flavor.engine.pooling_allocator_metrics().is_some());
        assert!(!flavor.engine.get_wasm_features().cm_async());
    }

    #[cfg(unix)]
    #[test]
    fn the_largest_node_has_two_pools() {
        let engines = engines(10_000, Slicing::Fuel);
        let pools = [(); 3].map(|()| engines.next_pool(Calls::Single));
        assert_eq!(pools, [Some(10_000), Some(10_000), None]);
    }

    /// Creates instances, and drops them together.
    #[cfg(unix)]
    fn use_slots(flavor: &Flavor, count: usize) {
        let binary = wat::parse_str("(module (memory 1))").unwrap();
        let module = wasmtime::Module::new(&flavor.engine, binary).unwrap();
        let mut store = wasmtime::Store::new(&flavor.engine, ());
        for _ in 0..count {
            wasmtime::Instance::new(&mut store, &module, &[]).unwrap();
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_pool_that_has_grown_large_is_dropped_with_its_last_program() {
        let engines = engines(100, Slicing::Fuel);
        let flavor = || engines.flavor(Metering::Off, Calls::Single).unwrap();
        let first = Arc::downgrade(&flavor());
        use_slots(&flavor(), 2);
        engines.release_large_pools();
        let in_use = first.upgrade().expect("a small pool is kept");

        use_slots(&in_use, 80);
        engines.release_large_pools();
        assert!(Arc::ptr_eq(&in_use, &flavor()));
        drop(in_use);
        assert!(first.upgrade().is_none());

        assert!(flavor().engine.pooling_allocator_metrics().is_some());
        assert_eq!(engines.pooled_instances.load(Ordering::Relaxed), 100);
    }

    /// wasmtime 49.0.3 gives up after 32 ranges of written pages, and a Python interpreter has more.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_private_pool_keeps_scattered_pages_resident_and_resets_them() {
        const SCATTERS: &str =
            r#"(module (memory (export "memory") 64) (data (i32.const 0) "old"))"#;
        const STRIDE: usize = 16 << 10;
        let engines = engines(1, Slicing::Fuel);
        let shared = engines.flavor(Metering::Off, Calls::Single).unwrap();
        let Some(keep_bytes) = shared.private_keep_bytes(4 << 20) else {
            return assert!(!PoolingAllocationConfig::is_pagemap_scan_available());
        };
        let private = engines.private(&shared, keep_bytes).unwrap();
        assert_eq!(private.compatibility, shared.compatibility);
        let binary = wat::parse_str(SCATTERS).unwrap();
        let module = wasmtime::Module::new(&private.engine, binary).unwrap();
        let pool = private.engine.pooling_allocator_metrics().unwrap();

        for _ in 0..2 {
            let mut store = wasmtime::Store::new(&private.engine, ());
            store.set_epoch_deadline(1);
            let instance = wasmtime::Instance::new(&mut store, &module, &[]).unwrap();
            let memory = instance.get_memory(&mut store, "memory").unwrap();
            let bytes = memory.data_mut(&mut store);
            assert_eq!(&bytes[..3], b"old");
            assert!(bytes.iter().step_by(STRIDE).skip(1).all(|byte| *byte == 0));
            for range in bytes.chunks_mut(STRIDE) {
                range[0] = 1;
            }
            drop(store);

            assert_eq!(pool.unused_warm_memories(), 1);
            assert!(pool.unused_memory_bytes_resident() >= 1 << 20);
        }
    }

    #[test]
    fn a_garbage_collected_heap_counts_as_a_memory() {
        let with_memories = |num_memories| ResourcesRequired {
            num_memories,
            max_initial_memory_size: None,
            num_tables: 0,
            max_initial_table_size: None,
        };
        assert_eq!(pool_slots(&with_memories(1), false), 1);
        assert_eq!(pool_slots(&with_memories(1), true), 2);
        assert_eq!(pool_slots(&with_memories(0), true), 1);
    }
}
