//! Initializes an HTTP component when its container starts, so that no request repeats that work.
//!
//! The function runs like a service's startup code, with the container's environment and limits.
//! The container then runs a snapshot of that instance instead of its image's program.

use std::sync::Arc;

use coracle_images::Image;
use coracle_os::task::spawn_blocking;
use coracle_runtime::Exit;
use tokio_util::task::AbortOnDropHandle;
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Instance, Type, Val};
use wasmtime::error::Context as _;
use wasmtime::{Store, bail};

use crate::container::{Container, exit, termination_requested};
use crate::cpu::slices::{Metering, Sliced};
use crate::guest::{Guest, finish_run};
use crate::host_failure::catch_panics;
use crate::observe::backtrace::PanicMessage;
use crate::observe::dwarf::Symbols;
use crate::programs::derived::Derived;
use crate::programs::program::{Code, Program};
use crate::shared::Shared;
use crate::snapshot::{InitializedState, Instrumented};
use crate::termination::TerminationRequest;

/// Why a program cannot be initialized with a function.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unsuitable {
    #[error("it is a core module, but must be an HTTP component; build it for wasm32-wasip2")]
    CoreModule,
    #[error("it is {0}, but must be an HTTP component")]
    NotAService(&'static str),
    #[error("its world exports no function {0:?}")]
    MissingFunction(String),
    #[error("its function {0:?} must have no parameters, and return nothing or a `result`")]
    WrongType(String),
}

/// The function that initializes a container's program.
#[derive(Debug)]
pub(crate) struct Initializer {
    function: String,
    image: Image,
    metering: Metering,
}

impl Initializer {
    /// `program` is that of `image`, or `None` for a library that has not been loaded.
    pub(crate) fn new(
        function: &str,
        program: Option<&Program>,
        image: &Image,
        metering: Metering,
    ) -> Result<Self, Unsuitable> {
        let program = program.filter(|program| !program.is_library());
        let program = program.ok_or(Unsuitable::NotAService("a library"))?;
        // Starting the container reports a mismatched import.
        if program.link_error.is_none() {
            check(&program.code(), function)?;
        }
        Ok(Self {
            function: function.to_owned(),
            image: image.clone(),
            metering,
        })
    }

    /// Runs the function, and switches the container to the snapshot. Keep the result for as long
    /// as the container runs.
    pub(super) async fn run(
        &self,
        shared: &Shared,
        container: &Container,
    ) -> Result<Derived, Exit> {
        let snapshot = tokio::select! {
            biased;
            termination = termination_requested(container, TerminationRequest::Interrupt) => {
                return Err(exit::terminated_by(termination));
            }
            snapshot = self.take_snapshot(shared, container) => snapshot,
        };
        let snapshot = snapshot.map_err(|error| self.failed(container, &error))?;
        container
            .snapshot
            .get_or_init(|| Arc::clone(&snapshot.program));
        Ok(snapshot)
    }

    async fn take_snapshot(
        &self,
        shared: &Shared,
        container: &Container,
    ) -> wasmtime::Result<Derived> {
        let owner = container.account.memory.owner();
        let compile = |bytes| {
            shared
                .compiler
                .derive(&self.image, bytes, self.metering, owner)
        };

        let loan = shared.memory.spare.loan(owner);
        Instrumented::borrow(&loan, self.image.size as usize)?;
        let compiler = Arc::clone(&shared.compiler);
        let digest = self.image.digest.clone();
        let instrument = move || Instrumented::new(compiler.binary(&digest)?, loan);
        let instrument = shared.file_threads.charged(owner, instrument).await;
        let instrumented = Arc::new(spawn_blocking(instrument).await??);

        let with_accessors = compile(instrumented.component.clone()).await?;
        let code = with_accessors.program.code();
        let store = container.store(&code, shared)?;
        let guest = call_and_save(
            store,
            code,
            self.function.clone(),
            Arc::clone(&instrumented),
        );
        let account = Arc::clone(&container.account);
        let guest = Sliced::new(catch_panics(guest), account, shared.slicing.clone());
        let state = AbortOnDropHandle::new(shared.guests.spawn(guest)).await??;
        drop(with_accessors);

        let finish = move || instrumented.finish(state);
        let finish = shared.file_threads.charged(owner, finish).await;
        let snapshot = spawn_blocking(finish).await??;
        compile(snapshot).await
    }

    /// Logs an error, and returns the container's exit.
    fn failed(&self, container: &Container, error: &wasmtime::Error) -> Exit {
        let failure = format!("cannot initialize the service with {:?}", self.function);
        let explanation = exit::explanation(error, &Symbols::default());
        container
            .stderr()
            .line(&format!("{failure}: {explanation}"));
        let message = format!("{failure}: {}", error.root_cause());
        let message = PanicMessage::insert(error, message);
        exit::over_a_limit(error).unwrap_or_else(|| exit::failed(&message))
    }
}

fn check(code: &Code, function: &str) -> Result<(), Unsuitable> {
    if code.is_module() {
        return Err(Unsuitable::CoreModule);
    }
    let handler = code.handler().ok_or(Unsuitable::NotAService("a command"))?;
    let export = handler
        .instance_pre()
        .component()
        .get_export(None, function);
    let Some((ComponentItem::ComponentFunc(signature), _)) = export else {
        return Err(Unsuitable::MissingFunction(exit::bounded(function)));
    };
    let has_value = signature
        .results()
        .any(|result| !matches!(result, Type::Result(_)));
    if has_value || signature.params().len() > 0 {
        return Err(Unsuitable::WrongType(exit::bounded(function)));
    }
    Ok(())
}

async fn call_and_save(
    mut store: Store<Guest>,
    code: Arc<Code>,
    function: String,
    instrumented: Arc<Instrumented>,
) -> wasmtime::Result<InitializedState> {
    let state = match call(&mut store, &code, &function).await {
        Ok(instance) => instrumented.save(&mut store, instance).await,
        Err(error) => Err(store.data().explain_panic(error)),
    };
    finish_run(&mut store, state).await
}

/// Calls a function in a new instance, and returns that instance.
async fn call(store: &mut Store<Guest>, code: &Code, function: &str) -> wasmtime::Result<Instance> {
    let handler = code
        .handler()
        .context("Wizer has removed the HTTP handler")?;
    let instance = handler
        .instance_pre()
        .instantiate_async(&mut *store)
        .await?;
    let function = instance.get_func(&mut *store, function);
    let function = function.context("Wizer has removed the function")?;
    // A placeholder, which wasmtime overwrites with the result.
    let mut results = vec![Val::Bool(false); function.ty(&*store).results().len()];
    function.call_async(&mut *store, &[], &mut results).await?;
    let Some(Val::Result(Err(error))) = results.first() else {
        return Ok(instance);
    };
    match error.as_deref() {
        Some(Val::String(text) | Val::Enum(text) | Val::Variant(text, _)) => {
            bail!("it returned an error: {}", exit::bounded(text))
        }
        _ => bail!("it returned an error"),
    }
}
