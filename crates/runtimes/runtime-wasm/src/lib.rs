//! The Wasm runtime: Coracle's `Runtime` port on wasmtime.
//!
//! A container runs one of the following:
//!
//! - A command: a core module with `_start` (WASI 0.1), or a `wasi:cli/run` component (0.2 or 0.3).
//! - An HTTP service. By default, a `wasi:http/incoming-handler` (0.2) gets one instance per
//!   request, and a `wasi:http/handler` (0.3) reuses instances. If the component also exports
//!   `run`, that is called once, and the service starts only if it succeeds. This lets a service
//!   check its configuration and fail at startup. A 0.3 handler needs a 0.3 `run` for this.
//! - A library: a component that exports only other functions, and accepts calls (`library.rs`).
//! - An application: several services in one container (`application.rs`).
//!
//! Calls, requests and the messages of triggers all get their instances from `admission.rs`.
//!
//! The runtime contains no policy: the agent handles restarts, back-off, pull policy and phases. A
//! guest never has access to the operating system's network, to files outside its pod's volumes, or
//! to threads that are not meant for guests.
//!
//! - Termination: see `exit.rs`. WASI has no signals, so a stopped command is terminated (143) once
//!   it has closed the clients that it has accepted, unless it imports `termination` from
//!   `coracle:pod/lifecycle` and exits by itself. A service finishes its open requests and exits
//!   with 0. A killed container exits with 137.
//! - Limits: a guest that exceeds its memory limit is `OOMKilled`. CPU time is sliced and subject
//!   to a quota. Fuel uses a second engine that counts instructions: exceeding a total terminates
//!   the guest (`FuelExhausted`), and exceeding a rate pauses it.
//! - Files in the state directory: `images/` (the `coracle-images` store), `pods/` (volumes),
//!   `compiled/` (machine code, by digest and engine) and `unloaded/` (the machine code of idle
//!   libraries). Only this crate may write to the last two, because it runs that code without
//!   validating it. `coredumps/` holds the memory of guests that have trapped (`observe.rs`).

// The layers, from the bottom. A module uses only those that are listed before it.

// Resources.
mod meter;

mod memory;

mod cpu;

mod host_failure;
mod limiter;
mod observe;
mod recent;
mod termination;

// The compiler, and what can be read from a program.
mod compiler;

mod offers;

mod exports;

mod usage;

// Host interfaces.
mod network;
mod router;

mod wasi;

// The data of a store, the interfaces that are written against it, and their linkers.
mod guest;

mod interfaces;

mod linker;

mod application;
mod error;

// Linked programs, and their instances.
mod options;

mod programs;

mod shared;

mod container;

mod admission;

mod snapshot;

// The ways to run a guest. None of them uses another.
mod calls;
mod command;
mod exec;
mod http;

// Pods.
mod pod;

mod runtime;

use coracle_sandbox::{absent, invocation, open_files, volume};

pub use admission::job::{CallStore, Job, Output, ScopedJob};
pub use application::trigger::{InstanceCall, Trigger, TriggerHost};
pub use application::{Application, ApplicationFormat, ApplicationSource, Component};
pub use calls::callee::LibraryContainer;
pub use calls::run::{Attempt, Refusal};
pub use calls::stub::{Stub, StubKey, Stubs};
pub use calls::world::{Mismatch, check_world};
pub use compiler::child::{ChildCompiler, compile_if_child};
pub use coracle_telemetry::{Span as HostSpan, host_span};
pub use error::Error;
pub use exports::Signature;
pub use exports::error::{CallError, CallErrorKind};
pub use exports::options::{CallOptions, ContextValue};
pub use exports::usage::{CallUsage, Metered};
pub use exports::value::{Invocation, Value};
pub use guest::Guest;
pub use interfaces::builtin::key_value::Error as WasiKeyValueError;
pub use interfaces::{Caller, Getter, HasCaller, Interface, InterfaceError};
#[doc(hidden)]
pub use linker::Linkers;
pub use memory::permits::InstanceShortage;
pub use memory::{ContainerMemory, Held, HoldError, NodeMemory};
#[cfg(feature = "diagnostics")]
pub use observe::profile::ProfileError;
pub use options::{FuelRecorder, Placement, WasmOptions};
pub use router::{Route, Router, SocketUse};
pub use runtime::WasmRuntime;
pub use runtime::check::{CheckedLibrary, FuelCounting, LibraryError};
pub use snapshot::{InitializedState, Instrumented};
pub use usage::{UsageObserver, UsageReport, UsedFor};
pub use wasi::connector::{ConnectError, Connector, Endpoint};
pub use wasi::database::{Database, QueryResult};
pub use wasi::platform::ContainerHandle;
pub use wasmtime;

/// The version of wasmtime that this runtime is built on.
pub const WASMTIME_VERSION: &str = wasmtime_environ::VERSION;
