//! Runs calls to a library, which is a component that only exports functions.
//!
//! A call waits for one of the container's slots, then takes an idle instance or creates one. One
//! task times the call while, after the first time slice, another runs the guest. The timeout
//! therefore fires even if a host function blocks the guest's thread.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use coracle_api::annotations::calls::{self, CallSettings, InstanceReuse};
use coracle_runtime::Exit;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep};
use wasmtime::component::Instance;
use wasmtime::{AsContextMut as _, Store, Trap, WasmBacktrace};

use crate::calls::error::{CallError, CallErrorKind};
use crate::calls::exports::{Exports, Signature};
use crate::calls::job::{CallStore, Job, Output};
use crate::compiler::program::{Code, Linked};
use crate::container::guest::{Guest, charge_fuel, refuel};
use crate::container::termination::TerminationRequest;
use crate::container::{Container, exit, termination_requested};
use crate::cpu::account;
use crate::cpu::slices::{self, Sliced};
use crate::memory::MemoryExceeded;
use crate::memory::permits::{Instances, Permit};
use crate::shared::Shared;
use crate::wasi::panics::{self, Panicked};

/// The maximum number of concurrent calls in one container.
const CONCURRENT_CALLS_MAX: u64 = 32;
/// The maximum number of running and waiting calls in one container. Further calls are rejected and
/// try another pod.
const CALLS_MAX: u32 = 1_024;
/// A dynamic call counts as one extra call toward [`CALLS_MAX`] for every this many bytes of
/// arguments.
const CALL_BYTES: usize = 32 << 10;
/// The number of consecutive failed calls that terminates a container.
const FAILURES_MAX: u32 = 5;
/// How many bytes an instance without a memory limit may grow before the node replaces it.
const GROWTH_MAX: u64 = 256 << 20;
/// How long a pool keeps an idle instance. The last instance is kept indefinitely.
const POOLED_IDLE_MAX: Duration = Duration::from_secs(10);
/// The minimum time allowed for creating the first instance, so that a short call timeout does not
/// fail startup on a busy machine.
const START_MIN: Duration = Duration::from_secs(30);

/// The outcome of offering a call to one container.
#[derive(Debug)]
pub enum Attempt<T, R = ()> {
    /// The call finished, successfully or not.
    Ended(Result<T, CallError>),
    /// The container did not start the call, for the given reason. Another pod may take it.
    Refused(R, String),
}

/// The state for running calls in one container.
pub(crate) struct Library {
    settings: CallSettings,
    pub(crate) exports: Arc<Exports>,
    signature: OnceLock<Result<Signature, CallError>>,
    /// One permit per call that may run. Startup adds the permits, and shutdown closes the
    /// semaphore.
    slots: Semaphore,
    /// One permit per call that may be accepted, whether it runs or waits.
    taken: Arc<Semaphore>,
    instances: Instances,
    /// Idle instances, ordered from least to most recently used.
    idle: Mutex<Vec<LiveInstance>>,
    has_spare: Notify,
    /// The number of slots. The container's memory limit is divided among them.
    at_once: AtomicU64,
    failures: AtomicU32,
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

/// An instance of the library, with its store.
struct LiveInstance {
    store: Arc<tokio::sync::Mutex<Store<Guest>>>,
    instance: Instance,
    code: Arc<Code>,
    /// The bytes of memory that the instance held right after instantiation.
    first: u64,
    /// The bytes of memory that the instance held after its last call.
    held: u64,
    used_at: Instant,
    /// An instance asks for its directories only once, but each later call may block on a file.
    has_files: bool,
    _permit: Permit,
}

/// What a call runs in: an idle instance, or a permit to create one.
enum Start {
    Idle(LiveInstance),
    New(Permit),
}

/// A call took longer than its timeout.
#[derive(Debug, thiserror::Error)]
#[error("the call exceeded its time limit of {0:?}, which the annotation {name} sets", name = calls::TIMEOUT)]
struct TimedOut(Duration);

/// Marks an error in a dynamic call as coming from the guest.
#[derive(Debug, thiserror::Error)]
#[error("in the function {0}")]
pub(crate) struct InFunction(pub(crate) String);

/// The container was terminated during a call.
#[derive(Debug, thiserror::Error)]
#[error("the container was killed")]
struct Killed;

impl Library {
    pub(crate) fn new(settings: CallSettings, exports: Arc<Exports>, shared: &Shared) -> Self {
        Self {
            settings,
            exports,
            signature: OnceLock::new(),
            slots: Semaphore::new(0),
            taken: Arc::new(Semaphore::new(CALLS_MAX as usize)),
            instances: Instances::new(&shared.instances),
            idle: Mutex::default(),
            has_spare: Notify::new(),
            at_once: AtomicU64::new(1),
            failures: AtomicU32::new(0),
            fatal: watch::Sender::new(None),
        }
    }

