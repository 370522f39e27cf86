//! Clusters as a program embeds them, through the public library alone. All tests are one program:
//! each program links wasmtime.

// `bindgen!` ignores `wasmtime_crate` for flags. A dependency on wasmtime would also build it for
// the tests without the feature.
#[cfg(feature = "wasm")]
extern crate self as wasmtime;
#[cfg(feature = "wasm")]
use coracle::wasmtime::Result;
#[cfg(feature = "wasm")]
use coracle::wasmtime::ValRaw;
#[cfg(feature = "wasm")]
use coracle::wasmtime::component;

mod backup;
#[cfg(feature = "wasm")]
mod components;
mod damage;
mod embedding;
#[cfg(feature = "client")]
mod failover;
#[cfg(feature = "client")]
mod faults;
mod functions;
mod half_open;
#[cfg(feature = "wasm")]
mod key_values;
#[cfg(all(feature = "client", feature = "wasm"))]
mod library;
#[cfg(feature = "client")]
mod manifests;
mod members;
#[cfg(all(feature = "client", feature = "wasm"))]
mod outgoing;
#[cfg(all(feature = "client", feature = "wasm"))]
mod readme;
#[cfg(feature = "client")]
mod search;
mod snapshots;
mod support;
#[cfg(all(feature = "wasm", target_os = "linux"))]
mod threads;
mod virtual_time;
#[cfg(all(feature = "client", feature = "wasm"))]
mod why;
