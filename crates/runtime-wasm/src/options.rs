//! The embedder's options for the runtime.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_base::Timestamp;
use coracle_images::{BuiltinImages, Registries};

use crate::http::application::ApplicationFormat;
use crate::memory::NodeMemory;
use crate::wasi::interface::Interface;

/// Where guests run, and by which clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Placement {
    /// On threads of the runtime's own, by the machine's clocks.
    #[default]
    Threads,
    /// On the tokio runtime that [`WasmRuntime::new`](crate::WasmRuntime::new) is called in, by its
    /// clock, paused or not. It must be a current_thread runtime.
    ///
    /// Guests have turns of 100,000 instructions, which take ten milliseconds of that clock. A
    /// guest that spins takes time like any other, and a paused clock goes on only when every guest
    /// waits. Their randomness comes from the seed; an instance that draws more than 64 KiB gets
    /// the same again.
    Inline {
        /// The wall time when the runtime is made.
        wall: Timestamp,
        /// Where guests' randomness begins.
        seed: u64,
    },
}

/// How a [`WasmRuntime`](crate::WasmRuntime) is set up.
#[derive(Clone)]
#[non_exhaustive]
pub struct WasmOptions {
    /// Where images, compiled code and volumes are kept. `None`: images in memory, volumes in a
    /// temporary folder that goes with the runtime.
    pub state_dir: Option<PathBuf>,
    /// Without a [`Self::state_dir`]: a folder of compiled code that runtimes and processes share.
    /// It must be private to this user; otherwise the runtime warns and keeps no code.
    pub code_cache: Option<PathBuf>,
    /// Where guests run. The threads below are those of [`Placement::Threads`].
    pub placement: Placement,
    /// Threads that services may keep busy, 1 or more, and as many for other guests. The default is
    /// one a core.
    pub guest_threads: usize,
    /// The most concurrent instances, from 1 to 10,000. A command is one, and so is each open
    /// request of a service. One service may have half. Each reserves 4 GiB of address space, and
    /// only touched pages take memory.
    pub max_instances: u32,
    /// The bytes of a guest's call stack, from 256 KiB to 256 MiB. The default is 4 MiB. Only
    /// touched pages take memory.
    pub stack_bytes: u64,
    /// The most large images that are compiled at one time for waiting pods, 1 or more. As many
    /// small ones are compiled beside them.
    pub compile_concurrency: usize,
    /// Whether a large image starts on quickly compiled code until its optimised code is ready. The
    /// default is true; it applies on x86-64. Under virtual time, it gives such code for good to
    /// every guest without a limit of fuel.
    pub quick_start: bool,
    /// The memory of all guests together, which runtimes may share. The default has no limit: a
    /// node gives one that fits its machine.
    pub memory: Arc<NodeMemory>,
    /// How registries are reached; `None`: nothing is fetched, and images are imported or built in.
    /// Nothing is fetched inline either: a real transfer takes time that a paused clock knows
    /// nothing of.
    pub registries: Option<Registries>,
    /// Images that come with the program. The store's own images go before them.
    pub builtin_images: Option<BuiltinImages>,
    /// The canonical names of those images, so that the runtime can report their imports.
    pub builtin_names: Vec<String>,
    /// The interfaces of the host program.
    pub interfaces: Vec<Interface>,
    /// The formats of the applications that it runs.
    pub formats: Vec<Arc<dyn ApplicationFormat>>,
}

impl Default for WasmOptions {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            state_dir: None,
            code_cache: None,
            placement: Placement::Threads,
            guest_threads: cores,
            max_instances: 1_000,
            stack_bytes: 4 << 20,
            // A compilation uses every core itself; a second one keeps them busy where the first is
            // sequential.
            compile_concurrency: 2,
            quick_start: true,
            memory: Arc::new(NodeMemory::new(u64::MAX)),
            registries: Some(Registries::default()),
            builtin_images: None,
            builtin_names: Vec::new(),
            interfaces: Vec::new(),
            formats: Vec::new(),
        }
    }
}

impl fmt::Debug for WasmOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WasmOptions")
            .field("state_dir", &self.state_dir)
            .field("code_cache", &self.code_cache)
            .field("placement", &self.placement)
            .field("guest_threads", &self.guest_threads)
            .field("max_instances", &self.max_instances)
            .field("stack_bytes", &self.stack_bytes)
            .field("compile_concurrency", &self.compile_concurrency)
            .field("quick_start", &self.quick_start)
            .field("memory", &self.memory)
            .field("registries", &self.registries)
            .field("builtin_images", &self.builtin_images.is_some())
            .field("builtin_names", &self.builtin_names)
            .field("interfaces", &self.interfaces)
            .field("formats", &self.formats)
            .finish()
    }
}
