//! A compiled image, linked with the interfaces that it imports.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use coracle_runtime::budget::{Exhausted, Guard, Owner};
use parking_lot::{Mutex, RwLock};
use wasmtime::component::Component;
use wasmtime::component::types::ComponentItem;
use wasmtime::{Engine, ExternType, Module};

use crate::compiler::binary::{HANDLER_2, HANDLER_3, RUN_2, RUN_3};
use crate::compiler::compiled::Compiled;
use crate::compiler::error::{CompileError, LinkError};
use crate::exports::Exports;
use crate::guest::Guest;
use crate::open_files;
use crate::programs::engine::{Flavor, pool_slots, stack_slots};
use crate::programs::job::Job;
use crate::programs::saved::SavedCode;
use crate::wasi::missing;

/// A compiled image. All its containers share it.
#[derive(Debug)]
pub(crate) struct Program {
    /// `None` while a library is unloaded.
    code: RwLock<Option<Arc<Code>>>,
    /// The address of that code, or 0, so that a call can compare it without the lock.
    code_address: AtomicUsize,
    is_library: bool,
    /// Whether the program is a WASI 0.3 service, whose instances serve several requests at once.
    pub(crate) is_concurrent: bool,
    /// Whether a library's code was requested since the last sweep for idle libraries.
    is_used: AtomicBool,
    /// A library's code on disk, once it has been unloaded.
    pub(super) saved: Mutex<Option<SavedCode>>,
    /// Held while a call loads the code, so that other calls wait instead of loading it too.
    pub(super) loading: tokio::sync::Mutex<()>,
    pub(super) job: Job,
    /// The charge of each namespace that keeps the code loaded.
    descriptors: Mutex<BTreeMap<String, Weak<Guard>>>,
    /// How many ordinary instances one of the program's instances counts as, from 1 to 33. It is
    /// more than 1 with several memories, a memory and a garbage-collected heap, many tables,
    /// or concurrent calls into several nested components.
    pub(crate) weight: u32,
    /// Whether the program asks for the termination signal, and is therefore expected to exit by
    /// itself.
    pub(crate) handles_termination: bool,
    /// The imports that have no implementation, and trap when called.
    pub(crate) missing: Vec<String>,
    /// The import that does not match the node's implementation. Such a program cannot start.
    pub(crate) link_error: Option<LinkError>,
}

impl Program {
    /// Links the code that `flavor` has compiled. Fails if the image exports nothing to run.
    pub(super) fn new(
        job: &Job,
        flavor: &Arc<Flavor>,
        compiled: &Compiled,
    ) -> Result<Arc<Self>, CompileError> {
        let handles_termination = matches!(compiled, Compiled::Component(component)
            if imports_function(&flavor.engine, component, "coracle:pod/lifecycle@", "termination"));
        let code = Arc::new(Code::link(job, Arc::clone(flavor), compiled)?);
        Ok(Arc::new(Self {
            code: RwLock::new(Some(Arc::clone(&code))),
            code_address: AtomicUsize::new(Arc::as_ptr(&code).addr()),
            is_library: matches!(code.linked, Ok(Linked::Library(_))),
            is_concurrent: matches!(code.handler(), Some(Handler::Wasi3(_))),
            is_used: AtomicBool::new(false),
            saved: Mutex::default(),
            loading: tokio::sync::Mutex::default(),
            job: job.clone(),
            descriptors: Mutex::default(),
            weight: weight_of(compiled, job.has_gc_heap).max(stack_slots(job.blocked_tasks)),
            handles_termination,
            missing: code.missing.clone(),
            link_error: code.linked.as_ref().err().cloned(),
        }))
    }

    /// Charges a pod's namespace for the code's file descriptors, of which each memory may have
    /// one. All users in a namespace share one charge, which may outlive the pod.
    pub(crate) fn charge_descriptors(&self, pod: &Owner) -> Result<Arc<Guard>, Exhausted> {
        let namespace: &str = &pod.name().namespace;
        let mut charges = self.descriptors.lock();
        if let Some(charge) = charges.get(namespace).and_then(Weak::upgrade) {
            return Ok(charge);
        }
        let image = Owner::new("image", namespace, &self.job.digest);
        let charge = Arc::new(open_files::take(&image, self.weight.into())?);
        charges.retain(|_, charge| charge.strong_count() > 0);
        charges.insert(namespace.to_owned(), Arc::downgrade(&charge));
        Ok(charge)
    }

