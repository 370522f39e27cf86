//! The life of a library's container. A library is a component that only exports functions.
//!
//! The container proves that it can create an instance, and then admits calls (`run.rs`) until it
//! is asked to stop. A failed call affects only its own instance, unless it has exceeded a limit of
//! the whole container.
//!
//! A library that has started before may wait for its first call (`start_record.rs`).

use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_api::annotations::calls::{CallSettings, InstanceReuse};
use coracle_images::Image;
use coracle_os::watch;
use coracle_runtime::Exit;
use tokio::sync::Notify;
use tokio::time::timeout;
use wasmtime::{Trap, WasmBacktrace};

use crate::admission::Admission;
use crate::admission::instance::{LiveInstance, NoDescriptors, Start, Work};
use crate::admission::pool::{CALLS_MAX, Capacity, Pool};
use crate::calls::run::{self, Killed, TimeLimit, TimedOut};
use crate::calls::stalls::Stalls;
use crate::calls::start_record::StartRecord;
use crate::container::{Container, exit, termination_requested};
use crate::cpu::account;
use crate::cpu::slices::Metering;
use crate::exports::error::{CallError, CallErrorKind, InFunction, is_too_much_data};
use crate::memory::permits::Instances;
use crate::memory::{MemoryExceeded, NoMemoryForCall};
use crate::meter::Meter;
use crate::observe::backtrace::{self, PanicMessage};
use crate::observe::dwarf::Symbols;
use crate::shared::Shared;
use crate::termination::TerminationRequest;
use crate::wasi::missing;

/// A container begins no call while this many are computing or waiting for memory.
const ACTIVE_CALLS_MAX: u32 = 32;
/// The time limit of a call, unless the pod sets another.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// The minimum time allowed for creating the first instance, so that a short call timeout does not
/// fail startup on a busy machine.
const START_MIN: Duration = Duration::from_secs(30);
/// How long a starting library waits for room for its first instance. Pools drop their idle
/// instances within this time, but shared ones may stay forever.
const PERMIT_WAIT: Duration = Duration::from_secs(30);

/// When a library loads its code and creates its first instance.
pub(crate) enum Startup {
    /// With its container. It then writes a [`StartRecord`], if it has a path for one.
    AtOnce { record: Option<PathBuf> },
    /// At its first call.
    Deferred(Box<Deferred>),
}

/// What a library needs to start later.
pub(crate) struct Deferred {
    pub(crate) record: PathBuf,
    pub(crate) image: Image,
    pub(crate) metering: Metering,
}

/// The state for running calls in one container.
pub(crate) struct Library {
    pub(super) container: Arc<Container>,
    pub(super) image: Arc<str>,
    pub(super) settings: CallSettings,
    pub(super) admission: Arc<Admission>,
    pub(super) stalls: Stalls,
    startup: Startup,
    /// Notified by a call that has to wait.
    pub(super) is_called: Notify,
    /// How often the shared instance has been replaced.
    replacements: AtomicU64,
    /// Set when a call fails in a way that terminates the container.
    fatal: watch::Sender<Option<Exit>>,
}

impl fmt::Debug for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Library")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

impl Library {
    pub(crate) fn new(container: Arc<Container>, image: &str, startup: Startup) -> Self {
        let settings = container.calls;
        Self {
            container,
            image: image.into(),
            settings,
            admission: Admission::new(settings.reuse.unwrap_or_default(), settings.memory),
            stalls: Stalls::default(),
            startup,
            is_called: Notify::new(),
            replacements: AtomicU64::new(0),
            fatal: watch::Sender::new(None),
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.settings.timeout.unwrap_or(TIMEOUT_DEFAULT)
    }

    /// Starts admitting calls.
    fn open(&self, first: Option<LiveInstance>) {
        // Heavy instances must not take more of the node's pool than ordinary ones can.
        let active = (ACTIVE_CALLS_MAX / self.container.program().weight).max(1);
        // Many calls without a memory limit of their own could outgrow the estimate together.
        let slots = self.settings.memory.map_or(active, |_| CALLS_MAX);
        self.admission.open(Capacity { slots, active }, first);
    }

    /// Returns how long a call may wait before it begins. A short call timeout must not fail the
    /// calls that arrive while the library starts, or while its code is unloaded.
    pub(super) fn wait_limit(&self) -> Duration {
        if self.admission.pool.has_opened() && self.container.program().loaded_code().is_some() {
            self.timeout()
        } else {
            self.timeout().max(START_MIN)
        }
    }

    /// Returns the number of the shared instance in which a call begins.
    pub(super) fn identify_shared(&self, start: &Start) -> Option<u64> {
        if self.admission.reuse != InstanceReuse::Shared {
            return None;
        }
        if matches!(start, Start::New(_)) {
            self.replacements.fetch_add(1, Ordering::Relaxed);
        }
        // Other replicas and restarted containers must not repeat the numbers.
        let first = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.container.id());
        Some(first.wrapping_add(self.replacements.load(Ordering::Relaxed)))
    }

