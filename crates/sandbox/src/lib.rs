//! The parts of a pod that all runtimes inside this process share: its files, its addresses, and
//! the arguments of its programs.
//!
//! WebAssembly and the host's functions both get their volumes here. The Docker runtime shares the
//! rules in [`pod_files`] and the measurement of disk usage. The crate knows neither wasmtime nor
//! an async runtime, so its calls on files block.

pub mod absent;
pub mod addresses;
pub mod clients;
pub mod invocation;
pub mod open_files;
pub mod pod_files;
pub mod usage;
pub mod volume;