    /// The interfaces that the program imports.
    pub(crate) fn imports(&self) -> &[String] {
        &self.job.imports
    }

    /// The digest of the program's image.
    pub(crate) fn digest(&self) -> &str {
        &self.job.digest
    }

    pub(crate) fn has_line_numbers(&self) -> bool {
        self.job.has_line_numbers
    }

    pub(crate) fn is_library(&self) -> bool {
        self.is_library
    }

    /// Returns the code for a new instance of a command or a service. Take the instance's store and
    /// entry point from the same returned value, because both must belong to one engine.
    pub(crate) fn code(&self) -> Arc<Code> {
        assert!(!self.is_library, "a library's code may be unloaded");
        self.current_code().expect("only libraries are unloaded")
    }

    /// Returns the code for a new instance, or `None` if a library's code is unloaded. This counts
    /// as a use, and the code stays loaded for as long as the caller holds it.
    pub(crate) fn loaded_code(&self) -> Option<Arc<Code>> {
        // A write for each call would take the cache line from the other threads.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        self.current_code()
    }

    /// Returns whether new instances would get this code. That ends when optimized code replaces
    /// quick code.
    pub(crate) fn is_current(&self, code: &Arc<Code>) -> bool {
        self.code_address.load(Ordering::Relaxed) == Arc::as_ptr(code).addr()
    }

    /// Like [`Self::loaded_code`], but this does not count as a use.
    pub(super) fn current_code(&self) -> Option<Arc<Code>> {
        self.code.read().clone()
    }

    /// Returns whether the code was requested since the last time that this was called.
    pub(super) fn take_use(&self) -> bool {
        self.is_used.swap(false, Ordering::Relaxed)
    }

    /// Returns whether any instance has the current code, or is about to be created from it.
    pub(super) fn has_instances(&self) -> bool {
        self.code.read().as_ref().is_some_and(is_shared)
    }

    /// Switches future instances to other code for the same image, and returns the previous code.
    /// That is freed with its last instance.
    pub(super) fn set_code(&self, code: Arc<Code>) -> Option<Arc<Code>> {
        let mut current = self.code.write();
        self.code_address
            .store(Arc::as_ptr(&code).addr(), Ordering::Relaxed);
        current.replace(code)
    }

    /// Frees the code, unless it has instances. Returns whether the program is now unloaded.
    pub(super) fn unload_if_idle(&self) -> bool {
        let mut current = self.code.write();
        if current.as_ref().is_some_and(is_shared) {
            return false;
        }
        self.code_address.store(0, Ordering::Relaxed);
        let code = current.take();
        // Freeing the code takes system calls, which no call should wait for.
        drop(current);
        drop(code);
        true
    }
}

/// Computes [`Program::weight`].
fn weight_of(compiled: &Compiled, has_gc_heap: bool) -> u32 {
    let resources = match compiled {
        Compiled::Module(module) => Some(module.resources_required()),
        Compiled::Component(component) => component.resources_required(),
    };
    // Only a component that imports a module has no answer, and no node offers one.
    resources.map_or(1, |resources| pool_slots(&resources, has_gc_heap))
}

/// Returns whether anything besides its program holds the code.
fn is_shared(code: &Arc<Code>) -> bool {
    Arc::strong_count(code) > 1
}

/// An image's code for one engine.
pub(crate) struct Code {
    pub(crate) flavor: Arc<Flavor>,
    /// The program linked with its imports, or an error that names the mismatched import.
    pub(crate) linked: Result<Linked, LinkError>,
    /// The functions of a library.
    pub(crate) exports: Option<Arc<Exports>>,
    /// The earliest instant at which the monotonic clock of an instance may start.
    pub(crate) clock_floor: u64,
    /// The size of the machine code and its data, in bytes.
    pub(super) size: usize,
    #[cfg(feature = "diagnostics")]
    pub(crate) compiled: Compiled,
    missing: Vec<String>,
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Code")
            .field("flavor", &self.flavor)
            .finish_non_exhaustive()
    }
}

