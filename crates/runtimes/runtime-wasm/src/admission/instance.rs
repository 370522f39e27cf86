//! An instance that runs one job at a time: creating it, and running a job in it. A job is a call to
//! a library, a WASI 0.2 request, or a trigger's message.

use std::sync::Arc;

use coracle_api::annotations::calls::InstanceReuse;
use coracle_runtime::budget::{Exhausted, Guard};
use tokio::sync::Mutex;
use wasmtime::component::Instance;
use wasmtime::{AsContextMut as _, Store};

use crate::admission::Admission;
use crate::admission::job::{CallStore, Output, ScopedJob};
use crate::container::Container;
use crate::cpu::slices;
use crate::exports::options::ContextValue;
use crate::guest::handles;
use crate::guest::{CallScope, Guest, charge_fuel, charge_last_fuel, finish_run, refuel};
use crate::memory::permits::Permit;
use crate::meter::Meter;
use crate::open_files;
use crate::programs::private_pool::PrivateSlot;
use crate::programs::program::Code;
use crate::shared::Shared;

/// The namespace has no file descriptors left for a library's code.
#[derive(Debug, thiserror::Error)]
#[error("{0}; start the node with a higher limit (ulimit -n)")]
pub(crate) struct NoDescriptors(Exhausted);

/// A store that a call's closure can borrow for `'static`.
struct SharedStore(Arc<Mutex<Store<Guest>>>);

/// Charges the fuel of a call that was canceled, or that failed while creating its instance.
impl Drop for SharedStore {
    fn drop(&mut self) {
        if let Ok(mut store) = self.0.try_lock() {
            charge_last_fuel(&mut store);
        }
    }
}

/// An instance with its store.
pub(crate) struct LiveInstance {
    store: SharedStore,
    instance: Instance,
    pub(crate) code: Arc<Code>,
    /// The bytes of memory that the instance held right after instantiation.
    pub(crate) first_bytes: u64,
    /// The bytes of memory that the instance held after its last call.
    pub(crate) held_bytes: u64,
    /// Whether the namespace could afford to keep the code loaded when the instance was created. It
    /// is asked only for a pooled instance, because that takes a system call.
    pub(crate) may_stay: bool,
    /// Whether the node or another call needed the instance's memory after its last call.
    pub(crate) is_needed: bool,
    /// An instance asks for its directories only once, but each later call may block on a file.
    has_files: bool,
    /// A library's caller gets the message of a panic. That of a service is only for the log.
    explains_panics: bool,
    _descriptors: Vec<Arc<Guard>>,
    _permit: Permit,
    _private_slot: Option<PrivateSlot>,
}

impl LiveInstance {
    /// Charges the handles that a service's instance has kept, and returns their bytes. Returns
    /// `None` if the next request must not inherit them.
    pub(super) fn kept_bytes(&self) -> Option<u64> {
        let mut store = self.store.0.try_lock().ok()?;
        if store.data_mut().has_leftovers() {
            return None;
        }
        handles::charge(&mut store.as_context_mut()).ok()
    }
}

/// Everything that it takes to create an instance.
pub(crate) struct NewInstance {
    pub(crate) admission: Arc<Admission>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) container: Arc<Container>,
    pub(crate) code: Arc<Code>,
    pub(super) permit: Permit,
    pub(super) private_slot: Option<PrivateSlot>,
    /// Clients must not be able to fail a probe by using up the node's memory.
    pub(crate) is_for_probe: bool,
}

impl NewInstance {
    /// Creates the instance's store.
    pub(crate) fn store(&self) -> wasmtime::Result<Store<Guest>> {
        let mut store = self.container.store(&self.code, &self.shared)?;
        let memory = &mut store.data_mut().memory.instance;
        memory.join_crowd();
        if self.container.is_library {
            memory.borrow_for_calls();
        } else if self.admission.reuse != InstanceReuse::Shared {
            // A shared instance holds the pod's state, which must not be lost to others' clients.
            memory.serve_clients();
            memory.is_for_probe = self.is_for_probe;
        }
        if let Some(limit) = self.admission.instance_memory {
            memory.limit_to(limit);
            let copy_limit = usize::try_from(limit).unwrap_or(usize::MAX);
            let copy_limit = copy_limit.min(store.hostcall_fuel());
            store.set_hostcall_fuel(copy_limit);
        }
        Ok(store)
    }
}

