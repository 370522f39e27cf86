//! The Wasm runtime: Coracle's `Runtime` port on wasmtime.
//!
//! A container is a core module with `_start` (WASI 0.1), a `wasi:cli/run` component (0.2 or 0.3),
//! or an HTTP service. A `wasi:http/incoming-handler` (0.2) gets an instance a request, and a
//! `wasi:http/handler` (0.3) reuses instances. A component with both exports runs `run` once and
//! serves if it succeeded. So a service can check its configuration and fail at its start. A
//! handler of 0.3 needs a `run` of 0.3 for that. A component that exports only other functions is a
//! library, and takes calls (`library.rs`). An application is several services in one container
//! (`application.rs`).
//!
//! The runtime decides nothing. Restarts, back-off, pull policy and phases are the agent's. And no
//! guest ever reaches the operating system's network, a file outside of its pod's volumes, or a
//! thread that is not a guest thread.
//!
//! - Ends: see `exit.rs`. WASI has no signals: stopping ends a command at once (143), unless it
//!   imports `termination` of `coracle:pod/lifecycle` and ends by itself. A service finishes its
//!   open requests and exits with 0. Killing is 137.
//! - Limits: a guest beyond its memory limit ends as `OOMKilled`. CPU has time slices and a quota.
//!   Fuel uses a second engine that counts instructions: a total ends the guest (`FuelExhausted`),
//!   and a rate pauses it.
//! - Files below the state's folder: `images/` (the store of `coracle-images`), `pods/` (volumes)
//!   and `compiled/` (machine code, by digest and engine). Only this crate writes to `compiled/`,
//!   because it runs that code unchecked.

mod error;
mod options;

mod cpu;
mod memory;

mod compiler;

mod network;
mod wasi;

mod calls;
mod container;
mod exec;
mod http;
mod pod;
mod runtime;
mod shared;

use coracle_sandbox::{absent, invocation, open_files, volume};

pub use calls::callee::LibraryContainer;
pub use calls::error::{CallError, CallErrorKind};
pub use calls::exports::Signature;
pub use calls::job::{CallStore, Job, Output};
pub use calls::library::Attempt;
pub use calls::stub::{Stub, StubKey, Stubs};
pub use calls::value::{Invocation, Value};
pub use container::guest::Guest;
pub use container::platform::ContainerHandle;
pub use error::Error;
pub use http::application::{
    Application, ApplicationFormat, ApplicationSource, Component, Route, Router, SocketUse,
};
pub use memory::NodeMemory;
pub use options::{Placement, WasmOptions};
pub use runtime::WasmRuntime;
pub use wasi::builtin::key_value::Error as WasiKeyValueError;
pub use wasi::interface::{Caller, Getter, HasCaller, Interface};
pub use wasmtime;

/// The version of wasmtime that this runtime is built on.
pub const WASMTIME_VERSION: &str = wasmtime_environ::VERSION;
