//! The settings of wasmtime's engines that machine code depends on.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::num::NonZeroUsize;

use serde::{Deserialize, Serialize};
use wasmtime::{
    Collector, Config, Engine, InstanceAllocationStrategy, OperatorCost, PoolingAllocationConfig,
    Strategy, VariableOperatorCost, WasmBacktraceDetails,
};

use super::proposals::{self, Calls};
use crate::cpu::slices::Metering;

/// The stack space for host functions beyond a guest's deepest call. This matches wasmtime's
/// defaults.
const HOST_STACK_BYTES: usize = 1_536 << 10;
/// The most frames in a trap's backtrace. A Rust panic takes a dozen, which are not shown.
const BACKTRACE_FRAMES_MAX: usize = 32;

/// Everything that an engine's machine code depends on. A child process compiles with these.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) metering: Metering,
    pub(crate) calls: Calls,
    /// Whether Winch compiles, instead of Cranelift.
    pub(crate) is_quick: bool,
    pub(crate) is_virtual: bool,
    pub(crate) stack_bytes: usize,
}

/// An engine, as the target of a compilation.
pub(crate) struct Target {
    pub(crate) engine: Engine,
    pub(crate) settings: Settings,
    /// Distinguishes this engine's compiled code from that of other engines.
    pub(crate) compatibility: String,
}

impl Target {
    pub(crate) fn new(
        settings: Settings,
        pool: Option<PoolingAllocationConfig>,
    ) -> wasmtime::Result<Self> {
        let mut config = settings.config();
        if let Some(pool) = pool {
            config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool));
        }
        let engine = Engine::new(&config)?;
        Ok(Self {
            compatibility: compatibility(&engine),
            engine,
            settings,
        })
    }
}

impl Settings {
    /// Returns the configuration of an engine without a pool.
    pub(crate) fn config(self) -> Config {
        let Self {
            metering,
            calls,
            is_quick,
            is_virtual,
            stack_bytes,
        } = self;
        let mut config = proposals::config(calls);
        config.strategy(if is_quick {
            Strategy::Winch
        } else {
            Strategy::Cranelift
        });
        if is_virtual || is_quick {
            // Favor compile time: tests wait for the compiler, but seldom for their guests. The
            // optimization level matters with Winch too, because Cranelift still compiles the
            // trampolines. Only a native debugger or profiler reads symbols.
            config
                .cranelift_opt_level(wasmtime::OptLevel::None)
                .debug_symbols(false);
        }
        if cfg!(slow_cranelift) && metering == Metering::On {
            // A pod with fuel has no quick code to start on. This saves a third of its wait.
            config.cranelift_opt_level(wasmtime::OptLevel::None);
        }
        if is_virtual {
            // These results would otherwise depend on the CPU and on the compiler.
            config
                .cranelift_nan_canonicalization(true)
                .relaxed_simd_deterministic(true);
        }
        // Only Windows and native debuggers need unwind tables. Registering them with the process
        // gets slower with every program that is loaded.
        config.native_unwind_info(cfg!(windows));
        // The address map is written by a single thread while the pod waits for quick code. Without
        // it, a trap still names its functions but has no offsets. `MachineCode::compile` makes an
        // exception for an image with debug information.
        config.generate_address_map(is_virtual || !is_quick);
        // wasmtime would parse an image's DWARF again for each frame of each error, even an exit,
        // and on the guest's thread. `observe/symbolizer.rs` looks the lines up instead.
        config
            .wasm_backtrace_details(WasmBacktraceDetails::Disable)
            .wasm_backtrace_max_frames(NonZeroUsize::new(BACKTRACE_FRAMES_MAX));
        // An error then refers to the instance's memories, but nothing copies them unless the pod
        // asks for a dump. The setting does not affect compiled code.
        #[cfg(feature = "diagnostics")]
        config.coredump_on_trap(!is_virtual);
        if metering == Metering::Virtual {
            config.operator_cost(flat_costs());
        }
        // Under virtual time fuel ends each slice, and no thread advances the epoch.
        config
            .epoch_interruption(!is_virtual)
            .consume_fuel(metering != Metering::Off);
        // A stack takes only address space until a guest recurses deeply. Without zeroing, a pooled
        // stack would keep those pages after the guest exits.
        config
            .max_wasm_stack(stack_bytes)
            .async_stack_size(stack_bytes + HOST_STACK_BYTES)
            .async_stack_zeroing(true);
        // The default collector depends on the features that an embedder's build enables.
        // The copying one would free cycles, but leave a guest only half of its memory.
        config.collector(Collector::DeferredReferenceCounting);
        config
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

fn compatibility(engine: &Engine) -> String {
    // `DefaultHasher::new` has fixed keys. If another Rust version hashes differently, the only
    // cost is one more compilation.
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}