impl Code {
    /// Fails if the image exports nothing to run.
    pub(super) fn link(
        job: &Job,
        flavor: Arc<Flavor>,
        compiled: &Compiled,
    ) -> Result<Self, CompileError> {
        let mut missing = Vec::new();
        let linked = match compiled {
            Compiled::Module(module) => link_module(&flavor, module, &mut missing)?,
            Compiled::Component(component) => link_component(&flavor, component, &mut missing)?,
        };
        let exports = match &linked {
            Ok(Linked::Library(pre)) => Some(Arc::new(Exports::of(pre.component()))),
            _ => None,
        };
        Ok(Self {
            flavor,
            linked,
            exports,
            clock_floor: job.clock_floor,
            size: compiled.addresses().len(),
            #[cfg(feature = "diagnostics")]
            compiled: compiled.clone(),
            missing,
        })
    }

    pub(crate) fn is_module(&self) -> bool {
        matches!(self.linked, Ok(Linked::Module(_)))
    }

    /// Returns the HTTP handler, or `None` if the program is not a service.
    pub(crate) fn handler(&self) -> Option<&Handler> {
        match &self.linked {
            Ok(Linked::Service { handler, .. }) => Some(handler),
            _ => None,
        }
    }

    /// Returns the linked component of a service or a library.
    pub(crate) fn callable(&self) -> Option<&wasmtime::component::InstancePre<Guest>> {
        match self.linked.as_ref().ok()? {
            Linked::Library(pre) => Some(pre),
            Linked::Service { handler, .. } => Some(handler.instance_pre()),
            Linked::Module(_) | Linked::Command(_) => None,
        }
    }

    /// Returns the entry point of a command or of a service's startup code. Returns `None` for a
    /// library, or for a service without startup code. The error names a mismatched import.
    pub(crate) fn entry(&self) -> Result<Option<Entry>, LinkError> {
        Ok(match self.linked.clone()? {
            Linked::Module(pre) => Some(Entry::Module(pre)),
            Linked::Command(pre) => Some(Entry::Command(pre)),
            Linked::Service { start, .. } => start.map(Entry::Command),
            Linked::Library(_) => None,
        })
    }
}

/// The entry point of an instance.
pub(crate) enum Entry {
    Module(wasmtime::InstancePre<Guest>),
    Command(Command),
}

/// The kinds of programs.
#[derive(Clone)]
pub(crate) enum Linked {
    /// A core module with `_start`.
    Module(wasmtime::InstancePre<Guest>),
    /// A component that exports `wasi:cli/run`.
    Command(Command),
    /// A component that handles HTTP requests. It may also export `wasi:cli/run`, which runs first.
    Service {
        handler: Handler,
        start: Option<Command>,
    },
    /// A component that exports only other functions.
    Library(wasmtime::component::InstancePre<Guest>),
}

/// A `wasi:cli/run`, in the version that the component is built for.
#[derive(Clone)]
pub(crate) enum Command {
    Wasi2(wasmtime_wasi::p2::bindings::CommandPre<Guest>),
    Wasi3(wasmtime_wasi::p3::bindings::CommandPre<Guest>),
}

/// The HTTP handler: `wasi:http/incoming-handler` of 0.2, or `wasi:http/handler` of 0.3.
#[derive(Clone)]
pub(crate) enum Handler {
    Wasi2(wasmtime_wasi_http::p2::bindings::ProxyPre<Guest>),
    Wasi3(wasmtime_wasi_http::p3::bindings::ServicePre<Guest>),
}

impl Handler {
    /// Returns the whole component, linked with its imports.
    pub(crate) fn instance_pre(&self) -> &wasmtime::component::InstancePre<Guest> {
        match self {
            Self::Wasi2(pre) => pre.instance_pre(),
            Self::Wasi3(pre) => pre.instance_pre(),
        }
    }
}

