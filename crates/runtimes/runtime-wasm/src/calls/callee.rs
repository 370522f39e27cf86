//! A handle for calling the exports of a container that runs in this process.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use wasmtime::component::{Val, wasm_wave};

use crate::admission::NotAdmitted;
use crate::admission::job::{Job, Output, ScopedJob};
use crate::calls::bytes::Returns;
use crate::calls::library::Library;
use crate::calls::run::{self, Attempt, Refusal, Request};
use crate::exports::error::{CallError, CallErrorKind, InFunction};
use crate::exports::options::CallOptions;
use crate::exports::usage::Metered;
use crate::exports::value::{Invocation, Value};
use crate::exports::{Exports, Signature};
use crate::memory::permits::InstanceShortage;
use crate::shared::Shared;

/// The maximum size of a WAVE-encoded result, in bytes.
const RESULT_BYTES_MAX: usize = 1 << 20;

/// A string writer that fails rather than grow beyond [`RESULT_BYTES_MAX`].
struct LimitedWriter<'a>(&'a mut String);

impl std::fmt::Write for LimitedWriter<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        (self.0.len() + text.len() <= RESULT_BYTES_MAX)
            .then(|| self.0.push_str(text))
            .ok_or(std::fmt::Error)
    }
}

fn to_wave(result: &Val) -> Result<Value, CallError> {
    let mut text = String::new();
    let written = wasm_wave::writer::Writer::new(LimitedWriter(&mut text)).write_value(result);
    let message = "the function returned, but its result in WAVE may have at most 1 MiB";
    written
        .map(|()| Value::String(text))
        .map_err(|_| CallError::new(CallErrorKind::ResultTooLarge, message))
}

/// A container whose component is a library. The handle doesn't keep an exited container in memory.
#[derive(Clone, Debug)]
pub struct LibraryContainer {
    shared: Arc<Shared>,
    library: Weak<Library>,
}

/// A running container of the pod that a call is for.
pub(crate) struct Candidate<'a> {
    pub(crate) name: &'a str,
    pub(crate) library: Option<&'a Arc<Library>>,
}

impl LibraryContainer {
    /// Finds the named container or, without a name, the pod's only library.
    pub(crate) fn find<T>(
        shared: &Arc<Shared>,
        mut running: Vec<Candidate<'_>>,
        name: Option<&str>,
    ) -> Result<Self, Attempt<T>> {
        if running.is_empty() {
            return Err(Attempt::Refused((), Refusal::NotRunning));
        }
        running.retain(|container| name.is_none_or(|name| container.name == name));
        let invalid = |message: &str| Err(Attempt::Ended(Err(CallError::invalid(message))));
        let refused = |reason: String| Err(Attempt::Refused((), Refusal::Other(reason)));
        let mut libraries = running.iter().filter_map(|container| container.library);
        match (libraries.next(), libraries.next(), name) {
            (Some(library), None, _) => Ok(Self {
                shared: Arc::clone(shared),
                library: Arc::downgrade(library),
            }),
            (Some(_), Some(_), _) => {
                invalid("the pod has several components that export functions; name the container")
            }
            (None, _, Some(_)) if !running.is_empty() => {
                invalid("the container is a command or an HTTP service, and takes no calls")
            }
            (None, _, Some(name)) => refused(format!("the pod runs no container {name:?}")),
            (None, _, None) => {
                refused("the pod runs no component that only exports functions".into())
            }
        }
    }

    /// Returns why a call would have to wait for the node's instances, if it would.
    pub fn instance_shortage(&self) -> Option<InstanceShortage> {
        self.library.upgrade()?.admission.instance_shortage()
    }

    /// Returns the library's functions, which may require loading its code.
    async fn exports(&self) -> Result<Arc<Exports>, Refusal> {
        let library = self.library.upgrade().ok_or(Refusal::NotRunning)?;
        let container = Arc::clone(&library.container);
        if container.program.get().is_none() {
            library.is_called.notify_one();
            let opened = library.admission.pool.opened().await;
            opened.map_err(NotAdmitted::from)?;
        }
        let code = if let Some(code) = container.program().loaded_code() {
            code
        } else {
            let compiler = Arc::clone(&self.shared.compiler);
            let load = async move { compiler.load(container.program()).await };
            let loaded = self.shared.services.spawn(load).await;
            let loaded = loaded.map_err(|_| Refusal::NotRunning)?;
            loaded.map_err(|error| Refusal::Other(error.to_string()))?
        };
        Ok(code.exports.clone().expect("`find` has chosen a library"))
    }

    /// Describes the container's exports, so that another member can build a stub.
    ///
    /// # Errors
    ///
    /// Fails if the types are too large, or if the container has exited.
    pub async fn signature<T>(&self) -> Result<Signature, Attempt<T>> {
        let exports = self.exports().await;
        let exports = exports.map_err(|refusal| Attempt::Refused((), refusal))?;
        exports
            .signature()
            .map_err(|error| Attempt::Ended(Err(error)))
    }

