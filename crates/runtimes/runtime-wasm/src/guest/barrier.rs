//! Tells an instance's [`BarrierSharing`](coracle_runtime::barrier::BarrierSharing) what the
//! instance does. wasmtime reports every transition, so a host function need not know of the rule.

use coracle_runtime::barrier::{Barrier, DataSource, Transition};
use wasmtime::{CallHook, Store};

use super::Guest;

/// Observes a new instance if it imports a source. The calls of other instances stay cheaper.
pub(crate) fn observe(store: &mut Store<Guest>) {
    let states = store.data().states.as_ref();
    if !states.is_some_and(|states| states.has_data_sources) {
        return;
    }
    store.call_hook(|mut context, hook| {
        context.data_mut().barrier.observe(match hook {
            CallHook::CallingHost => Transition::CallingHost,
            CallHook::ReturningFromHost => Transition::ReturningFromHost,
            CallHook::CallingWasm => Transition::CallingGuest,
            CallHook::ReturningFromWasm => Transition::ReturningFromGuest,
        });
        Ok(())
    });
}

impl Guest {
    /// Runs the body of a host function that does nothing but call `source`. The borrow proves that
    /// the instance does nothing else meanwhile.
    #[doc(hidden)]
    pub async fn call_source<T, E, F: Future<Output = Result<T, E>>>(
        &mut self,
        source: DataSource,
        run: impl FnOnce(Barrier) -> F,
    ) -> Result<T, E> {
        let call = self.barrier.begin(source);
        let output = run(call.barrier()).await?;
        self.barrier.succeeded(call);
        Ok(output)
    }
}
