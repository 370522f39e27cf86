//! Clusters as a program embeds them, through the public library alone. All tests are one program: each program links wasmtime.

mod backup;
mod damage;
mod embedding;
mod half_open;
#[cfg(feature = "wasm")]
mod key_values;
#[cfg(all(feature = "client", feature = "wasm"))]
mod library;
mod members;
#[cfg(all(feature = "client", feature = "wasm"))]
mod outgoing;
mod support;
#[cfg(all(feature = "wasm", target_os = "linux"))]
mod threads;
mod virtual_time;
#[cfg(all(feature = "client", feature = "wasm"))]
mod why;
