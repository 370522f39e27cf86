//! Interfaces that a host program offers to components. Coracle's own interfaces (`builtin.rs`) use
//! the same mechanism.

pub(crate) mod builtin;

use std::any::{TypeId, type_name};
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use coracle_api::annotations::interfaces::label;
use coracle_base::OrderBy as _;
use serde::de::DeserializeOwned;
use wasmtime::Engine;
use wasmtime::component::{HasData, Linker, ResourceTable};
use wasmtime_wasi::WasiView as _;

use crate::compiler::proposals;
use crate::compiler::proposals::Calls;
use crate::exports::options::ContextValue;
use crate::guest::{Guest, Origin, State, States};
use crate::host_failure::HostFailure;
use crate::offers;
use crate::recent::Recent;
use crate::wasi::connector::Connector;
use crate::wasi::platform::ContainerHandle;
use crate::wasi::sockets::GuestNetwork;

/// Why a node cannot offer an [`Interface`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InterfaceError {
    #[error("cannot link {}: {cause:#}", .names.join(", "))]
    Link {
        names: Vec<String>,
        cause: wasmtime::Error,
    },
    #[error(
        "add_to_linker defines no interface {0}; compare the name and version with the WIT file"
    )]
    NotDefined(String),
    #[error("the interface with the state {state} has no name")]
    Unnamed { state: &'static str },
    #[error(
        "the interface name {0:?} must have the form NAMESPACE:PACKAGE/INTERFACE@VERSION, with at \
         most 62 characters"
    )]
    InvalidName(String),
    #[error("the node already offers {0}, or a compatible version of it")]
    DuplicateName(String),
    #[error(
        "two interfaces have the state {state}; add them as one world, or give each its own type"
    )]
    DuplicateState { state: &'static str },
}

/// The function that creates an interface's state panicked.
#[derive(Debug, thiserror::Error)]
#[error("the state of {}: {cause}", .names.join(", "))]
pub(crate) struct StatePanicked {
    names: Vec<String>,
    cause: HostFailure,
}

/// The receiver of a host function. Implement the `Host` traits of `bindgen!` for `Caller<'_, S>`,
/// where `S` is your state.
#[derive(Debug)]
#[non_exhaustive]
pub struct Caller<'a, S> {
    /// The state of the calling container. All of its instances share this state, and may make
    /// calls concurrently.
    pub state: &'a Arc<S>,
    /// The calling container.
    pub container: &'a ContainerHandle,
    /// The calling instance's resources, which are dropped with the instance. The table holds at
    /// most 4,096 entries, including WASI's.
    pub table: &'a mut ResourceTable,
    context: Option<&'a ContextValue>,
    network: &'a GuestNetwork,
}

impl<S> Caller<'_, S> {
    /// Returns a connector with the calling guest's permissions.
    #[doc(hidden)]
    pub fn connector(&self) -> Connector {
        Connector(self.network.clone())
    }

    /// Returns the value that the host attached to the current call with `Call::context`.
    ///
    /// Returns `None` if the guest is not handling such a call, or if the value's JSON form cannot
    /// be read as a `T`.
    pub fn context<T: DeserializeOwned + Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        self.context?.as_portable()
    }

    /// Returns the value that the host attached to the current call with `Call::local_context`.
    ///
    /// Returns `None` if the guest is not handling such a call, or if the value is not a `T`.
    pub fn local_context<T: Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        self.context?.as_local()
    }
}

/// Tells `add_to_linker` that host functions get a [`Caller`]. Implement the `HostWithStore` traits
/// of `bindgen!` for this type.
#[derive(Debug)]
pub struct HasCaller<S>(PhantomData<fn() -> S>);

impl<S: 'static> HasData for HasCaller<S> {
    type Data<'a> = Caller<'a, S>;
}

/// The function that `add_to_linker` takes. It finds the [`Caller`] in the data of a store.
pub type Getter<S> = for<'a> fn(&'a mut Guest) -> Caller<'a, S>;

fn caller<S: 'static>(guest: &mut Guest) -> Caller<'_, S> {
    let guest = &mut **guest;
    let found = guest
        .states
        .as_deref()
        .and_then(|states| Some((states.of::<S>()?, &states.container)));
    let ((state, origin), container) =
        found.expect("a container has a state for each interface that it imports");
    guest.is_in_host_program |= origin == Origin::HostProgram;
    Caller {
        state,
        container,
        table: guest.wasi.ctx().table,
        context: guest.call.as_ref().and_then(|call| call.context.as_ref()),
        network: &guest.network,
    }
}

type Link = dyn Fn(&mut Linker<Guest>) -> wasmtime::Result<()> + Send + Sync;
type NewState = dyn Fn(&ContainerHandle, Origin) -> State + Send + Sync;

