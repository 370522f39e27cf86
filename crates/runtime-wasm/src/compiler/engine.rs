//! wasmtime's engines: plain, with concurrent calls, and with instruction counting.

use std::collections::hash_map::DefaultHasher;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

use wasmtime::{
    Collector, Config, Enabled, Engine, InstanceAllocationStrategy, OperatorCost,
    PoolingAllocationConfig, Strategy, VariableOperatorCost,
};

use crate::compiler::error::EngineError;
use crate::container::guest::Guest;
use crate::cpu::slices::{Metering, Slicing};
use crate::memory::MEMORIES_MAX;
use crate::memory::permits::Permits;
use crate::wasi::interface::Interfaces;
use crate::wasi::linker;
use crate::wasi::offers::Calls;

/// The number of core instances budgeted per guest. A Rust component has four.
const CORE_INSTANCES_PER_GUEST: u32 = 6;
/// The number of tables that one guest may have.
const TABLES_PER_GUEST: u32 = 4;
/// The maximum number of elements in a table. Go uses one per function, so a large program exceeds
/// wasmtime's default of 20,000.
const TABLE_ELEMENTS_MAX: usize = 200_000;
/// The limit on wasmtime's own data for one instance, which includes 32 bytes per function in a
/// table.
const INSTANCE_BYTES_MAX: usize = 8 << 20;
/// The maximum number of heaps for garbage-collected guests. Each reserves address space whether or
/// not it is used.
const GC_HEAPS_MAX: u32 = 64;
/// How much of a pooled slot's memory is cleared by writing zeros rather than returned to the
/// operating system.
const KEEP_RESIDENT_BYTES: usize = 64 << 10;
/// The stack space for host functions beyond a guest's deepest call. This matches wasmtime's
/// defaults.
const HOST_STACK_BYTES: usize = 1_536 << 10;
/// The number of freed slots that keep their pages.
const WARM_SLOTS: u32 = 32;
/// The maximum number of instances if the pool's address space cannot be reserved.
const UNPOOLED_INSTANCES_MAX: u32 = 200;

/// An engine, with linkers for everything that guests may import.
pub(crate) struct Flavor {
    pub(crate) engine: Engine,
    /// The engine's settings without its pool, for an engine that only compiles.
    pub(crate) compiling: Config,
    pub(crate) modules: wasmtime::Linker<Guest>,
    pub(crate) components: wasmtime::component::Linker<Guest>,
    /// The interfaces that guests may call. The linker may define others too.
    pub(crate) offered: Vec<String>,
    /// Distinguishes this engine's compiled code from that of other engines.
    pub(crate) compatibility: String,
}

impl fmt::Debug for Flavor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flavor")
            .field("compatibility", &self.compatibility)
            .finish_non_exhaustive()
    }
}

