//! How guests of WASI end: with an exit code of their own, as they were asked to, or as [`coracle_guest_contract::exit`] says.

use coracle_guest_contract::exit;
pub(crate) use coracle_guest_contract::exit::{code, explanation, failed, killed, out_of_memory, over_a_limit};
use coracle_runtime::{EXIT_STATUS_UNKNOWN, Exit};
use wasmtime_wasi::I32Exit;

use crate::container::Ending;
use crate::guest::Guest;
use crate::sockets::wasi1;

/// A component failed through an interface that carries no exit status.
#[derive(Debug, thiserror::Error)]
#[error("the program reported a failure")]
pub(crate) struct Failure;

/// Replaces wasmtime's `proc_exit`, which turns a status from 126 on into a trap. The linker must allow shadowing.
pub(crate) fn add_wasi1_to_linker(linker: &mut wasmtime::Linker<Guest>) -> wasmtime::Result<()> {
    let proc_exit = |status: u32| -> wasmtime::Result<()> { Err(I32Exit(exit::status(status)).into()) };
    linker.func_wrap(wasi1::MODULE, "proc_exit", proc_exit)?;
    Ok(())
}

/// `exit` of `wasi:cli/exit`. wasmtime's version cannot be told from `exit-with-code(1)`.
pub(crate) fn without_code(status: Result<(), ()>) -> wasmtime::Result<()> {
    Err(if status.is_ok() { I32Exit(0).into() } else { Failure.into() })
}

/// The end of a guest that ended by itself, by a trap or by a limit.
pub(crate) fn of(result: &wasmtime::Result<()>) -> Exit {
    match result {
        Ok(()) => code(0),
        Err(error) if error.is::<Failure>() => failed(EXIT_STATUS_UNKNOWN),
        Err(error) => error.downcast_ref::<I32Exit>().map_or_else(|| exit::of_failure(error), |exit| code(exit.0)),
    }
}

/// Whether the guest's log needs an explanation: an exit code of the guest's own needs none.
pub(crate) fn is_unexplained(error: &wasmtime::Error) -> bool {
    !error.is::<I32Exit>() && !error.is::<Failure>()
}

/// The end of a guest that was asked to end and did not hear it.
pub(crate) fn asked_for(ending: Ending) -> Exit {
    match ending {
        Ending::No => code(0),
        Ending::Interrupt => exit::interrupted(),
        Ending::Stop => exit::stopped(),
        Ending::Kill => killed(),
    }
}