    /// Logs a failed call, decides whether it terminates the container, and returns the error for
    /// the caller.
    pub(super) fn failed(&self, shared: &Arc<Shared>, error: wasmtime::Error) -> CallError {
        let container = &self.container;
        if error.is::<Killed>() {
            return CallError::unknown(Killed);
        }
        if error.is::<NoDescriptors>() {
            return CallError::new(CallErrorKind::Unavailable, error.to_string());
        }
        if let Some(failure) = CallError::of_host(&error) {
            container.report_trap(&error);
            container.stderr().line(&format!("a call failed: {error}"));
            return failure;
        }
        let memory = match (MemoryExceeded::of(&error), self.settings.memory) {
            (Some(MemoryExceeded::Heap), Some(limit)) => Some(MemoryExceeded::Call { limit }),
            (cause, _) => cause,
        };
        let kind = memory.map_or_else(|| kind_of(&error), |_| CallErrorKind::OutOfMemory);
        // The caller does not wait for a lookup, so only the log gets files and lines.
        let message = describe(&error, &Symbols::default());
        let message = exit::bounded(&PanicMessage::insert(&error, message));
        match kind {
            CallErrorKind::Invalid | CallErrorKind::ResultTooLarge => {}
            // A limit that has worked is a matter for the caller, and no fault of the pod.
            CallErrorKind::OutOfFuel | CallErrorKind::OutOfMemory | CallErrorKind::Timeout => {
                container.account.count_unreported_trap();
            }
            _ => container.report_trap(&error),
        }
        let error = Arc::new(error);
        if kind == CallErrorKind::Invalid {
            // The text may be that of the host's closure.
            let line = "a call failed: its caller has the reason, such as a wrong argument or a malformed result";
            container.stderr().line(line);
        } else {
            container.log_failure(shared, Arc::clone(&error), |error, symbols| {
                format!("a call failed: {}", describe(error, symbols))
            });
        }

        let fatal = match (memory, container.account.charge_fuel(0)) {
            (Some(cause), _) if !matches!(cause, MemoryExceeded::Call { .. }) => {
                Some(exit::out_of_memory(cause))
            }
            (_, Err(exhausted)) => exit::over_a_limit(&exhausted.into()),
            _ => None,
        };
        if fatal.is_some() {
            self.admission.pool.close();
            self.fatal
                .send_modify(|first| *first = first.take().or(fatal));
        }
        let failure = CallError::new(kind, message);
        // A backtrace keeps the guest's code loaded, so keep only the errors of the host.
        if matches!(kind, CallErrorKind::Invalid | CallErrorKind::Trap) && !error.is::<Trap>() {
            return failure.because(error);
        }
        failure
    }
}

/// Classifies an error that has nothing to do with a memory limit.
fn kind_of(error: &wasmtime::Error) -> CallErrorKind {
    if error.downcast_ref() == Some(&Trap::OutOfFuel) || error.is::<account::FuelExhausted>() {
        CallErrorKind::OutOfFuel
    } else if error.is::<NoMemoryForCall>() {
        CallErrorKind::OutOfMemory
    } else if error.is::<TimedOut>() {
        CallErrorKind::Timeout
    } else if is_too_much_data(error) && !error.is::<WasmBacktrace>() {
        // With a backtrace, it was the arguments of the guest's own call.
        CallErrorKind::ResultTooLarge
    } else if error.is::<Trap>() || error.is::<WasmBacktrace>() || error.is::<InFunction>() {
        CallErrorKind::Trap
    } else {
        CallErrorKind::Invalid
    }
}

/// Puts the root cause first, because a long backtrace may be truncated.
fn describe(error: &wasmtime::Error, symbols: &Symbols) -> String {
    let mut lines = backtrace::messages(error, symbols);
    lines.rotate_right(1);
    exit::bounded(&lines.join("\n"))
}