    pub(crate) fn signature(&self) -> Result<Signature, CallError> {
        self.signature
            .get_or_init(|| self.exports.signature())
            .clone()
    }

    async fn instance(&self) -> Option<Start> {
        let idle = self.idle.lock().pop();
        match idle {
            Some(live) => Some(Start::Idle(live)),
            None => self.instances.acquire().await.map(Start::New),
        }
    }

    /// Drops a pool's spare instances once they have been idle long enough. No timer runs while
    /// there are no spares.
    async fn shrink(&self) -> Exit {
        loop {
            self.has_spare.notified().await;
            while self.idle.lock().len() > 1 {
                sleep(POOLED_IDLE_MAX).await;
                let mut idle = self.idle.lock();
                let unused = idle
                    .iter()
                    .take_while(|live| live.used_at.elapsed() >= POOLED_IDLE_MAX)
                    .count();
                let spare = unused.min(idle.len().saturating_sub(1));
                idle.drain(..spare);
            }
        }
    }

    /// Keeps an instance for the next call, unless it has used more than half of its initial memory
    /// headroom.
    fn keep(&self, container: &Container, live: Option<LiveInstance>) {
        let Some(mut live) = live else { return };
        let share = container
            .account
            .memory
            .limit()
            .map(|limit| limit / self.at_once.load(Ordering::Relaxed));
        let memory_limit = self.settings.memory.into_iter().chain(share).min();
        let growth_limit =
            memory_limit.map_or(GROWTH_MAX, |limit| limit.saturating_sub(live.first) / 2);
        let has_grown_too_much = live.held.saturating_sub(live.first) > growth_limit;
        match self.settings.reuse {
            InstanceReuse::PerCall => return,
            // Dropping instances of outdated code moves the pool over to the optimized code.
            InstanceReuse::Pooled
                if has_grown_too_much || !Arc::ptr_eq(&live.code, &container.program.code()) =>
            {
                return;
            }
            InstanceReuse::Shared if has_grown_too_much => {
                let line = format!(
                    "the shared instance has grown to {} bytes; the next call gets a new one",
                    live.held
                );
                return container.environment.platform.log.line(&line);
            }
            InstanceReuse::Pooled | InstanceReuse::Shared => {}
        }
        live.used_at = Instant::now();
        let mut idle = self.idle.lock();
        idle.push(live);
        if idle.len() == 2 {
            self.has_spare.notify_one();
        }
    }

