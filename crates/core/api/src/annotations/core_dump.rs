//! The pod annotation that makes a node keep the memory of a WebAssembly guest that has trapped.

/// The annotation that turns core dumps on if it is `true`. The default is `false`. A change
/// applies to the containers that are created afterward.
pub const CORE_DUMP: &str = "coracle.dev/core-dump";