/// Closes a pool even if the node stops without terminating its containers.
struct CloseOnDrop<'a>(&'a Pool<LiveInstance>);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Creates the first instance, then accepts calls until the container is asked to stop or a call
/// fails fatally.
pub(crate) async fn serve(shared: &Arc<Shared>, library: &Arc<Library>) -> Exit {
    let container = &library.container;
    let platform = &container.environment.platform;
    platform.report_state(library.admission.reuse != InstanceReuse::Shared);
    let accepting = CloseOnDrop(&library.admission.pool);
    let serving = async {
        // Boxed, so that an idle library does not reserve space for this future.
        let started = match &library.startup {
            Startup::AtOnce { record } => {
                let starting = start(shared, library, record.clone());
                Box::pin(platform.unready_during(starting)).await
            }
            Startup::Deferred(deferred) => {
                platform.serves();
                library.is_called.notified().await;
                Box::pin(resume(shared, library, deferred)).await
            }
        };
        match started {
            Ok(first) => library.open(first),
            Err(exit) => return exit,
        }
        match library.admission.drop_idle_instances(container).await {}
    };
    let mut fatal = library.fatal.subscribe();
    let mut exit = tokio::select! {
        biased;
        // The next statements replace these two exit codes after a kill or a fatal call.
        _ = termination_requested(container, TerminationRequest::Interrupt) => exit::code(0),
        _ = fatal.wait_for(Option::is_some) => exit::code(0),
        exit = serving => exit,
    };
    // Waiting calls go to other pods. Running calls finish, time out or are killed.
    drop(accepting);
    library.admission.pool.drain().await;
    if *platform.termination.borrow() == TerminationRequest::Kill {
        exit = exit::killed();
    }
    library.fatal.borrow().clone().unwrap_or(exit)
}

/// Creates the first instance, and records that. The error is the container's exit.
async fn start(
    shared: &Arc<Shared>,
    library: &Arc<Library>,
    record: Option<PathBuf>,
) -> Result<Option<LiveInstance>, Exit> {
    let container = &library.container;
    let first = match first_instance(shared, library).await {
        Ok(first) => first,
        Err(error) => return Err(failed_start(shared, container, error).await),
    };
    if let Some(path) = record {
        let program = container.program();
        let host_imports = shared.compiler.host_imports(program.imports());
        let record = StartRecord::new(program.digest(), program.imports(), host_imports);
        record.write(path).await;
    }
    Ok(first)
}

/// Makes a deferred start. After a failure, the next container is not ready until it has started.
async fn resume(
    shared: &Arc<Shared>,
    library: &Arc<Library>,
    deferred: &Deferred,
) -> Result<Option<LiveInstance>, Exit> {
    let container = &library.container;
    let starting = async {
        load_program(shared, container, deferred).await?;
        first_instance(shared, library).await
    };
    let error = match starting.await {
        Ok(first) => return Ok(first),
        Err(error) => error,
    };
    StartRecord::remove(deferred.record.clone()).await;
    Err(failed_start(shared, container, error).await)
}

async fn load_program(
    shared: &Shared,
    container: &Container,
    deferred: &Deferred,
) -> wasmtime::Result<()> {
    let Deferred {
        image, metering, ..
    } = deferred;
    let owner = container.account.memory.owner();
    let loading = shared.compiler.program(image, *metering, owner, |_| ());
    let program = loading.await?;
    // The host still offers the same interfaces, but their functions may have changed.
    if let Some(mismatch) = &program.link_error {
        return Err(mismatch.clone().into());
    }
    if !program.missing.is_empty() {
        let message = missing::message(&image.name, &program.missing);
        return Err(wasmtime::Error::msg(message));
    }
    container.program.get_or_init(|| program);
    Ok(())
}

/// Logs why a library has not started, and returns the container's exit.
async fn failed_start(shared: &Shared, container: &Container, error: wasmtime::Error) -> Exit {
    if error.is::<Killed>() {
        return exit::killed();
    }
    let cause = container.explain(shared, &error).await;
    let log = &container.environment.platform.log;
    log.line(&format!("cannot instantiate the component: {cause}"));
    exit::of(&Err(error))
}

async fn first_instance(
    shared: &Arc<Shared>,
    library: &Arc<Library>,
) -> wasmtime::Result<Option<LiveInstance>> {
    let container = &library.container;
    let owner = container.account.memory.owner();
    let instances = Arc::new(Instances::new(&shared.instances, owner, container.weight()));
    library.admission.draw_on(Arc::clone(&instances));
    let permit = timeout(PERMIT_WAIT, instances.acquire()).await;
    let permit = permit.map_err(|_| instances.shortage())?;
    let permit = permit.ok_or(Killed)?;
    let code = shared.compiler.load(container.program()).await?;
    let new = library
        .admission
        .new_instance(shared, container, code, permit);
    let meter = Arc::<Meter>::default();
    let work = Work {
        job: None,
        fuel: library.settings.fuel,
        meter: Arc::clone(&meter),
        context: None,
    };
    let guest = run::guest(shared, library, Start::New(new), work, None);
    let limit = TimeLimit::of_start(library.timeout().max(START_MIN));
    let done = run::supervise(shared, container, guest, &meter, limit).await?;
    Ok(done.instance)
}