    /// Logs a failed call, decides whether it terminates the container, and returns the error for
    /// the caller.
    fn failed(&self, container: &Container, error: &wasmtime::Error) -> CallError {
        if error.is::<Killed>() {
            return CallError::unknown(Killed);
        }
        let memory = match (MemoryExceeded::of(error), self.settings.memory) {
            (Some(MemoryExceeded::Heap), Some(limit)) => Some(MemoryExceeded::Call { limit }),
            (cause, _) => cause,
        };
        let is_out_of_fuel =
            error.downcast_ref() == Some(&Trap::OutOfFuel) || error.is::<account::FuelExhausted>();
        let kind = match memory {
            Some(_) => CallErrorKind::OutOfMemory,
            None if is_out_of_fuel => CallErrorKind::OutOfFuel,
            None if error.is::<TimedOut>() => CallErrorKind::Timeout,
            None if error.is::<Trap>() || error.is::<WasmBacktrace>() || error.is::<Panicked>() => {
                CallErrorKind::Trap
            }
            // wasmtime has no public type for this error.
            None if error.root_cause().to_string().starts_with("too much data") => {
                CallErrorKind::ResultTooLarge
            }
            None if error.is::<InFunction>() => CallErrorKind::Trap,
            None => CallErrorKind::Invalid,
        };
        let is_trap = !matches!(kind, CallErrorKind::Invalid | CallErrorKind::ResultTooLarge);
        // Put the root cause first, because a long backtrace may be truncated.
        let outer = error
            .chain()
            .take(error.chain().count() - 1)
            .map(|context| format!("\n{context}"));
        let message = exit::bounded(
            &std::iter::once(error.root_cause().to_string())
                .chain(outer)
                .collect::<String>(),
        );
        container
            .environment
            .platform
            .log
            .line(&format!("a call failed: {message}"));
        if is_trap {
            container.report_trap(error);
        }
        // Exceeding a per-call limit is not fatal by itself. Exceeding a container limit is, as are
        // too many consecutive traps.
        let fatal = match (memory, container.account.charge_fuel(0)) {
            (Some(cause), _) if !matches!(cause, MemoryExceeded::Call { .. }) => {
                Some(exit::out_of_memory(cause))
            }
            (_, Err(exhausted)) => exit::over_a_limit(&exhausted.into()),
            _ if is_trap && self.failures.fetch_add(1, Ordering::Relaxed) + 1 >= FAILURES_MAX => {
                Some(exit::trapped(&format!(
                    "{FAILURES_MAX} calls in a row failed: {}",
                    error.root_cause()
                )))
            }
            _ => None,
        };
        if fatal.is_some() {
            self.slots.close();
            self.fatal
                .send_modify(|first| *first = first.take().or(fatal));
        }
        CallError::new(kind, message)
    }
}

/// Creates the first instance, then accepts calls until the container is asked to stop or a call
/// fails fatally.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    container: &Arc<Container>,
    library: &Library,
) -> Exit {
    let platform = &container.environment.platform;
    let start = platform.unready_during(async {
        let start = library.instance().await.ok_or(Killed)?;
        run(
            shared,
            container,
            start,
            None,
            library.settings.timeout.max(START_MIN),
        )
        .await
    });
    let serving = async {
        let live = match start.await {
            Ok((live, _)) => live,
            Err(error) if error.is::<Killed>() => return exit::killed(),
            Err(error) => {
                platform.log.line(&format!(
                    "cannot instantiate the component: {}",
                    exit::explanation(&error)
                ));
                return exit::of(&Err(error));
            }
        };
        // Limit concurrency so that all instances fit within the container's memory limit, with
        // room to grow.
        let each = library
            .settings
            .memory
            .or(live.as_ref().map(|live| 2 * live.first))
            .unwrap_or(1)
            .max(1);
        let fitting = container
            .account
            .memory
            .limit()
            .map_or(u64::MAX, |limit| limit / each);
        let most = if library.settings.reuse == InstanceReuse::Shared {
            1
        } else {
            CONCURRENT_CALLS_MAX
        };
        library
            .at_once
            .store(fitting.clamp(1, most), Ordering::Relaxed);
        library.keep(container, live);
        library.slots.add_permits(fitting.clamp(1, most) as usize);
        library.shrink().await
    };
    let mut fatal = library.fatal.subscribe();
    let mut exit = tokio::select! {
        biased;
        termination = termination_requested(container, TerminationRequest::Interrupt) => if termination == TerminationRequest::Kill { exit::killed() } else { exit::code(0) },
        // This code is a placeholder: the fatal exit replaces it below.
        _ = fatal.wait_for(Option::is_some) => exit::code(0),
        exit = serving => exit,
    };
    // Closing the slots sends waiting calls to other pods. Then wait for the running calls, which
    // finish, time out or are killed.
    library.slots.close();
    let _ = library.taken.acquire_many(CALLS_MAX).await;
    library.idle.lock().clear();
    if *platform.termination.borrow() == TerminationRequest::Kill {
        exit = exit::killed();
    }
    library.fatal.borrow().clone().unwrap_or(exit)
}

/// Starts a call. Dropping the future cancels a call that is still waiting, but a running call
/// continues to completion.
pub(crate) fn call(
    shared: &Arc<Shared>,
    container: Arc<Container>,
    job: Job,
    bytes: usize,
) -> impl Future<Output = Attempt<Output, Job>> + use<> {
    let (mut reply, attempt) = oneshot::channel();
    let own = Arc::clone(shared);
    let weight = u32::try_from(1 + bytes / CALL_BYTES).unwrap_or(u32::MAX);
    match container.library.as_ref().and_then(|library| Arc::clone(&library.taken).try_acquire_many_owned(weight).ok())
    {
        None => drop(reply.send(Attempt::Refused(job, "the container has too many calls, or is terminating".into()))),
        Some(taken) => drop(shared.services.spawn(async move {
            let (_taken, Some(library)) = (taken, &container.library) else { return };
            let timeout = library.settings.timeout;
            let ready = async { Some((library.slots.acquire().await.ok()?, library.instance().await?)) };
            let ready = tokio::select! {
                biased;
                () = reply.closed() => return,
                ready = ready => ready.ok_or_else(|| "the container is terminating".to_owned()),
                () = sleep(timeout) => Err(format!("the container had no free instance for {timeout:?}")),
            };
            container.account.requests.fetch_add(ready.is_ok().into(), Ordering::Relaxed);
            let attempt = match ready {
                Err(reason) => Attempt::Refused(job, reason),
                Ok((_slot, start)) => Attempt::Ended(match run(&own, &container, start, Some(job), timeout).await {
                    Ok((live, output)) => {
                        library.failures.store(0, Ordering::Relaxed);
                        library.keep(&container, live);
                        Ok(output)
                    }
                    Err(error) => Err(library.failed(&container, &error)),
                }),
            };
            drop(reply.send(attempt));
        })),
    }
    async {
        attempt.await.unwrap_or_else(|_| {
            Attempt::Ended(Err(CallError::unknown("the pod's node has stopped")))
        })
    }
}

