//! Turns a panic in a host function into an error for the guest that called it.

use std::any::Any;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;

/// Host code panicked while it was called by a guest.
#[derive(Debug, thiserror::Error)]
#[error("the host panicked: {0}")]
pub(crate) struct Panicked(String);

/// Converts a panic payload into an error.
pub(crate) fn error(panic: &(dyn Any + Send)) -> Panicked {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref().copied());
    Panicked(
        text.unwrap_or("the panic payload is not a string")
            .to_owned(),
    )
}

/// Runs a guest and catches panics. wasmtime carries a host function's panic across the guest's
/// frames, and resumes it in this future.
///
/// The caller drops the guest's store after an error, so nothing sees a half-changed instance.
pub(crate) fn caught<T>(
    guest: impl Future<Output = wasmtime::Result<T>>,
) -> impl Future<Output = wasmtime::Result<T>> {
    AssertUnwindSafe(guest)
        .catch_unwind()
        .map(|outcome| outcome.unwrap_or_else(|panic| Err(error(&*panic).into())))
}