    /// Runs a typed call. Dropping the future cancels it.
    pub async fn call(&self, job: Job, options: CallOptions) -> Attempt<Output, Job> {
        let request = Request {
            job,
            options,
            bytes: 0,
        };
        self.run(request).await
    }

    /// Runs a typed call entirely on the caller's task. Dropping the future cancels it.
    pub fn call_borrowing<'job>(
        &self,
        job: ScopedJob<'job>,
        options: CallOptions,
    ) -> BoxFuture<'job, Attempt<Output, ScopedJob<'job>>> {
        let request = Request {
            job,
            options,
            bytes: 0,
        };
        // Borrowing `self` would need a bound between two lifetimes. Under it, rustc takes many
        // seconds to prove that the future is `Send`.
        let shared = Arc::clone(&self.shared);
        let library = self.library.upgrade();
        Box::pin(async move {
            match library {
                Some(library) => run::borrowing::call(&shared, library, request).await,
                None => Attempt::Refused(request.job, Refusal::NotRunning),
            }
        })
    }

    async fn run(&self, request: Request<'static>) -> Attempt<Output, Job> {
        match self.library.upgrade() {
            Some(library) => run::call(&self.shared, library, request).await,
            None => Attempt::Refused(request.job, Refusal::NotRunning),
        }
    }

    /// Runs a dynamic call. A wrong name or argument is rejected before the call reaches an
    /// instance.
    ///
    /// `bytes` is the size of the encoded call, which counts toward the container's limit on
    /// waiting calls.
    pub fn invoke(
        &self,
        invocation: Invocation,
        options: CallOptions,
        bytes: usize,
    ) -> BoxFuture<'_, Attempt<Option<Value>>> {
        Box::pin(async move {
            let exports = match self.exports().await {
                Ok(exports) => exports,
                Err(refusal) => return Attempt::Refused((), refusal),
            };
            let Some(library) = self.library.upgrade() else {
                return Attempt::Refused((), Refusal::NotRunning);
            };
            let owner = library.container.account.memory.owner();
            let _arguments = match invocation.borrow(&self.shared.memory.spare, owner) {
                Ok(loan) => loan,
                Err(exhausted) => {
                    return Attempt::Refused((), Refusal::Busy(exhausted.to_string()));
                }
            };
            drop(library);
            let job = match dynamic_job(&exports, invocation) {
                Ok(job) => job,
                Err(error) => return Attempt::Ended(Err(error)),
            };
            let request = Request {
                job,
                options,
                bytes,
            };
            match self.run(request).await {
                Attempt::Ended(outcome) => Attempt::Ended(outcome.and_then(dynamic_result)),
                Attempt::Refused(_, refusal) => Attempt::Refused((), refusal),
            }
        })
    }
}

/// The output of a [`dynamic_job`]. It is an error if the function's result cannot be transferred.
type DynamicOutput = Result<Option<Value>, CallError>;

fn dynamic_result(output: Metered<Output>) -> Result<Metered<Option<Value>>, CallError> {
    let usage = output.usage;
    let result = output.value.downcast::<DynamicOutput>();
    match *result.expect("the job returns this type") {
        Ok(value) => Ok(Metered { value, usage }),
        Err(error) => Err(error.with_usage(usage)),
    }
}

/// Checks an invocation against a library's functions, and turns it into a job.
fn dynamic_job(exports: &Exports, invocation: Invocation) -> Result<Job, CallError> {
    let is_wave = matches!(invocation, Invocation::Wave(_));
    let (export, arguments) = exports.prepare(invocation)?;
    let interface = export.interface.clone();
    let name = export.name.clone();
    let returns = Returns::of(&export.ty).filter(|_| !is_wave);
    // A placeholder, which wasmtime overwrites with the result.
    let mut results = vec![Val::Bool(false); usize::from(export.has_result())];
    Ok(Job::new(async move |mut store, instance| {
        let interface =
            interface.and_then(|name| instance.get_export_index(&mut store, None, &name));
        let index = instance.get_export_index(&mut store, interface.as_ref(), &name);
        let function = index.and_then(|index| instance.get_func(&mut store, index));
        let function =
            function.ok_or_else(|| wasmtime::format_err!("the instance has no function {name}"))?;
        if let (Some(returns), [Value::Bytes(bytes)]) = (returns, &arguments[..]) {
            let called = returns.call(store, function, bytes.clone()).await;
            let result = called.map_err(|error| error.context(InFunction(name)))?;
            return Ok(DynamicOutput::Ok(Some(result)));
        }
        let arguments: Vec<Val> = arguments.into_iter().map(Val::from).collect();
        // The arguments have been type-checked, so any error comes from the guest.
        let called = function
            .call_async(&mut store, &arguments, &mut results)
            .await;
        called.map_err(|error| error.context(InFunction(name)))?;
        let output: DynamicOutput = match results.pop() {
            Some(result) if is_wave => to_wave(&result).map(Some),
            result => result.map(Value::try_from).transpose(),
        };
        Ok(output)
    }))
}
