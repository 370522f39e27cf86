//! A compiled image, linked with the interfaces that it imports.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use wasmtime::component::Component;
use wasmtime::component::types::ComponentItem;
use wasmtime::{Engine, ExternType, Module};

use crate::calls::exports::Exports;
use crate::compiler::engine::Flavor;
use crate::compiler::error::{CompileError, LinkError};
use crate::container::guest::Guest;
use crate::wasi::missing;

/// Machine code in executable memory.
pub(crate) enum Compiled {
    Module(Module),
    Component(Component),
}

/// A compiled image. All its containers share it.
#[derive(Debug)]
pub(crate) struct Program {
    code: RwLock<Arc<Code>>,
    /// Whether the program asks for the termination signal, and is therefore expected to exit by
    /// itself.
    pub(crate) handles_termination: bool,
    /// The interfaces that the program imports.
    pub(crate) imports: Vec<String>,
    /// The functions of a library.
    pub(crate) exports: Option<Arc<Exports>>,
}

impl Program {
    /// Fails if the image exports nothing to run.
    pub(crate) fn new(
        flavor: Arc<Flavor>,
        compiled: &Compiled,
        imports: Vec<String>,
    ) -> Result<Arc<Self>, CompileError> {
        let handles_termination = matches!(compiled, Compiled::Component(component)
            if imports_function(&flavor.engine, component, "coracle:pod/lifecycle@", "termination"));
        let code = Code::link(flavor, compiled)?;
        let exports = match &code.linked {
            Ok(Linked::Library(pre)) => Some(Arc::new(Exports::of(pre.component()))),
            _ => None,
        };
        Ok(Arc::new(Self {
            code: RwLock::new(Arc::new(code)),
            handles_termination,
            imports,
            exports,
        }))
    }

    /// Returns the code for a new instance. Take the instance's store and entry point from the same
    /// returned value, because both must belong to one engine.
    pub(crate) fn code(&self) -> Arc<Code> {
        Arc::clone(&self.code.read())
    }

    /// Switches future instances to other code for the same image. The old code is freed with its
    /// last instance.
    pub(crate) fn replace(&self, code: Code) {
        // Binding the old code drops it after the lock has been released.
        let _old = std::mem::replace(&mut *self.code.write(), Arc::new(code));
    }
}

/// An image's code for one engine.
pub(crate) struct Code {
    pub(crate) flavor: Arc<Flavor>,
    /// The program linked with its imports, or an error that names the mismatched import.
    pub(crate) linked: Result<Linked, LinkError>,
    /// The imports that have no implementation, and trap when called.
    pub(crate) missing: Vec<String>,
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
    pub(crate) fn link(flavor: Arc<Flavor>, compiled: &Compiled) -> Result<Self, CompileError> {
        let mut missing = Vec::new();
        let linked = match compiled {
            Compiled::Module(module) => link_module(&flavor, module, &mut missing)?,
            Compiled::Component(component) => link_component(&flavor, component, &mut missing)?,
        };
        Ok(Self {
            flavor,
            linked,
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
    let command = version(exports("wasi:cli/run@0.2."), exports("wasi:cli/run@0.3."));
    let handler = version(
        exports("wasi:http/incoming-handler@0.2."),
        exports("wasi:http/handler@0.3."),
    );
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
