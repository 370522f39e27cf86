//! This crate has no code. Its manifest makes `cargo run` build third-party crates with the
//! features that `cargo test --workspace` needs, so that the tests do not build them again.
