//! The state of one guest instance, and the views through which the host interfaces reach their
//! parts of it.

mod barrier;
pub(crate) mod handles;
pub(crate) mod transitions;

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use coracle_http::buffers::Buffers;
use coracle_runtime::barrier::BarrierSharing;
use coracle_sandbox::replicated::LockHolder;
use tokio::sync::oneshot;
use wasmtime::{AsContext as _, AsContextMut as _, Store, StoreContext, StoreContextMut};
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::{WasiCtxView, WasiView};
use wasmtime_wasi_http::p2::body::HostOutgoingBody;
use wasmtime_wasi_http::p2::types::HostResponseOutparam;
use wasmtime_wasi_http::{WasiHttpCtx, WasiHttpCtxView, WasiHttpView};

#[cfg(feature = "diagnostics")]
use crate::compiler::compiled::Compiled;
use crate::cpu::account::Account;
use crate::exports::options::ContextValue;
use crate::exports::value::Forwarded;
use crate::limiter::Limiter;
use crate::meter::Meter;
use crate::observe::Observer;
use crate::observe::backtrace::PanicMessage;
#[cfg(feature = "diagnostics")]
use crate::observe::profile::Interrupted;
use crate::wasi::body_stream::BodiesView;
use crate::wasi::environment::{EnvironmentView, WasiEnvironment};
use crate::wasi::filesystem::changes::Metered;
use crate::wasi::filesystem::positions::SharedPosition;
use crate::wasi::filesystem::wasi1::descriptors::ModuleFiles;
use crate::wasi::filesystem::{FilesView, GuestFiles};
use crate::wasi::platform::{ContainerHandle, Platform};
use crate::wasi::sockets::wasi1::{Descriptors, Module, ModuleView};
use crate::wasi::sockets::{GuestNetwork, Sockets, SocketsView};
use crate::wasi::stdio::StandardStreams;
use crate::wasi::timers::TimersView;

/// The maximum number of the host's resources per instance, such as files, sockets and streams.
///
/// Exceeding it is a trap, so a pod must reach its limit of 1,024 sockets first. In WASI 0.2, a
/// connection with its streams, their pollables and a timeout takes eight.
pub(crate) const RESOURCES_MAX: usize = 12_288;

/// The data of each store: the `T` of wasmtime's `Store<T>` and `Linker<T>`. Host functions reach
/// their state through a getter.
pub struct Guest {
    kind: Kind,
    /// The bindings that a caller has created for this instance.
    pub(crate) bindings: Option<Arc<dyn Any + Send + Sync>>,
}

#[expect(
    clippy::large_enum_variant,
    reason = "nearly all stores are those of pods"
)]
enum Kind {
    Pod(PodGuest),
    /// An instance of a stub, with the channel for the single call of its closure.
    Stub(Option<oneshot::Sender<Forwarded>>),
}

/// The reason why a pod's host functions never see a stub.
const ONLY_PODS: &str = "a stub imports only its own functions";

#[doc(hidden)]
impl Deref for Guest {
    type Target = PodGuest;

    fn deref(&self) -> &PodGuest {
        let Kind::Pod(guest) = &self.kind else {
            unreachable!("{ONLY_PODS}")
        };
        guest
    }
}

#[doc(hidden)]
impl DerefMut for Guest {
    fn deref_mut(&mut self) -> &mut PodGuest {
        let Kind::Pod(guest) = &mut self.kind else {
            unreachable!("{ONLY_PODS}")
        };
        guest
    }
}

/// Whose code implements an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    BuiltIn,
    HostProgram,
}

/// The state of one interface in one container.
pub(crate) struct State {
    type_id: TypeId,
    value: Box<dyn Any + Send + Sync>,
    origin: Origin,
}

impl State {
    pub(crate) fn new<S: Send + Sync + 'static>(state: S, origin: Origin) -> Self {
        Self {
            type_id: TypeId::of::<S>(),
            value: Box::new(Arc::new(state)),
            origin,
        }
    }
}

