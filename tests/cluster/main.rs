//! Tests of embedded clusters. Apart from `internals`, they use only the public library. All tests
//! share one binary, because each binary has to link wasmtime.

// `bindgen!` ignores `wasmtime_crate` for flags. An embedder has no dependency on wasmtime, so
// these tests have none either.
extern crate self as wasmtime;
use coracle::wasmtime::Result;
use coracle::wasmtime::ValRaw;
use coracle::wasmtime::component;

mod backup;
mod capacity;
mod components;
mod damage;
mod failover;
mod faults;
mod half_open;
mod host;
mod images;
mod internals;
mod key_values;
mod library;
mod lost_members;
mod outgoing;
mod plugins;
mod readme;
mod replicated_claims;
mod resets;
mod restarts;
mod search;
mod simulation;
mod snapshots;
mod sqlite;
mod support;
#[cfg(target_os = "linux")]
mod threads;
mod typed_manifests;
mod virtual_time;
mod why;