fn link_module(
    flavor: &Flavor,
    module: &Module,
    missing: &mut Vec<String>,
) -> Result<Result<Linked, LinkError>, CompileError> {
    has_start(module)?;
    let mut linker = flavor.modules.clone();
    *missing =
        missing::trap_in_module(&mut linker, module).map_err(CompileError::UnsupportedImport)?;
    let linked = linker.instantiate_pre(module).map(Linked::Module);
    Ok(linked.map_err(LinkError::new))
}

/// Returns whether a component imports `function` from an interface whose name starts with
/// `interface`. Toolchains omit unused imports, so this shows that the function is used.
fn imports_function(
    engine: &Engine,
    component: &Component,
    interface: &str,
    function: &str,
) -> bool {
    component
        .component_type()
        .imports(engine)
        .any(|(name, import)| match import.ty {
            ComponentItem::ComponentInstance(instance) if name.starts_with(interface) => {
                instance.exports(engine).any(|(name, _)| name == function)
            }
            _ => false,
        })
}

fn link_component(
    flavor: &Flavor,
    component: &Component,
    missing: &mut Vec<String>,
) -> Result<Result<Linked, LinkError>, CompileError> {
    let ty = component.component_type();
    let exports = |interface: &str| {
        ty.exports(&flavor.engine)
            .any(|(name, _)| name.starts_with(interface))
    };
    let command = version(exports(RUN_2), exports(RUN_3));
    let handler = version(exports(HANDLER_2), exports(HANDLER_3));
    if command.is_none() && handler.is_none() && Exports::of(component).is_empty() {
        return Err(CompileError::NoExports);
    }
    // Rust exports a binary's `main` as WASI 0.2's `run`, even when it is only a placeholder next
    // to a 0.3 handler.
    let command = command.filter(|command| match (command, handler) {
        (Version::Wasi2, Some(Version::Wasi3)) => false,
        (Version::Wasi2, Some(Version::Wasi2)) => !has_placeholder_main(component),
        _ => true,
    });
    let mut link = || -> wasmtime::Result<Linked> {
        let mut linker = flavor.components.clone();
        *missing = missing::trap_in_component(&mut linker, component, &flavor.offered)?;
        let pre = linker.instantiate_pre(component)?;
        let command = command.map(|version| match version {
            Version::Wasi2 => {
                wasmtime_wasi::p2::bindings::CommandPre::new(pre.clone()).map(Command::Wasi2)
            }
            Version::Wasi3 => {
                wasmtime_wasi::p3::bindings::CommandPre::new(pre.clone()).map(Command::Wasi3)
            }
        });
        let handler = match handler {
            Some(Version::Wasi2) => {
                Handler::Wasi2(wasmtime_wasi_http::p2::bindings::ProxyPre::new(pre)?)
            }
            Some(Version::Wasi3) => {
                Handler::Wasi3(wasmtime_wasi_http::p3::bindings::ServicePre::new(pre)?)
            }
            None => {
                return Ok(command
                    .transpose()?
                    .map_or(Linked::Library(pre), Linked::Command));
            }
        };
        Ok(Linked::Service {
            handler,
            start: command.transpose()?,
        })
    };
    Ok(link().map_err(LinkError::new))
}

/// Returns whether `main` is the placeholder that `#[wstd::http_server]` generates, which only
/// panics. Its message is the only way to tell it from real startup code that fails.
fn has_placeholder_main(component: &Component) -> bool {
    const MESSAGE: &[u8] = b"HTTP server components should be run with `handle` rather than `run`";
    let has_message = |image: Vec<u8>| {
        image
            .windows(MESSAGE.len())
            .any(|at| at[0] == MESSAGE[0] && at == MESSAGE)
    };
    component.serialize().is_ok_and(has_message)
}

/// The WASI version that a component is built for.
#[derive(Clone, Copy, Debug)]
enum Version {
    Wasi2,
    Wasi3,
}

/// The newest version present.
fn version(has_2: bool, has_3: bool) -> Option<Version> {
    if has_3 {
        Some(Version::Wasi3)
    } else {
        has_2.then_some(Version::Wasi2)
    }
}

/// Checks that a core module exports the function `_start`.
fn has_start(module: &Module) -> Result<(), CompileError> {
    if matches!(module.get_export("_start"), Some(ExternType::Func(_))) {
        return Ok(());
    }
    Err(CompileError::MissingStart)
}
