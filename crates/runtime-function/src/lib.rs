//! The function runtime: a container is an async function of the embedding program.
//!
//! A function runs as a task of the program's own tokio runtime, so it follows virtual time. It is
//! trusted code: nothing isolates it, and no limit stops it. Its [`Context`] gives it the pod's
//! environment, volumes, log and network.
//!
//! The runtime decides nothing. Restarts, back-off and grace periods are the agent's. The crate
//! also has the [`HttpClient`] and the [`Connection`] that functions share with their host.

mod client;
mod connection;
mod context;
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

/// Any error, as tower and hyper pass it.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The state behind these locks is whole after every statement, so a panic elsewhere does not spoil
/// it.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
