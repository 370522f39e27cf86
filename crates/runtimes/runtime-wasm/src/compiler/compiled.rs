//! An image's machine code, before it is linked.

use std::ops::Range;

use wasmtime::Module;
use wasmtime::component::Component;

/// Machine code in executable memory.
#[derive(Clone)]
pub(crate) enum Compiled {
    Module(Module),
    Component(Component),
}

impl Compiled {
    /// The addresses of the machine code and its data.
    pub(crate) fn addresses(&self) -> Range<usize> {
        let image = match self {
            Self::Module(module) => module.image_range(),
            Self::Component(component) => component.image_range(),
        };
        image.start.addr()..image.end.addr()
    }

    /// Creates a profiler that knows the names of this code's functions.
    #[cfg(feature = "diagnostics")]
    pub(crate) fn profiler(&self, name: &str) -> wasmtime::Result<wasmtime::GuestProfiler> {
        use wasmtime::GuestProfiler;

        use crate::cpu::ticker::TICK;

        match self {
            Self::Module(module) => {
                let modules = [(name.to_owned(), module.clone())];
                GuestProfiler::new(module.engine(), name, TICK, modules)
            }
            Self::Component(component) => {
                GuestProfiler::new_component(component.engine(), name, TICK, component.clone(), [])
            }
        }
    }
}
