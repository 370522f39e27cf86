//! Errors and panics of the host's own code, while it works for a guest.
//!
//! Their text may have the host's secrets, and a tenant reads its pod's log, status and Events. So
//! it goes only to `tracing`, and to the caller of a function.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;

/// The most characters of a failure that go to `tracing`. A guest's arguments may be part of it.
const TRACED_CHARS_MAX: usize = 4_096;

/// An error that hides its cause from whoever prints it.
#[derive(thiserror::Error)]
#[error("a function of the host has failed")]
pub(crate) struct HostFailure(Arc<wasmtime::Error>);

impl std::fmt::Debug for HostFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("HostFailure").finish_non_exhaustive()
    }
}

impl HostFailure {
    pub(crate) fn new(cause: wasmtime::Error) -> Self {
        // The root cause comes first, because the guest's backtrace may be long.
        let mut messages = Vec::from_iter(cause.chain().map(ToString::to_string));
        messages.reverse();
        let error = format!("{:.TRACED_CHARS_MAX$}", messages.join("; "));
        tracing::error!(error, "a function of the host has failed");
        Self(Arc::new(cause))
    }

    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref().copied())
            .unwrap_or("the panic payload is not a string");
        Self::new(wasmtime::format_err!("the host panicked: {text}"))
    }

    pub(crate) fn cause(&self) -> &Arc<wasmtime::Error> {
        &self.0
    }
}

/// Runs a guest and catches panics. wasmtime carries a host function's panic across the guest's
/// frames, and resumes it in this future.
///
/// The caller drops the guest's store after an error, so nothing sees a half-changed instance.
pub(crate) fn catch_panics<T>(
    guest: impl Future<Output = wasmtime::Result<T>>,
) -> impl Future<Output = wasmtime::Result<T>> {
    AssertUnwindSafe(guest)
        .catch_unwind()
        .map(|outcome| outcome.unwrap_or_else(|panic| Err(HostFailure::of_panic(&*panic).into())))
}
