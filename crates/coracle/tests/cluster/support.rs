//! Helpers that several of these tests share.

#[cfg(feature = "wasm")]
pub(crate) mod component;
pub(crate) mod waiting;
