//! The function runtime: a container is an async function of the embedding program.
//!
//! A function runs as a task of the program's own tokio runtime, so it follows virtual time. It is
//! trusted code: nothing isolates it, and no limit stops it. Its [`Context`] gives it the pod's
//! environment, volumes, log and network.
//!
//! The runtime contains no policy: the agent handles restarts, back-off and grace periods. This
//! crate also provides [`HttpClient`] and [`Connection`], which both functions and their host use.

mod client;
mod connection;
mod context;
mod error;
mod exec;
mod function;
mod instance;
mod ports;
mod runtime;
mod server;

pub use client::{HttpClient, http_client};
pub use connection::{Connection, connection};
pub use context::{Context, Log};
pub use function::{Function, IntoExitCode};
pub use ports::Listener;
pub use runtime::{FunctionOptions, FunctionRuntime};

/// A type-erased error, as used by tower and hyper.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