/// The states of the interfaces that a container imports.
pub(crate) struct States {
    pub(crate) container: ContainerHandle,
    pub(crate) all: Vec<State>,
    /// Whether any of the interfaces uses [`Guest::call_source`].
    pub(crate) has_data_sources: bool,
    /// Whether the host program has a function or a stream that can fail while the guest runs on.
    pub(crate) has_concurrent_host_functions: bool,
}

impl States {
    pub(crate) fn of<S: 'static>(&self) -> Option<(&Arc<S>, Origin)> {
        let state = self.all.iter().find(|it| it.type_id == TypeId::of::<S>())?;
        Some((state.value.downcast_ref()?, state.origin))
    }
}

impl fmt::Debug for States {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("States")
            .field("container", &self.container)
            .finish_non_exhaustive()
    }
}

/// What an instance knows about the call that it handles.
#[derive(Clone, Debug)]
pub(crate) struct CallScope {
    pub(crate) meter: Arc<Meter>,
    pub(crate) context: Option<ContextValue>,
}

/// The state of an instance in a pod.
#[expect(missing_debug_implementations, reason = "other crates cannot name it")]
pub struct PodGuest {
    /// The WASI 0.1 context, which wraps the WASI 0.2 context.
    pub(crate) wasi: WasiP1Ctx,
    pub(crate) streams: StandardStreams,
    /// The last instant that the guest has read from the system's monotonic clock, or 0.
    pub(crate) last_instant: Arc<AtomicU64>,
    pub(crate) http: WasiHttpCtx,
    pub(crate) wasi_env: Arc<WasiEnvironment>,
    pub(crate) network: GuestNetwork,
    /// The sockets of a core module.
    pub(crate) descriptors: Descriptors,
    pub(crate) module_files: ModuleFiles,
    pub(crate) meters: BTreeMap<u32, Metered>,
    pub(crate) positions: BTreeMap<u32, Weak<SharedPosition>>,
    pub(crate) lock_holder: Option<Arc<LockHolder>>,
    pub(crate) memory: Limiter,
    /// The charge for what the host holds behind the instance's handles.
    pub(crate) handle_charge: handles::HandleCharge,
    /// The largest head among the instance's WASI 0.2 requests, since wasmtime hides their sizes.
    pub(crate) head_bytes: u64,
    /// `None` if the program imports only core WASI.
    pub(crate) states: Option<Arc<States>>,
    pub(crate) call: Option<CallScope>,
    pub(crate) barrier: BarrierSharing,
    /// Whether a function of the host program may be the source of an error. See `transitions.rs`.
    pub(crate) is_in_host_program: bool,
    pub(crate) account: Arc<Account>,
    pub(crate) observer: Arc<Observer>,
    /// The remaining fuel at the last check.
    pub(crate) fuel: u64,
    /// The code that the instance runs, for naming the functions in a profile.
    #[cfg(feature = "diagnostics")]
    pub(crate) compiled: Compiled,
}

impl PodGuest {
    /// Adds the message of the guest's panic to its error.
    pub(crate) fn explain_panic(&self, error: wasmtime::Error) -> wasmtime::Error {
        PanicMessage::attach(error, &self.streams.take_stderr())
    }
}

impl fmt::Debug for Guest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guest")
            .field("is_stub", &self.is_stub())
            .finish_non_exhaustive()
    }
}

impl WasiView for Guest {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        self.wasi.ctx()
    }
}

impl WasiHttpView for Guest {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        let PodGuest {
            wasi,
            network,
            http,
            ..
        } = &mut **self;
        WasiHttpCtxView {
            hooks: network,
            table: wasi.ctx().table,
            ctx: http,
        }
    }
}

impl FilesView for Guest {
    fn files(&mut self) -> GuestFiles<'_> {
        self.module().files
    }
}

