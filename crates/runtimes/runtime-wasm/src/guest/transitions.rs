//! Follows an instance between its own code and the host's. wasmtime reports every transition, so a
//! host function need not know of the two things that depend on them: which reads may share a
//! barrier, and whose fault an error is.

use coracle_runtime::barrier::Transition;
use wasmtime::component::ResourceTableError;
use wasmtime::{CallHook, Store, Trap, WasmBacktrace};
use wasmtime_wasi::I32Exit;

use super::{Guest, Origin, PodGuest};
use crate::cpu::account::FuelExhausted;
use crate::host_failure::HostFailure;
use crate::memory::{MemoryExceeded, NoMemoryForCall};
use crate::wasi::exit::Failure;
use crate::wasi::missing::MissingImport;

/// Observes a new instance if it imports a source of data or an interface of the host program. The
/// calls of other instances stay cheaper.
pub(crate) fn observe(store: &mut Store<Guest>) {
    let Some(states) = &store.data().states else {
        return;
    };
    let has_host_functions = states.all.iter().any(|it| it.origin == Origin::HostProgram);
    if !states.has_data_sources && !has_host_functions {
        return;
    }
    let is_concurrent = states.has_concurrent_host_functions;
    store.call_hook(move |mut context, hook| {
        let guest = context.data_mut();
        guest.barrier.observe(match hook {
            CallHook::CallingHost => Transition::CallingHost,
            CallHook::ReturningFromHost => Transition::ReturningFromHost,
            CallHook::CallingWasm => Transition::CallingGuest,
            CallHook::ReturningFromWasm => Transition::ReturningFromGuest,
        });
        // A function of the host program sets this when it gets its `Caller`. Any further call
        // shows that it has succeeded, unless it can run beside the guest.
        if matches!(hook, CallHook::CallingHost | CallHook::CallingWasm) {
            guest.is_in_host_program = is_concurrent;
        }
        Ok(())
    });
}

impl PodGuest {
    /// Turns an error into a [`HostFailure`] if it comes from a function of the host program.
    pub(super) fn hide_host_failure(&self, error: wasmtime::Error) -> wasmtime::Error {
        let states = self.states.as_deref();
        // An error that has not passed through the guest is otherwise that of a call's closure.
        let may_be_of_function = error.is::<WasmBacktrace>()
            || states.is_some_and(|states| states.has_concurrent_host_functions);
        if !self.is_in_host_program || !may_be_of_function || is_guests_own(&error) {
            return error;
        }
        let container = &self.network.platform.container;
        let pod = self.account.memory.owner().name();
        let _span = tracing::error_span!("guest", %pod, container = container.container).entered();
        HostFailure::new(error).into()
    }
}

/// Returns whether the guest has trapped, exited or met a limit, even if in a host function.
fn is_guests_own(error: &wasmtime::Error) -> bool {
    error.is::<Trap>()
        || error.is::<I32Exit>()
        || error.is::<Failure>()
        || error.is::<MissingImport>()
        || error.is::<ResourceTableError>()
        || error.is::<FuelExhausted>()
        || error.is::<NoMemoryForCall>()
        || MemoryExceeded::of(error).is_some()
}