/// One or more WIT interfaces with their implementation, for `ClusterBuilder::interface`.
#[derive(Clone)]
pub struct Interface {
    names: Vec<String>,
    link: Arc<Link>,
    /// The address of `add_to_linker`.
    link_address: usize,
    state: Arc<NewState>,
    state_type: (TypeId, &'static str),
    is_restricted: bool,
    may_block: bool,
    has_data_sources: bool,
}

impl fmt::Debug for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Interface")
            .field("names", &self.names)
            .finish_non_exhaustive()
    }
}

impl Interface {
    /// Creates a set of interfaces for a node to offer.
    ///
    /// - `names` are the full names that `add_to_linker` defines, such as `acme:shop/stock@1.0.0`.
    ///   Guests may call only these, in any compatible version. An interface that has only types
    ///   needs no entry.
    /// - `add_to_linker` is the function that `bindgen!` generates for an interface or a world,
    ///   written as `add_to_linker::<_, HasCaller<S>>`.
    /// - `state` creates the state for each container that imports one of the names. The node drops
    ///   it when that container exits.
    ///
    /// Each `Interface` on a node needs its own type `S`. The cluster checks this, and the names,
    /// when it starts.
    pub fn new<S: Send + Sync + 'static>(
        names: impl IntoIterator<Item = impl Into<String>>,
        add_to_linker: fn(&mut Linker<Guest>, Getter<S>) -> wasmtime::Result<()>,
        state: impl Fn(&ContainerHandle) -> S + Send + Sync + 'static,
    ) -> Self {
        Self {
            names: names.into_iter().map(Into::into).collect(),
            link: Arc::new(move |linker| add_to_linker(linker, caller::<S>)),
            link_address: add_to_linker as usize,
            state: Arc::new(move |container, origin| State::new(state(container), origin)),
            state_type: (TypeId::of::<S>(), type_name::<S>()),
            is_restricted: true,
            may_block: false,
            has_data_sources: false,
        }
    }

    /// Lets every pod import these interfaces. Otherwise a pod's ServiceAccount needs the verb
    /// `use` on `interfaces.coracle.dev`.
    #[must_use]
    pub fn unrestricted(mut self) -> Self {
        self.is_restricted = false;
        self
    }

    /// Declares that the functions may block their thread, for example on a synchronous database
    /// client. Guests that import them then run on threads of their own, which makes a short call
    /// many times more expensive.
    ///
    /// Without this, the functions must behave like any other async code, because they may run on
    /// the task of whoever called the guest.
    #[must_use]
    pub fn blocking(mut self) -> Self {
        self.may_block = true;
        self
    }

    /// Declares that some of the functions use [`Guest::call_source`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_data_sources(mut self) -> Self {
        self.has_data_sources = true;
        self
    }

    /// The full names of the interfaces.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    fn link_key(&self) -> LinkKey {
        LinkKey {
            names: self.names.clone(),
            link_address: self.link_address,
            state_type: self.state_type.0,
        }
    }

    /// Validates the interfaces by linking them into a scratch linker, and returns the kind of
    /// engine that they need.
    fn check(&self) -> Result<Calls, InterfaceError> {
        let link = |calls: Calls| {
            let mut linker = Linker::new(&Engine::new(&proposals::config(calls))?);
            (self.link)(&mut linker).map(|()| (linker, calls))
        };
        // Try the cheaper engine first, and use concurrent calls only if linking fails there.
        let linked = link(Calls::Single).or_else(|_| link(Calls::Concurrent));
        let (mut linker, calls) = linked.map_err(|cause| InterfaceError::Link {
            names: self.names.clone(),
            cause,
        })?;
        // A linker cannot list its names, but it refuses to define one twice. So if defining a name
        // succeeds, that name was missing.
        match self
            .names
            .iter()
            .find(|name| linker.root().func_wrap(name, |_, (): ()| Ok(())).is_ok())
        {
            Some(name) => Err(InterfaceError::NotDefined(name.clone())),
            None if self.names.is_empty() => Err(InterfaceError::Unnamed {
                state: self.state_type.1,
            }),
            None => Ok(calls),
        }
    }
}

/// The interfaces that a node offers beyond core WASI.
#[derive(Debug, Default)]
pub(crate) struct Interfaces(Vec<Entry>);

/// Identifies what an [`Interface`] adds to a linker. That is only code, because each container
/// gets its state separately.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LinkKey {
    names: Vec<String>,
    link_address: usize,
    state_type: TypeId,
}

#[derive(Debug)]
struct Entry {
    interface: Interface,
    calls: Calls,
    origin: Origin,
}