/// The node's engines. Each is created on first use, because reserving a pool takes milliseconds
/// that would delay startup.
#[derive(Debug)]
pub(crate) struct Engines {
    plain: OnceLock<Result<Arc<Flavor>, EngineError>>,
    /// For components that handle several calls at once.
    concurrent: OnceLock<Result<Arc<Flavor>, EngineError>>,
    /// For containers that ask for fuel.
    metered: OnceLock<Result<Arc<Flavor>, EngineError>>,
    /// For the other containers under virtual time.
    timed: OnceLock<Result<Arc<Flavor>, EngineError>>,
    /// For quick code: the counterparts of `plain`, `concurrent` and `timed`.
    quick: [OnceLock<Result<Arc<Flavor>, EngineError>>; 3],
    max_instances: u32,
    stack_bytes: usize,
    instances: Arc<Permits>,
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
        let instances = Arc::new(Permits::new(max_instances as usize));
        let [plain, concurrent, metered, timed] = [const { OnceLock::new() }; 4];
        Self {
            plain,
            concurrent,
            metered,
            timed,
            quick: [const { OnceLock::new() }; 3],
            max_instances,
            stack_bytes,
            instances,
            slicing,
            interfaces,
        }
    }

    /// Returns the permits that limit the number of live instances.
    pub(crate) fn instances(&self) -> Arc<Permits> {
        Arc::clone(&self.instances)
    }

    /// Returns the engine for this kind of guest. Fails if wasmtime cannot run on this machine.
    pub(crate) fn flavor(
        &self,
        metering: Metering,
        calls: Calls,
    ) -> Result<Arc<Flavor>, EngineError> {
        let flavor = match (metering, calls) {
            (Metering::Off, Calls::Single) => &self.plain,
            (Metering::Off, Calls::Concurrent) => &self.concurrent,
            (Metering::On, _) => &self.metered,
            (Metering::Virtual, _) => &self.timed,
        };
        self.once(flavor, || match metering {
            Metering::Off => self.start_pooled(calls),
            // These engines have no pool: few guests ask for fuel, clusters under virtual time are
            // small, and another pool would reserve just as much address space again.
            Metering::On | Metering::Virtual => {
                Flavor::new(None, metering, Calls::Concurrent, Strategy::Cranelift, self)
            }
        })
    }

    /// Returns the engine that compiles with Winch. It has no pool, because it creates instances
    /// only in tests or until the optimized code is ready.
    pub(crate) fn quick(
        &self,
        metering: Metering,
        calls: Calls,
    ) -> Result<Arc<Flavor>, EngineError> {
        let (index, calls) = match metering {
            Metering::Off => (usize::from(calls == Calls::Concurrent), calls),
            Metering::Virtual => (2, Calls::Concurrent),
            Metering::On => return Err(EngineError::FuelNeedsCranelift),
        };
        self.once(&self.quick[index], || {
            Flavor::new(None, metering, calls, Strategy::Winch, self)
        })
    }

    fn once(
        &self,
        flavor: &OnceLock<Result<Arc<Flavor>, EngineError>>,
        start: impl FnOnce() -> wasmtime::Result<Flavor>,
    ) -> Result<Arc<Flavor>, EngineError> {
        let started = flavor.get_or_init(|| {
            let flavor = start().map_err(|error| EngineError::Unsupported(Arc::new(error)))?;
            self.slicing.add(&flavor.engine);
            Ok(Arc::new(flavor))
        });
        started.clone()
    }

    fn start_pooled(&self, calls: Calls) -> wasmtime::Result<Flavor> {
        // wasmtime commits all tables of a pool at once. Windows does not overcommit, so an idle
        // pool would take gigabytes.
        let pool = (!cfg!(windows)).then_some(self.max_instances);
        Flavor::new(pool, Metering::Off, calls, Strategy::Cranelift, self).or_else(|error| {
            tracing::warn!(%error, "no pool of Wasm instances: fewer can run, and they start slower");
            self.instances.lower_to(UNPOOLED_INSTANCES_MAX as usize);
            Flavor::new(None, Metering::Off, calls, Strategy::Cranelift, self)
        })
    }
}