/// What a call runs in.
pub(crate) enum Start {
    Idle(LiveInstance),
    New(NewInstance),
}

/// One use of an instance.
pub(crate) struct Work<'a> {
    /// `None` only creates the instance.
    pub(crate) job: Option<ScopedJob<'a>>,
    /// The fuel for creating the instance and running the job together.
    pub(crate) fuel: Option<u64>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) context: Option<ContextValue>,
}

/// The outcome of a successful job.
pub(crate) struct Done {
    /// The instance, unless the closure has kept its store.
    pub(crate) instance: Option<LiveInstance>,
    pub(crate) output: Output,
}

/// Runs a job in an instance, creating the instance if necessary. An error discards the instance,
/// because wasmtime locks a store in which anything has trapped.
pub(crate) async fn enter(start: Start, work: Work<'_>) -> wasmtime::Result<Done> {
    let scope = CallScope {
        meter: Arc::clone(&work.meter),
        context: work.context,
    };
    let mut live = match start {
        Start::Idle(live) => live,
        // Boxed, so that the future of a call with an idle instance does not reserve space for a
        // store.
        Start::New(new) => Box::pin(instantiate(new, scope.clone(), work.fuel)).await?,
    };
    let Some(ScopedJob(closure)) = work.job else {
        live.store.0.try_lock()?.data_mut().set_call(None);
        return Ok(Done {
            instance: Some(live),
            output: Box::new(()),
        });
    };
    if live.has_files {
        slices::has_files().await;
    }

    let mut store = Arc::clone(&live.store.0).try_lock_owned()?;
    store.data_mut().set_call(Some(scope));
    let memory = &mut store.data_mut().memory.instance;
    memory.begin_request(live.first_bytes);
    let fuel_left = work.fuel.map(|fuel| fuel.saturating_sub(work.meter.fuel()));
    refuel(&mut store, fuel_left)?;
    let called = closure(CallStore(store), live.instance).await;

    // If the store is still locked, the closure has kept it, and the instance cannot be reused.
    let Ok(mut store) = live.store.0.try_lock() else {
        return Ok(Done {
            instance: None,
            output: called?,
        });
    };
    let called = match called {
        Err(error) if live.explains_panics => Err(store.data().explain_panic(error)),
        called => called,
    };
    let output = finish_run(&mut store, called).await?;
    store.data_mut().set_call(None);
    live.held_bytes = store.data().memory.instance.held();
    store.data_mut().memory.instance.is_for_probe = false;
    live.is_needed = store.data().memory.instance.is_needed();
    live.has_files = slices::may_block();
    drop(store);
    Ok(Done {
        instance: Some(live),
        output,
    })
}

async fn instantiate(
    new: NewInstance,
    scope: CallScope,
    fuel: Option<u64>,
) -> wasmtime::Result<LiveInstance> {
    let Some(pre) = new.code.callable() else {
        wasmtime::bail!("the program is neither a service nor a library")
    };
    // A service's container pays for its code all the time, and a library's only with instances.
    let is_library = new.container.is_library;
    let descriptors = if is_library {
        let charged = new.container.charge_code(&new.shared);
        charged.map_err(NoDescriptors)?
    } else {
        Vec::new()
    };
    let shared_store = SharedStore(Arc::new(Mutex::new(new.store()?)));
    let mut store = shared_store.0.try_lock()?;
    store.data_mut().set_call(Some(scope));
    refuel(&mut store, fuel)?;
    let instance = pre.instantiate_async(&mut *store).await;
    let instance = finish_run(&mut store, instance).await?;
    // Unlike `finish_run`, this fails if the container has no fuel left.
    charge_fuel(store.as_context_mut())?;
    let first_bytes = store.data().memory.instance.held();
    drop(store);
    new.admission.record_first_size(first_bytes);
    slices::leave_caller_if_large(first_bytes).await;
    Ok(LiveInstance {
        store: shared_store,
        instance,
        code: new.code,
        first_bytes,
        held_bytes: first_bytes,
        may_stay: !is_library
            || new.admission.reuse != InstanceReuse::Pooled
            || new.shared.inline.is_some()
            || open_files::can_spare(new.container.account.memory.owner()),
        is_needed: false,
        has_files: slices::may_block(),
        explains_panics: is_library,
        _descriptors: descriptors,
        _permit: new.permit,
        _private_slot: new.private_slot,
    })
}