impl Interfaces {
    /// Validates the interfaces. The error describes the first problem.
    pub(crate) fn new(
        builtin: Vec<Interface>,
        from_host: Vec<Interface>,
    ) -> Result<Self, InterfaceError> {
        // A check builds engines, which is too slow to repeat for each node of each test.
        static CHECKED: Recent<Vec<LinkKey>, OnceLock<Vec<Calls>>> = Recent::new();
        let keys = builtin.iter().chain(&from_host).map(Interface::link_key);
        let checked = CHECKED.entry(keys.collect());

        let mut labels: Vec<String> = offers::core().filter_map(|name| label(&name)).collect();
        let mut entries: Vec<Entry> = Vec::new();
        let own = builtin.len();
        for interface in builtin.into_iter().chain(from_host) {
            for name in &interface.names {
                let label = label(name).ok_or_else(|| InterfaceError::InvalidName(name.clone()))?;
                if labels.contains(&label) {
                    return Err(InterfaceError::DuplicateName(name.clone()));
                }
                labels.push(label);
            }
            // A container's states are looked up by type, so each type must be unique.
            if entries
                .iter()
                .any(|entry| entry.interface.state_type.0 == interface.state_type.0)
            {
                let state = interface.state_type.1;
                return Err(InterfaceError::DuplicateState { state });
            }
            let calls = match checked.get() {
                Some(all) => all[entries.len()],
                None => interface.check()?,
            };
            entries.push(Entry {
                calls,
                interface,
                origin: if entries.len() < own {
                    Origin::BuiltIn
                } else {
                    Origin::HostProgram
                },
            });
        }
        checked.get_or_init(|| entries.iter().map(|entry| entry.calls).collect());
        Ok(Self(entries))
    }

    /// Returns the names of all interfaces that guests may call, including core WASI.
    pub(crate) fn offered(&self) -> Vec<String> {
        offers::core()
            .chain(
                self.0
                    .iter()
                    .flat_map(|entry| entry.interface.names.clone()),
            )
            .collect()
    }

    /// Nodes with equal keys build equal linkers.
    pub(crate) fn link_keys(&self) -> Vec<LinkKey> {
        let key = |entry: &Entry| entry.interface.link_key();
        self.0.iter().map(key).collect()
    }

    /// Links the interfaces that this kind of engine supports.
    pub(crate) fn link(&self, linker: &mut Linker<Guest>, calls: Calls) -> wasmtime::Result<()> {
        let mut supported = self
            .0
            .iter()
            .filter(|entry| calls == Calls::Concurrent || entry.calls == Calls::Single);
        supported.try_for_each(|entry| (entry.interface.link)(linker))
    }

    /// The entry that satisfies an import.
    fn entry(&self, import: &str) -> Option<&Entry> {
        self.0.iter().find(|entry| {
            entry
                .interface
                .names
                .iter()
                .any(|name| offers::satisfies(name, import))
        })
    }

    /// Whether an import needs the engine for concurrent calls.
    pub(crate) fn is_concurrent(&self, import: &str) -> bool {
        self.entry(import)
            .is_some_and(|entry| entry.calls == Calls::Concurrent)
    }

    /// Whether this node's host program offers an import.
    pub(crate) fn is_from_host(&self, import: &str) -> bool {
        self.entry(import)
            .is_some_and(|entry| entry.origin == Origin::HostProgram)
    }

    /// Whether a function of an import may block its thread.
    pub(crate) fn may_block(&self, import: &str) -> bool {
        self.entry(import)
            .is_some_and(|entry| entry.origin == Origin::HostProgram && entry.interface.may_block)
    }

    /// Whether an import requires the pod to have permission.
    pub(crate) fn is_restricted(&self, import: &str) -> bool {
        self.entry(import)
            .is_some_and(|entry| entry.interface.is_restricted)
    }

    /// Whether any of these imports is one of the interfaces.
    pub(crate) fn are_imported(&self, imports: &[String]) -> bool {
        imports.iter().any(|import| self.entry(import).is_some())
    }

    /// Creates a container's state for each interface that it imports. Fails if a constructor
    /// panics.
    pub(crate) fn states(
        &self,
        imports: &[String],
        container: ContainerHandle,
    ) -> Result<Arc<States>, StatePanicked> {
        let mut imported: Vec<&Entry> =
            imports.iter().filter_map(|name| self.entry(name)).collect();
        // Several imports can belong to one `Interface`, which must get only one state.
        imported.order_by_key(|entry| &entry.interface.names);
        imported.dedup_by_key(|entry| entry.interface.state_type.0);
        let state = |entry: &&Entry| {
            let create = || (entry.interface.state)(&container, entry.origin);
            catch_unwind(AssertUnwindSafe(create)).map_err(|panic| StatePanicked {
                names: entry.interface.names.clone(),
                cause: HostFailure::of_panic(&*panic),
            })
        };
        let all = imported.iter().map(state).collect::<Result<_, _>>()?;
        Ok(Arc::new(States {
            container,
            all,
            has_data_sources: imported.iter().any(|it| it.interface.has_data_sources),
            has_concurrent_host_functions: imported
                .iter()
                .any(|it| it.origin == Origin::HostProgram && it.calls == Calls::Concurrent),
        }))
    }
}