impl ModuleView for Guest {
    fn module(&mut self) -> Module<'_> {
        let guest = &mut **self;
        let network = &guest.network;
        let files = GuestFiles {
            wasi: &mut guest.wasi,
            mounts: &guest.wasi_env.mounts,
            module_files: &mut guest.module_files,
            meters: &mut guest.meters,
            positions: &mut guest.positions,
            lock_holder: guest.lock_holder.as_ref(),
            open_files: &network.pod.files,
            memory: &network.memory,
            platform: &network.platform,
            virtual_pod: guest.account.virtual_pod.as_deref(),
        };
        Module {
            files,
            descriptors: &mut guest.descriptors,
            network,
        }
    }
}

impl SocketsView for Guest {
    fn pod_sockets(&mut self) -> Sockets<'_> {
        let PodGuest { wasi, network, .. } = &mut **self;
        Sockets {
            net: network,
            table: wasi.ctx().table,
        }
    }
}

impl EnvironmentView for Guest {
    fn environment(&self) -> &WasiEnvironment {
        &self.wasi_env
    }
}

impl TimersView for Guest {
    fn report_timer(&self, nanos: u64) {
        let length = std::time::Duration::from_nanos(nanos);
        self.network.host().timer_set(length);
    }
}

impl BodiesView for Guest {
    fn buffers(&self) -> &Arc<Buffers> {
        self.network.memory.buffers()
    }

    fn platform(&self) -> &Arc<Platform> {
        &self.network.platform
    }
}

impl Guest {
    fn new(kind: Kind) -> Self {
        Self {
            kind,
            bindings: None,
        }
    }

    pub(crate) fn of_pod(guest: PodGuest) -> Self {
        Self::new(Kind::Pod(guest))
    }

    pub(crate) fn stub() -> Self {
        Self::new(Kind::Stub(None))
    }

    /// Sets the call that a pod's instance handles from now on.
    pub(crate) fn set_call(&mut self, call: Option<CallScope>) {
        let meter = call.as_ref().map(|call| Arc::clone(&call.meter));
        self.memory.instance.report_to(meter);
        self.call = call;
        self.is_in_host_program = false;
        // No caller may see what the instance has printed for another.
        self.streams.take_stderr();
    }

    pub(crate) fn is_stub(&self) -> bool {
        matches!(self.kind, Kind::Stub(_))
    }

    /// Gives a stub the channel for its next call.
    pub(crate) fn set_forward(&mut self, forward: oneshot::Sender<Forwarded>) {
        self.kind = Kind::Stub(Some(forward));
    }

    /// Takes a stub's channel. Only the first call gets it.
    pub(crate) fn take_forward(&mut self) -> Option<oneshot::Sender<Forwarded>> {
        if let Kind::Stub(forward) = &mut self.kind {
            forward.take()
        } else {
            None
        }
    }

    /// Returns whether a WASI 0.2 handler has returned without finishing its response, which ends
    /// only with the store, or has leaked so many resources that a later request could hit the limit.
    pub(crate) fn has_leftovers(&mut self) -> bool {
        let table = self.wasi.ctx().table;
        let mut resources = table.iter().map(|(_, resource)| resource.entry());
        table.len() > RESOURCES_MAX / 2
            || resources.any(|resource| {
                resource.is::<HostOutgoingBody>() || resource.is::<HostResponseOutparam>()
            })
    }

    /// Charges the difference between the last reading of [`fuel_left`] and this one.
    pub(crate) fn charge_fuel_down_to(&mut self, left: Option<u64>) -> wasmtime::Result<()> {
        let Some(left) = left else {
            return Ok(());
        };
        let used = self.fuel.saturating_sub(left);
        self.fuel = left;
        if let Some(call) = &self.call {
            call.meter.add_fuel(used);
        }
        self.account.charge_fuel(used)?;
        Ok(())
    }
}

/// Reads an instance's fuel, if it counts any. Running code keeps its count in a register, so the
/// reading is accurate only to within the account's fuel interval.
pub(crate) fn fuel_left(context: StoreContext<'_, Guest>) -> wasmtime::Result<Option<u64>> {
    let consumes_fuel = context.data().account.consumes_fuel();
    consumes_fuel.then(|| context.get_fuel()).transpose()
}

