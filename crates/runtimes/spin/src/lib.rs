//! Support for Spin applications, and for the key-value store, SQLite, configuration and Redis under the
//! interface names that the Spin and wasmCloud SDKs import.
//!
//! The interfaces are adapters built on the runtime's `Interface`. They store no data, and can access
//! only the calling container's buckets, environment and hosts. The `coracle` binary includes them.
//! A program that embeds Coracle passes each of [`interfaces`] to `ClusterBuilder::interface`, and
//! [`Spin`] to `ClusterBuilder::application_format`. [`pack`] builds an image from a `spin.toml`.

mod adapt;
mod application;
mod bucket;
mod build;
mod built_in;
mod download;
mod error;
mod file_server;
mod handler;
mod hosts;
mod list_stream;
mod locked;
mod manifest;
mod private_file;
mod redis_commands;
mod redis_responses;
mod redis_trigger;
mod router;
mod settings;
mod spin_key_value;
mod sqlite;
mod variables;
mod wasi_key_value;

use coracle_runtime_wasm::{Getter, Guest, Interface};
use wasmtime::component::Linker;

pub use application::Spin;
use bucket::State;
pub use build::{BuildCommand, Inputs, build_commands, inputs};
pub use error::{ComponentizeError, DownloadError, LoadError, PackError, RouteError};
pub use manifest::{Packed, pack, pack_directory};
use redis_commands::Limits;

/// The state of the interfaces that any engine supports.
type Single = State<false>;
/// The state of the interfaces with asynchronous functions, which need the engine for concurrent
/// calls.
type Concurrent = State<true>;

/// Returns the following interfaces, which every pod may import:
///
/// - `fermyon:spin/key-value@2.0.0` and `spin:key-value/key-value@3.0.0`
/// - `fermyon:spin/variables@2.0.0` and `spin:variables/variables@3.0.0`
/// - `fermyon:spin/sqlite`, `fermyon:spin/sqlite@2.0.0` and `spin:sqlite/sqlite@3.1.0`
/// - `wasi:keyvalue/store`, `atomics` and `batch@0.2.0-draft2`
/// - `wasi:config/store@0.2.0-draft-2024-09-27`
/// - `fermyon:spin/redis@2.0.0` and `spin:redis/redis@3.0.0`
pub fn interfaces() -> [Interface; 4] {
    let single = [spin_key_value::V2, variables::V2, variables::WASI]
        .into_iter()
        .chain([sqlite::V1, sqlite::V2])
        .chain(wasi_key_value::NAMES);
    let all = [
        Interface::new(single, link_single, |_| State::<false>).with_data_sources(),
        Interface::new(
            [spin_key_value::V3, sqlite::V3, variables::V3],
            link_concurrent,
            |_| State::<true>,
        )
        .with_data_sources(),
        Interface::new([redis_commands::V2], redis_commands::link::<false>, |pod| {
            Limits::<false>::new(pod.memory().clone())
        }),
        Interface::new([redis_commands::V3], redis_commands::link::<true>, |pod| {
            Limits::<true>::new(pod.memory().clone())
        }),
    ];
    all.map(Interface::unrestricted)
}

fn link_single(linker: &mut Linker<Guest>, caller: Getter<Single>) -> wasmtime::Result<()> {
    spin_key_value::link_v2(linker, caller)?;
    sqlite::link_single(linker, caller)?;
    wasi_key_value::link(linker, caller)?;
    variables::link_single(linker, caller)
}

fn link_concurrent(linker: &mut Linker<Guest>, caller: Getter<Concurrent>) -> wasmtime::Result<()> {
    spin_key_value::link_v3(linker, caller)?;
    sqlite::link_concurrent(linker, caller)?;
    variables::link_concurrent(linker, caller)
}
