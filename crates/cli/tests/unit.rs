//! The library's unit tests, as a target that a plain `cargo test` leaves out.
//!
//! That command must not compile the library a second time, and a `[lib]` cannot have required
//! features. This target requires `descriptions`, which `cargo test --workspace` enables.

#[path = "../src/lib.rs"]
pub mod cli;

// The library's paths begin with `crate::`.
use cli::*;
