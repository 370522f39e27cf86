//! wasmtime's engines: plain, with concurrent calls, and with instruction counting.

use std::collections::hash_map::DefaultHasher;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

use wasmtime::{
    Collector, Config, Enabled, Engine, InstanceAllocationStrategy, OperatorCost,
    PoolingAllocationConfig, Strategy, VariableOperatorCost,
};

use crate::container::guest::Guest;
use crate::cpu::slices::{Metering, Slicing};
use crate::memory::MEMORIES_MAX;
use crate::memory::permits::Permits;
use crate::wasi::interface::Interfaces;
use crate::wasi::linker;
use crate::wasi::offers::Calls;

/// Core instances that one guest may consist of: a component of Rust's has four.
const CORE_INSTANCES_EACH: u32 = 6;
/// Tables that one guest may have.
const TABLES_EACH: u32 = 4;
/// The elements of one table. Go has one for each function, and a large program exceeds wasmtime's
/// default of 20,000.
const TABLE_ELEMENTS_MAX: usize = 200_000;
/// wasmtime's own bytes for one instance, which include 32 for each function in a table.
const INSTANCE_BYTES_MAX: usize = 8 << 20;
/// Heaps for garbage collected guests at one time. Each reserves address space whether it is used
/// or not.
const GC_HEAPS_MAX: u32 = 64;
/// Memory of a pooled slot that is cleared by writing zeros instead of being given back to the
/// operating system.
const KEEP_RESIDENT_BYTES: usize = 64 << 10;
/// The room for host functions below a guest's deepest call, as wasmtime's defaults leave it.
const HOST_STACK_BYTES: usize = 1_536 << 10;
/// Freed slots that keep their pages.
const WARM_SLOTS: u32 = 32;
/// The most instances when address space for the pool cannot be had.
const UNPOOLED_INSTANCES_MAX: u32 = 200;

/// An engine with everything that guests may import.
pub(crate) struct Flavor {
    pub(crate) engine: Engine,
    /// The engine's settings without its pool, for an engine that only compiles.
    pub(crate) compiling: Config,
    pub(crate) modules: wasmtime::Linker<Guest>,
    pub(crate) components: wasmtime::component::Linker<Guest>,
    /// The interfaces that guests may call. The linker may define further ones.
    pub(crate) offered: Vec<String>,
    /// Tells compiled code of this engine from any other's.
    pub(crate) compatibility: String,
}

impl fmt::Debug for Flavor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flavor")
            .field("compatibility", &self.compatibility)
            .finish_non_exhaustive()
    }
}

/// The engines. Each is made when it is first needed: reserving a pool takes milliseconds that a
/// start need not wait for.
#[derive(Debug)]
pub(crate) struct Engines {
    plain: OnceLock<Result<Arc<Flavor>, String>>,
    /// For components that are at several calls at once.
    concurrent: OnceLock<Result<Arc<Flavor>, String>>,
    /// For containers that ask for fuel.
    metered: OnceLock<Result<Arc<Flavor>, String>>,
    /// For the other containers under virtual time.
    timed: OnceLock<Result<Arc<Flavor>, String>>,
    /// For quick code: the counterparts of `plain`, `concurrent` and `timed`.
    quick: [OnceLock<Result<Arc<Flavor>, String>>; 3],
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

    /// The permits of instances, as many as there may be at one time.
    pub(crate) fn instances(&self) -> Arc<Permits> {
        Arc::clone(&self.instances)
    }

    /// The engine for such guests, or why wasmtime refuses this machine.
    pub(crate) fn flavor(&self, metering: Metering, calls: Calls) -> Result<Arc<Flavor>, String> {
        let flavor = match (metering, calls) {
            (Metering::Off, Calls::Single) => &self.plain,
            (Metering::Off, Calls::Concurrent) => &self.concurrent,
            (Metering::On, _) => &self.metered,
            (Metering::Virtual, _) => &self.timed,
        };
        self.once(flavor, || match metering {
            Metering::Off => self.start_pooled(calls),
            // Not pooled: few ask for fuel, clusters under virtual time are small, and another pool
            // would reserve as much address space again.
            Metering::On | Metering::Virtual => {
                Flavor::new(None, metering, Calls::Concurrent, Strategy::Cranelift, self)
            }
        })
    }

    /// The engine that compiles with Winch. It has no pool, because it makes instances only in
    /// tests, or until the optimised code is ready.
    pub(crate) fn quick(&self, metering: Metering, calls: Calls) -> Result<Arc<Flavor>, String> {
        let (index, calls) = match metering {
            Metering::Off => (usize::from(calls == Calls::Concurrent), calls),
            Metering::Virtual => (2, Calls::Concurrent),
            Metering::On => return Err("only Cranelift counts fuel for a limit".into()),
        };
        self.once(&self.quick[index], || {
            Flavor::new(None, metering, calls, Strategy::Winch, self)
        })
    }

    fn once(
        &self,
        flavor: &OnceLock<Result<Arc<Flavor>, String>>,
        start: impl FnOnce() -> wasmtime::Result<Flavor>,
    ) -> Result<Arc<Flavor>, String> {
        let started = flavor.get_or_init(|| {
            let flavor = start()
                .map_err(|error| format!("wasmtime cannot run on this machine: {error:#}"))?;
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
            // A test waits for the compiler, and seldom for its guests. Beside Winch, Cranelift
            // still compiles the trampolines. Only a native debugger reads unwind tables and
            // symbols.
            config
                .cranelift_opt_level(wasmtime::OptLevel::None)
                .native_unwind_info(cfg!(windows))
                .debug_symbols(false);
        }
        // A single thread writes this table while the pod waits for quick code. Without it a trap
        // still names its functions, but no offsets.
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
        // A stack is address space until a guest goes deep. Without zeroing, a pooled stack would
        // keep those pages after the guest's end.
        config
            .max_wasm_stack(*stack_bytes)
            .async_stack_size(stack_bytes + HOST_STACK_BYTES)
            .async_stack_zeroing(true);
        // The default depends on the features that an embedder's build enables.
        // `docs/reference/guests/README.md` has the reasons for this one.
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

/// Winch's costs of instructions, so that a seed gives the same run with both compilers. Winch has
/// no garbage-collected arrays.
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
    pool.total_core_instances(instances.saturating_mul(CORE_INSTANCES_EACH))
        .total_component_instances(instances)
        .total_memories(instances)
        .total_tables(instances.saturating_mul(TABLES_EACH))
        .total_stacks(instances)
        .total_gc_heaps(instances.min(GC_HEAPS_MAX))
        .max_memories_per_module(MEMORIES_MAX)
        .max_tables_per_module(TABLES_EACH)
        .table_elements(TABLE_ELEMENTS_MAX)
        .max_core_instance_size(INSTANCE_BYTES_MAX)
        .max_component_instance_size(INSTANCE_BYTES_MAX)
        .max_unused_warm_slots(WARM_SLOTS)
        .linear_memory_keep_resident(KEEP_RESIDENT_BYTES)
        .async_stack_keep_resident(KEEP_RESIDENT_BYTES)
        .table_keep_resident(KEEP_RESIDENT_BYTES)
        // Linux from 6.7 on says which pages a guest wrote to: only these are cleared.
        .pagemap_scan(Enabled::Auto);
    pool
}

fn compatibility(engine: &Engine) -> String {
    // `DefaultHasher::new` has fixed keys; another compiler's hash only costs compiling once more.
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn every_interface_on_offer_is_linked() {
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