/// Charges the fuel used since the last check.
pub(crate) fn charge_fuel(mut context: StoreContextMut<'_, Guest>) -> wasmtime::Result<()> {
    let left = fuel_left(context.as_context())?;
    context.data_mut().charge_fuel_down_to(left)
}

/// Gives an instance the container's remaining fuel, capped at `most`. The instance's earlier use
/// must already have been charged.
pub(crate) fn refuel(store: &mut Store<Guest>, most: Option<u64>) -> wasmtime::Result<()> {
    if store.data().account.consumes_fuel() {
        let tank = store
            .data()
            .account
            .charge_fuel(0)?
            .min(most.unwrap_or(u64::MAX));
        store.set_fuel(tank)?;
        store.data_mut().fuel = tank;
    }
    Ok(())
}

/// Charges the fuel that an instance used between the last check and the end of its work.
pub(crate) fn charge_last_fuel(store: &mut Store<Guest>) {
    // If this exhausts the container's fuel, the next instance or call finds out.
    let _ = charge_fuel(store.as_context_mut());
}

/// Charges an instance's last fuel, hides a failure of the host, and keeps its core dump if it has
/// crashed. Everything that runs a guest passes the result through here, while the store exists.
pub(crate) async fn finish_run<T>(
    store: &mut Store<Guest>,
    result: wasmtime::Result<T>,
) -> wasmtime::Result<T> {
    charge_last_fuel(store);
    let result = result.map_err(|error| store.data().hide_host_failure(error));
    #[cfg(feature = "diagnostics")]
    if let Err(error) = result {
        keep_core_dump(store, &error).await;
        return Err(error);
    }
    result
}

/// Adds the running guest's stack to its container's profile, if one is being recorded.
#[cfg(feature = "diagnostics")]
pub(crate) fn sample_stack(context: StoreContext<'_, Guest>) {
    let guest = context.data();
    let profiler = &guest.observer.profiler;
    if !profiler.is_on() {
        return;
    }
    let platform = &guest.network.platform;
    let name = match &platform.hosts.component {
        Some(component) => &component.name,
        None => &platform.container.container,
    };
    let instance = Interrupted {
        code_address: guest.compiled.addresses().start,
        new_profiler: &|| guest.compiled.profiler(name),
        cpu_nanos: guest.account.cpu_nanos(),
    };
    profiler.sample(&context, instance);
}

/// Keeps a core dump of an instance if `error` is a trap and the pod asks for dumps. The container's
/// log tells the outcome. The future is boxed, so that a healthy guest reserves no space for it.
#[cfg(feature = "diagnostics")]
fn keep_core_dump<'a>(
    store: &'a mut Store<Guest>,
    error: &'a wasmtime::Error,
) -> futures_util::future::BoxFuture<'a, ()> {
    use wasmtime::{Trap, WasmCoreDump};

    Box::pin(async move {
        // A guest that exits or exceeds a limit has not crashed.
        let trap = error.downcast_ref::<Trap>();
        let has_crashed = trap.is_some_and(|trap| *trap != Trap::OutOfFuel);
        let observer = Arc::clone(&store.data().observer);
        let Some(dumper) = &observer.core_dumper else {
            return;
        };
        let Some(dump) = error.downcast_ref::<WasmCoreDump>() else {
            return;
        };
        if !has_crashed || !dumper.take_turn() {
            return;
        }
        let platform = Arc::clone(&store.data().network.platform);
        let id = &platform.container;
        let memory_bytes = store.data().memory.instance.held();
        let serialize = || dump.serialize(store, &id.container);
        let note = match dumper.write(id, memory_bytes, serialize).await {
            Ok(()) => {
                "coracle: the node keeps a core dump; `coracle core-dump` saves it".to_owned()
            }
            Err(cause) => format!("coracle: the node keeps no core dump: {cause}"),
        };
        platform.log.line(&note);
    })
}
