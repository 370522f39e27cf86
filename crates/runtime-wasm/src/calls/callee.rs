//! A handle for calling the exports of a container that runs in this process.

use std::sync::Arc;

use coracle_api::Uid;
use wasmtime::component::{Val, wasm_wave};

use crate::calls::error::{CallError, CallErrorKind};
use crate::calls::exports::Signature;
use crate::calls::job::{Job, Output};
use crate::calls::library::{self, Attempt, InFunction, Library};
use crate::calls::value::{Invocation, Value};
use crate::container::Container;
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

/// A running container whose component is a library.
#[derive(Debug)]
pub struct LibraryContainer {
    shared: Arc<Shared>,
    container: Arc<Container>,
}

impl LibraryContainer {
    /// Finds the named container or, without a name, the pod's only library.
    pub(crate) fn find<T>(
        shared: &Arc<Shared>,
        pod: &Uid,
        name: Option<&str>,
    ) -> Result<Self, Attempt<T>> {
        let mut running = shared.running_in(pod);
        running.retain(|container| name.is_none_or(|name| container.id().container == name));
        let invalid = |message: &str| Err(Attempt::Ended(Err(CallError::invalid(message))));
        let mut libraries = running
            .iter()
            .filter(|container| container.library.is_some());
        match (libraries.next(), libraries.next(), name) {
            (Some(container), None, _) => Ok(Self {
                shared: Arc::clone(shared),
                container: Arc::clone(container),
            }),
            (Some(_), Some(_), _) => {
                invalid("the pod has several components that export functions; name the container")
            }
            (None, _, Some(_)) if !running.is_empty() => {
                invalid("the container is a command or an HTTP service, and takes no calls")
            }
            (None, _, Some(name)) => Err(Attempt::Refused(
                (),
                format!("the pod runs no container {name:?}"),
            )),
            (None, _, None) => Err(Attempt::Refused(
                (),
                "the pod runs no component that only exports functions".into(),
            )),
        }
    }

    fn library(&self) -> &Library {
        self.container
            .library
            .as_ref()
            .expect("`find` has chosen a library")
    }

    /// Describes the container's exports, so that another member can build a stub.
    ///
    /// # Errors
    ///
    /// Fails if the types are too large.
    pub fn signature(&self) -> Result<Signature, CallError> {
        self.library().signature()
    }

    /// Runs a typed call.
    pub fn call(self, job: Job) -> impl Future<Output = Attempt<Output, Job>> {
        library::call(&self.shared, self.container, job, 0)
    }

    /// Runs a dynamic call. A wrong name or argument is rejected before the call reaches an
    /// instance.
    ///
    /// `bytes` is the size of the encoded call, which counts toward the container's limit on
    /// waiting calls.
    pub async fn invoke(self, invocation: Invocation, bytes: usize) -> Attempt<Option<Value>> {
        let is_wave = matches!(invocation, Invocation::Wave(_));
        let (export, arguments) = match self.library().exports.prepare(invocation) {
            Ok(prepared) => prepared,
            Err(error) => return Attempt::Ended(Err(error)),
        };
        let interface = export.interface.clone();
        let name = export.name.clone();
        // A placeholder, which wasmtime overwrites with the result.
        let mut results = vec![Val::Bool(false); usize::from(export.has_result())];
        let job = Job::new(async move |mut store, instance| {
            let interface =
                interface.and_then(|name| instance.get_export_index(&mut store, None, &name));
            let index = instance.get_export_index(&mut store, interface.as_ref(), &name);
            let function = index.and_then(|index| instance.get_func(&mut store, index));
            let function = function
                .ok_or_else(|| wasmtime::format_err!("the instance has no function {name}"))?;
            let arguments: Vec<Val> = arguments.into_iter().map(Val::from).collect();
            // The arguments have been type-checked, so any error comes from the guest.
            let called = function
                .call_async(&mut store, &arguments, &mut results)
                .await;
            called.map_err(|error| error.context(InFunction(name)))?;
            Ok(match results.pop() {
                Some(result) if is_wave => to_wave(&result).map(Some),
                result => result.map(Value::try_from).transpose(),
            })
        });
        match library::call(&self.shared, self.container, job, bytes).await {
            Attempt::Ended(outcome) => Attempt::Ended(
                outcome.and_then(|output| *output.downcast().expect("the job returns this type")),
            ),
            Attempt::Refused(_, reason) => Attempt::Refused((), reason),
        }
    }
}
