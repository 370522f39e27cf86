//! The pod annotation that makes a node keep the memory of a WebAssembly guest that has trapped.

/// `true` or `false`, which is the default. It applies to the containers that are created afterward.
pub const CORE_DUMP: &str = "coracle.dev/core-dump";