impl Flavor {
    fn new(
        pool: Option<u32>,
        metering: Metering,
        calls: Calls,
        compiler: Strategy,
        engines: &Engines,
    ) -> wasmtime::Result<Self> {
        let Engines {
            interfaces,
            stack_bytes,
            ..
        } = engines;
        let mut config = Config::new();
        config.strategy(compiler);
        let is_virtual = engines.slicing.is_by_fuel();
        if is_virtual || compiler == Strategy::Winch {
            // Favor compile time: tests wait for the compiler, but seldom for their guests. The
            // optimization level matters with Winch too, because Cranelift still compiles the
            // trampolines. Only a native debugger reads unwind tables and symbols.
            config
                .cranelift_opt_level(wasmtime::OptLevel::None)
                .native_unwind_info(cfg!(windows))
                .debug_symbols(false);
        }
        // The address map is written by a single thread while the pod waits for quick code. Without
        // it, a trap still names its functions but has no offsets.
        config.generate_address_map(is_virtual || compiler != Strategy::Winch);
        if metering == Metering::Virtual {
            config.operator_cost(flat_costs());
        }
        let is_concurrent = calls == Calls::Concurrent;
        config
            .wasm_component_model_async(is_concurrent)
            .concurrency_support(is_concurrent);
        // Under virtual time fuel ends each slice, and no thread advances the epoch.
        config
            .epoch_interruption(!is_virtual)
            .consume_fuel(metering != Metering::Off);
        // A stack takes only address space until a guest recurses deeply. Without zeroing, a pooled
        // stack would keep those pages after the guest exits.
        config
            .max_wasm_stack(*stack_bytes)
            .async_stack_size(stack_bytes + HOST_STACK_BYTES)
            .async_stack_zeroing(true);
        // The default collector depends on the features that an embedder's build enables.
        // `docs/reference/guests/README.md` explains this choice.
        config.collector(Collector::DeferredReferenceCounting);
        let compiling = config.clone();
        if let Some(instances) = pool {
            config.allocation_strategy(InstanceAllocationStrategy::Pooling(pooling(instances)));
        }
        let engine = Engine::new(&config)?;
        let modules = linker::for_modules(&engine)?;
        let components = linker::for_components(&engine, calls, interfaces)?;
        let compatibility = compatibility(&engine);
        Ok(Self {
            engine,
            compiling,
            modules,
            components,
            offered: interfaces.offered(),
            compatibility,
        })
    }
}

/// Returns instruction costs that match Winch's, so that a seed gives the same run with both
/// compilers. Winch has no garbage-collected arrays.
fn flat_costs() -> OperatorCost {
    let variable = VariableOperatorCost {
        memory_copy_per_byte: 0,
        memory_fill_per_byte: 0,
        memory_init_per_byte: 0,
        table_copy_per_element: 0,
        table_fill_per_element: 0,
        table_init_per_element: 0,
        table_grow_per_element: 0,
        ..VariableOperatorCost::new()
    };
    OperatorCost {
        variable,
        ..OperatorCost::new()
    }
}

fn pooling(instances: u32) -> PoolingAllocationConfig {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_core_instances(instances.saturating_mul(CORE_INSTANCES_PER_GUEST))
        .total_component_instances(instances)
        .total_memories(instances)
        .total_tables(instances.saturating_mul(TABLES_PER_GUEST))
        .total_stacks(instances)
        .total_gc_heaps(instances.min(GC_HEAPS_MAX))
        .max_memories_per_module(MEMORIES_MAX)
        .max_tables_per_module(TABLES_PER_GUEST)
        .table_elements(TABLE_ELEMENTS_MAX)
        .max_core_instance_size(INSTANCE_BYTES_MAX)
        .max_component_instance_size(INSTANCE_BYTES_MAX)
        .max_unused_warm_slots(WARM_SLOTS)
        .linear_memory_keep_resident(KEEP_RESIDENT_BYTES)
        .async_stack_keep_resident(KEEP_RESIDENT_BYTES)
        .table_keep_resident(KEEP_RESIDENT_BYTES)
        // Linux 6.7 and later report which pages a guest wrote, so only those need clearing.
        .pagemap_scan(Enabled::Auto);
    pool
}

fn compatibility(engine: &Engine) -> String {
    // `DefaultHasher::new` has fixed keys. If another Rust version hashes differently, the only
    // cost is one more compilation.
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn every_offered_interface_is_linked() {
        let flavor = Engines::new(1, 1 << 20, Slicing::Fuel, Interfaces::default())
            .flavor(Metering::On, Calls::Concurrent)
            .unwrap();
        let mut components = flavor.components.clone();
        // The linker refuses to define a name twice.
        let mut is_free = |name: &str| {
            components
                .root()
                .func_wrap(name, |_, (): ()| Ok(()))
                .is_ok()
        };
        for name in crate::wasi::offers::core() {
            assert!(!is_free(&name), "{name} is not in the linker");
        }
        assert!(is_free("wasi:cli/nothing@0.2.12"));
    }
}
