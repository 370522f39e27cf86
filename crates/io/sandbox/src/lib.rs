//! The parts of a pod that all runtimes inside this process share: its files, its addresses, and
//! the arguments of its programs.
//!
//! Both WebAssembly guests and the host's functions get their volumes from this crate. The Docker
//! runtime shares the rules in [`pod_files`] and the measurement of disk usage. The crate depends
//! on neither wasmtime nor an async runtime, so its file operations block.

pub mod absent;
pub mod addresses;
pub mod attributes;
pub mod clients;
pub mod in_memory;
pub mod invocation;
pub mod open_files;
pub mod pod_files;
pub mod replicated;
pub mod usage;
pub mod virtual_disk;
pub mod volume;
