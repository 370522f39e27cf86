//! How guests end, in the terms of containers.
//!
//! A program's exit code is its own. Other ends have the codes that container runtimes report, 128
//! and the number of a signal. A trap is 134 (SIGABRT), an interrupted guest 130, a stopped one
//! 143, a killed one 137. A guest that exceeded its memory is `OOMKilled` and one that used up its
//! instructions `FuelExhausted`, both 137.

use std::fmt::Write as _;

use coracle_runtime::{EXIT_STATUS_UNKNOWN, Exit};
use wasmtime::Trap;
use wasmtime_wasi::I32Exit;

use crate::container::guest::Guest;
use crate::container::termination::Ending;
use crate::cpu::account::FuelExhausted;
use crate::memory::MemoryExceeded;
use crate::wasi::sockets::wasi1;

/// 128 and SIGABRT.
pub(crate) const TRAPPED: i32 = 134;
/// 128 and SIGKILL.
const KILLED: i32 = Exit::KILLED;
/// 128 and SIGINT.
const INTERRUPTED: i32 = 130;
/// 128 and SIGTERM: WASI has no signals, so a guest cannot handle this one and ends.
const TERMINATED: i32 = Exit::TERMINATED;
/// The most bytes of a message: the bound that the kubelet has for a termination message.
const MESSAGE_MAX: usize = 4_096;

/// A component failed through an interface that carries no exit status.
#[derive(Debug, thiserror::Error)]
#[error("the program reported a failure")]
pub(crate) struct Failure;

/// Links `proc_exit`. wasmtime's own would turn a status from 126 on into a trap.
pub(crate) fn add_wasi1_to_linker(linker: &mut wasmtime::Linker<Guest>) -> wasmtime::Result<()> {
    // The exit code is the lowest eight bits, as in POSIX. So `exit(-1)` is 255.
    let proc_exit =
        |status: u32| -> wasmtime::Result<()> { Err(I32Exit(i32::from(status as u8)).into()) };
    linker.func_wrap(wasi1::MODULE, "proc_exit", proc_exit)?;
    Ok(())
}

/// `exit` of `wasi:cli/exit`. wasmtime's version cannot be told from `exit-with-code(1)`.
pub(crate) fn without_code(status: Result<(), ()>) -> wasmtime::Result<()> {
    Err(if status.is_ok() {
        I32Exit(0).into()
    } else {
        Failure.into()
    })
}

/// The end of a guest that ended by itself, by a trap or by a limit.
pub(crate) fn of(result: &wasmtime::Result<()>) -> Exit {
    match result {
        Ok(()) => code(0),
        Err(error) if error.is::<Failure>() => failed(EXIT_STATUS_UNKNOWN),
        Err(error) => error
            .downcast_ref::<I32Exit>()
            .map_or_else(|| of_failure(error), |exit| code(exit.0)),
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
        Ending::Interrupt => code(INTERRUPTED),
        Ending::Stop => code(TERMINATED),
        Ending::Kill => killed(),
    }
}

/// The end of a guest that a limit or a trap ended.
fn of_failure(error: &wasmtime::Error) -> Exit {
    over_a_limit(error).unwrap_or_else(|| trapped(&error.root_cause().to_string()))
}

/// The end of a guest that trapped for this reason.
pub(crate) fn trapped(message: &str) -> Exit {
    Exit {
        message: Some(bounded(message)),
        ..code(TRAPPED)
    }
}

/// The end of a guest that exceeded one of its limits. `None`: the error has another cause.
pub(crate) fn over_a_limit(error: &wasmtime::Error) -> Option<Exit> {
    if let Some(exceeded) = MemoryExceeded::of(error) {
        return Some(out_of_memory(exceeded));
    }
    if let Some(exhausted) = error.downcast_ref::<FuelExhausted>() {
        return Some(limited("FuelExhausted", &exhausted.to_string()));
    }
    (error.downcast_ref::<Trap>() == Some(&Trap::OutOfFuel))
        .then(|| limited("FuelExhausted", "all units of fuel are used"))
}

/// The end of a guest that a memory limit ended.
pub(crate) fn out_of_memory(cause: MemoryExceeded) -> Exit {
    limited("OOMKilled", &cause.to_string())
}

/// The text for a guest's log about its trap: the place in the guest, and the causes.
///
/// The debug form of the error would add the stack of this process where the environment asks for
/// backtraces.
pub(crate) fn explanation(error: &wasmtime::Error) -> String {
    let mut text = error.to_string();
    for (depth, cause) in error.chain().skip(1).enumerate() {
        let _ = write!(
            text,
            "{}{cause}",
            if depth == 0 {
                "\n\nCaused by:\n    "
            } else {
                "\n    "
            }
        );
    }
    if error.downcast_ref() == Some(&Trap::StackOverflow) {
        text.push_str("\n\nIf this recursion has an end, give the node a larger --guest-stack.");
    }
    text
}

/// The end of a killed guest.
pub(crate) fn killed() -> Exit {
    code(KILLED)
}

/// The end of a guest that exited with this code.
pub(crate) fn code(code: i32) -> Exit {
    Exit::of(code)
}

/// The end of a guest that the runtime could not run; the message says why.
pub(crate) fn failed(message: &str) -> Exit {
    Exit {
        message: Some(bounded(message)),
        ..code(1)
    }
}

/// The end of a guest that the runtime killed for this reason.
fn limited(reason: &str, message: &str) -> Exit {
    Exit {
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        ..killed()
    }
}

/// At most [`MESSAGE_MAX`] bytes of a text, cut between characters.
pub(crate) fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(MESSAGE_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trap_is_explained_without_the_stack_of_this_process() {
        let error = wasmtime::Error::msg("wasm trap: unreachable")
            .context("in the guest")
            .context("at function 0");
        assert_eq!(
            explanation(&error),
            "at function 0\n\nCaused by:\n    in the guest\n    wasm trap: unreachable"
        );
    }

    #[test]
    fn the_end_of_a_guest_names_the_limit_that_it_exceeded() {
        let end = |error: wasmtime::Error| of_failure(&error.context("in the guest"));
        let memory = end(wasmtime::Error::new(MemoryExceeded::Container {
            limit: 10,
        }));
        assert_eq!(
            (memory.code, memory.reason.as_deref()),
            (KILLED, Some("OOMKilled"))
        );
        for error in [
            wasmtime::Error::new(FuelExhausted { total: 5 }),
            wasmtime::Error::new(Trap::OutOfFuel),
        ] {
            let fuel = end(error);
            assert_eq!(
                (fuel.code, fuel.reason.as_deref()),
                (KILLED, Some("FuelExhausted"))
            );
        }
        let trap = end(wasmtime::Error::new(Trap::UnreachableCodeReached));
        assert_eq!((trap.code, trap.reason), (TRAPPED, None));
        assert!(
            trap.message
                .is_some_and(|message| message.contains("unreachable"))
        );
    }

    #[test]
    fn a_message_is_cut_between_characters() {
        let exit = failed(&"é".repeat(MESSAGE_MAX));
        assert_eq!(exit.message.map(|message| message.len()), Some(MESSAGE_MAX));
        let exit = failed(&format!("a{}", "é".repeat(MESSAGE_MAX)));
        assert_eq!(
            exit.message.map(|message| message.len()),
            Some(MESSAGE_MAX - 1)
        );
    }
}