/// Aborts the guest's task when its call is over.
struct Running<T>(tokio::task::JoinHandle<T>);

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a job with a timeout. An error discards the instance, because wasmtime locks a store in
/// which anything has trapped.
async fn run(
    shared: &Arc<Shared>,
    container: &Arc<Container>,
    start: Start,
    job: Option<Job>,
    timeout: Duration,
) -> wasmtime::Result<(Option<LiveInstance>, Output)> {
    let guest = panics::caught(enter(Arc::clone(shared), Arc::clone(container), start, job));
    let mut guest = Sliced::new(
        guest,
        Arc::clone(&container.account),
        shared.slicing.clone(),
    );
    // Most calls finish in their first time slice, so poll once before paying for a task and a
    // timer. A guest that may block its thread needs the timer from the start.
    if !container.account.may_block
        && let Poll::Ready(outcome) = poll_fn(|cx| Poll::Ready(Pin::new(&mut guest).poll(cx))).await
    {
        return outcome;
    }
    let mut task = Running(shared.services.spawn(guest));
    tokio::select! {
        biased;
        outcome = &mut task.0 => outcome.map_err(|_| Killed)?,
        () = sleep(timeout) => Err(TimedOut(timeout).into()),
        _ = termination_requested(container, TerminationRequest::Kill) => Err(container.account.memory.killed().map_or_else(|| Killed.into(), Into::into)),
    }
}

/// Runs a job in an instance, creating the instance if necessary. Returns the instance for reuse,
/// unless the closure kept its store.
async fn enter(
    shared: Arc<Shared>,
    container: Arc<Container>,
    start: Start,
    job: Option<Job>,
) -> wasmtime::Result<(Option<LiveInstance>, Output)> {
    let settings = container
        .library
        .as_ref()
        .map(|library| library.settings)
        .unwrap_or_default();
    let mut live = match start {
        Start::Idle(live) => live,
        // Boxed, so that the future of a call with an idle instance does not reserve space for a
        // store.
        Start::New(permit) => Box::pin(instantiate(&shared, &container, settings, permit)).await?,
    };
    let Some(Job(closure)) = job else {
        return Ok((Some(live), Box::new(())));
    };
    if live.has_files {
        slices::has_files().await;
    }
    let mut store = Arc::clone(&live.store).lock_owned().await;
    refuel(&mut store, settings.fuel)?;
    let outcome = closure(CallStore(store), live.instance).await;
    // If the store is still locked, the closure kept it, and the instance cannot be reused.
    let Ok(mut store) = Arc::clone(&live.store).try_lock_owned() else {
        return Ok((None, outcome?));
    };
    // If this exhausts the container's fuel, the next call finds out.
    let _ = charge_fuel(store.as_context_mut());
    live.held = store.data().memory.0.held();
    live.has_files = slices::may_block();
    Ok((Some(live), outcome?))
}

async fn instantiate(
    shared: &Shared,
    container: &Container,
    settings: CallSettings,
    permit: Permit,
) -> wasmtime::Result<LiveInstance> {
    let code = container.program.code();
    let Ok(Linked::Library(pre)) = &code.linked else {
        wasmtime::bail!("the program is not a library")
    };
    let mut store = container.store(&code, shared)?;
    if let Some(limit) = settings.memory {
        store.data_mut().memory.0.limit_to(limit);
        store.set_hostcall_fuel(
            store
                .hostcall_fuel()
                .min(usize::try_from(limit).unwrap_or(usize::MAX)),
        );
    }
    refuel(&mut store, settings.fuel)?;
    let instance = pre.instantiate_async(&mut store).await?;
    charge_fuel(store.as_context_mut())?;
    let first = store.data().memory.0.held();
    let store = Arc::new(tokio::sync::Mutex::new(store));
    Ok(LiveInstance {
        store,
        instance,
        code,
        first,
        held: first,
        used_at: Instant::now(),
        has_files: slices::may_block(),
        _permit: permit,
    })
}
