//! The contract between a WebAssembly guest and its runtime: allowed imports, arguments, variables, memory accounting, and the exit report.
//!
//! The runtime on threads (`coracle-runtime-wasm`) and the runtime under virtual time (`coracle-runtime-simulated`) share this crate, so
//! that a program behaves alike in both. The crate is pure: it runs no guest and links no interface.

#![warn(missing_docs)]

pub mod exit;
pub mod offers;
pub mod virtual_core;

mod absent;
mod memory;
mod program;
mod surroundings;

pub use absent::{absent, absent_exit};
pub use memory::{Held, InstanceMemory, MemoryAccount, MemoryExceeded, NodeMemory, PodMemory};
pub use program::{code_size, has_start, is_component, not_wasm};
pub use surroundings::{absolute, arguments, environment, name_terminal, working_dir};
