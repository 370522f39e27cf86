//! Runs one call to a library.
//!
//! The first time slice runs on the caller's task, because most calls finish within it and a
//! handoff to another thread would cost more than the call. A call that needs longer, or that waits
//! for anything, moves to the runtime's own threads. There, one task runs the guest while another
//! watches the time, so the timeout fires even if a host function blocks the guest's thread.
//! Dropping the caller's future aborts both.

pub(super) mod borrowing;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use coracle_telemetry::{Parent, in_trace};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::instrument::WithSubscriber as _;
use tracing::{Instrument as _, Span};

use crate::admission::instance::{Done, Start, Work, enter};
use crate::admission::job::{Job, Output, ScopedJob};
use crate::admission::pool::Turn;
use crate::admission::{Admitted, NotAdmitted, Slot, Wait};
use crate::calls::library::Library;
use crate::container::{Container, termination_requested};
use crate::cpu::slices::{self, Sliced};
use crate::cpu::wakes::WakeTracker;
use crate::exports::error::CallError;
use crate::exports::options::CallOptions;
use crate::exports::usage::{CallUsage, Metered};
use crate::host_failure::catch_panics;
use crate::memory::NoMemoryForCall;
use crate::meter::Meter;
use crate::shared::Shared;
use crate::termination::TerminationRequest;
use crate::usage::UsedFor;

/// A dynamic call counts as one extra call toward the queue's limit for every this many bytes of
/// arguments.
const CALL_BYTES: usize = 32 << 10;
/// The most calls that one counts as, so that a call of any size can join the queue.
const WEIGHT_MAX: usize = 33;
/// How long a call that has timed out waits for its guest to be dropped, which completes its usage.
/// That usually takes the rest of a slice, but one instruction or host function can prolong it.
const UNWIND_WAIT: Duration = Duration::from_secs(1);
/// The same for a guest with a blocking interface, which is likely to be blocked in it.
const BLOCKED_UNWIND_WAIT: Duration = Duration::from_millis(10);

const NODE_STOPPED: &str = "the pod's node has stopped";

/// The outcome of offering a call to one container.
#[derive(Debug)]
pub enum Attempt<T, R = ()> {
    /// The call finished, successfully or not.
    Ended(Result<Metered<T>, CallError>),
    /// The container did not start the call. Another pod may take it.
    Refused(R, Refusal),
}

impl<T, R> Attempt<T, R> {
    /// Converts what a refusal gives back.
    pub fn map_refused<S>(self, convert: impl FnOnce(R) -> S) -> Attempt<T, S> {
        match self {
            Self::Ended(result) => Attempt::Ended(result),
            Self::Refused(unused, refusal) => Attempt::Refused(convert(unused), refusal),
        }
    }
}

/// Why a pod did not start a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// None of the pod's containers is running, whatever its status says.
    #[error("the pod's containers are not running")]
    NotRunning,
    /// The container has too many calls. Waiting any longer would only add to its load.
    #[error("{0}")]
    Busy(String),
    /// Anything else. The pod is probably about to be replaced or removed.
    #[error("{0}")]
    Other(String),
}

impl From<NotAdmitted> for Refusal {
    fn from(cause: NotAdmitted) -> Self {
        if cause.is_overload() {
            Self::Busy(cause.to_string())
        } else {
            Self::Other(cause.to_string())
        }
    }
}

/// A call took too long.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum TimedOut {
    #[error("the call exceeded its time limit of {0:?}")]
    Pod(Duration),
    #[error("the call exceeded the timeout that its caller has set")]
    Caller,
    #[error("the component did not finish starting within {0:?}")]
    Start(Duration),
}

/// The container was terminated during a call.
#[derive(Debug, thiserror::Error)]
#[error("the container was killed")]
pub(super) struct Killed;

/// How long a guest may run, and the error that it gets afterwards.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeLimit {
    duration: Duration,
    error: TimedOut,
}

impl TimeLimit {
    fn of_pod(duration: Duration) -> Self {
        Self {
            duration,
            error: TimedOut::Pod(duration),
        }
    }

    pub(super) fn of_start(duration: Duration) -> Self {
        Self {
            duration,
            error: TimedOut::Start(duration),
        }
    }

    /// Applies what is left of the caller's timeout, if that is shorter.
    fn capped(self, callers: Option<Duration>) -> Self {
        match callers {
            Some(duration) if duration < self.duration => Self {
                duration,
                error: TimedOut::Caller,
            },
            _ => self,
        }
    }
}

type Guest = ScopedGuest<'static>;
type ScopedGuest<'a> = Sliced<BoxFuture<'a, wasmtime::Result<Done>>>;

/// A call that has not been admitted yet.
pub(super) struct Request<'a> {
    pub(super) job: ScopedJob<'a>,
    pub(super) options: CallOptions,
    /// The size of a dynamic call's arguments.
    pub(super) bytes: usize,
}

impl Request<'_> {
    fn check(&self, container: &Container) -> Result<(), CallError> {
        if self.options.fuel.is_some() && !container.account.metered {
            return Err(CallError::invalid(
                "the call has a fuel budget, but the component doesn't count fuel; give it a fuel limit",
            ));
        }
        Ok(())
    }

    /// Deducts the time that the call has waited from its timeout.
    fn deduct(&mut self, waited: Duration) {
        if let Some(left) = &mut self.options.timeout {
            *left = left.saturating_sub(waited);
        }
    }
}

/// A call that has started.
struct Running {
    library: Arc<Library>,
    slot: Slot,
    meter: Arc<Meter>,
    limit: TimeLimit,
    span: coracle_telemetry::Span,
    shared_instance: Option<u64>,
}

/// Runs a call. Dropping the future cancels it.
pub(super) async fn call(
    shared: &Arc<Shared>,
    library: Arc<Library>,
    request: Request<'static>,
) -> Attempt<Output, Job> {
    if let Err(error) = request.check(&library.container) {
        return Attempt::Ended(Err(error));
    }
    let task = if let Some(admitted) = try_admit(shared, &library) {
        let may_stay = may_run_on_caller(&library, &admitted.start);
        let (running, mut guest) = Running::begin(shared, library, admitted, request);
        if may_stay && let Some(outcome) = running.run_on_caller(shared, &mut guest) {
            let result = running.finish(shared, outcome);
            slices::yield_after_a_slice().await;
            return Attempt::Ended(result);
        }
        let continued = running.continue_with(Arc::clone(shared), guest);
        shared.services.spawn(continued)
    } else {
        let queued = queue(Arc::clone(shared), library, request);
        shared.services.spawn(in_callers_span(queued))
    };
    let stopped = |_| Attempt::Ended(Err(CallError::unknown(NODE_STOPPED)));
    AbortOnDropHandle::new(task).await.unwrap_or_else(stopped)
}

fn try_admit(shared: &Arc<Shared>, library: &Arc<Library>) -> Option<Admitted> {
    let admission = &library.admission;
    admission.try_admit(shared, &library.container, Turn::InOrder)
}

/// Waits until the call is admitted, and runs it.
async fn queue(
    shared: Arc<Shared>,
    library: Arc<Library>,
    mut request: Request<'static>,
) -> Attempt<Output, Job> {
    let began = Instant::now();
    let weight = WEIGHT_MAX.min(1 + request.bytes / CALL_BYTES) as u32;
    let memory = &library.container.account.memory;
    let arguments = shared.memory.spare.loan(memory.owner());
    if let Err(exhausted) = arguments.try_grow(request.bytes as u64) {
        return Attempt::Refused(request.job, Refusal::Busy(exhausted.to_string()));
    }
    let admitted = match admit_in_time(&shared, &library, weight, request.options.timeout).await {
        Ok(admitted) => admitted,
        Err(refusal) => return Attempt::Refused(request.job, refusal),
    };
    request.deduct(began.elapsed());
    let (running, guest) = Running::begin(&shared, library, admitted, request);
    running.continue_with(shared, guest).await
}

async fn admit_in_time(
    shared: &Arc<Shared>,
    library: &Arc<Library>,
    weight: u32,
    callers_timeout: Option<Duration>,
) -> Result<Admitted, Refusal> {
    library.is_called.notify_one();
    let pods_limit = TimeLimit::of_pod(library.wait_limit());
    let wait = Wait {
        turn: Turn::InOrder,
        weight,
        patience: pods_limit.capped(callers_timeout).duration,
    };
    Ok(library
        .admission
        .admit(shared, &library.container, wait)
        .await?)
}

fn may_run_on_caller(library: &Library, start: &Start) -> bool {
    match start {
        Start::Idle(idle) => library.stalls.allow(idle.held_bytes),
        // It leaves by itself once it is large.
        Start::New(_) => true,
    }
}

impl Running {
    fn begin<'a>(
        shared: &Shared,
        library: Arc<Library>,
        admitted: Admitted,
        request: Request<'a>,
    ) -> (Self, ScopedGuest<'a>) {
        let container = &library.container;
        container.account.count_request();
        let shared_instance = library.identify_shared(&admitted.start);
        let CallOptions {
            timeout,
            fuel,
            context,
            trace,
        } = request.options;
        let observer = container.observer();
        let span = observer.begin_call(trace.as_deref());
        let mut meter = Meter::default();
        if let Some(usage_observer) = shared.usage_observer.clone() {
            let account = Arc::clone(&container.account);
            let image = Arc::clone(&library.image);
            meter.on_end(move |meter| {
                let usage = CallUsage::read(meter, &account, shared_instance);
                let namespace = &account.memory.owner().name().namespace;
                usage_observer.report(namespace, &image, UsedFor::Call(usage));
            });
        }
        let meter = Arc::new(meter);
        let work = Work {
            job: Some(request.job),
            fuel: fuel.into_iter().chain(library.settings.fuel).min(),
            meter: Arc::clone(&meter),
            context,
        };
        let guest = guest(
            shared,
            &library,
            admitted.start,
            work,
            observer.parent_of(&span),
        );
        let running = Self {
            limit: TimeLimit::of_pod(library.timeout()).capped(timeout),
            library,
            slot: admitted.slot,
            meter,
            span,
            shared_instance,
        };
        (running, guest)
    }

    fn run_on_caller(&self, shared: &Shared, guest: &mut Guest) -> Option<wasmtime::Result<Done>> {
        let outcome = shared.services.enter(|| guest.run_on_caller());
        let stalls = &self.library.stalls;
        stalls.record(self.meter.cpu_time());
        outcome
    }

    async fn continue_with(self, shared: Arc<Shared>, guest: Guest) -> Attempt<Output, Job> {
        let container = &self.library.container;
        let outcome = supervise(&shared, container, guest, &self.meter, self.limit).await;
        Attempt::Ended(self.finish(&shared, outcome))
    }

    fn finish(
        mut self,
        shared: &Arc<Shared>,
        outcome: wasmtime::Result<Done>,
    ) -> Result<Metered<Output>, CallError> {
        let library = &self.library;
        let container = &library.container;
        let usage = CallUsage::read(&self.meter, &container.account, self.shared_instance);
        let (instance, result) = match outcome {
            Ok(done) => (done.instance, Ok(Metered::new(done.output, usage))),
            Err(error) => {
                let error = library.failed(shared, error);
                self.span.fail(&format!("{:?}", error.kind()));
                (None, Err(error.with_usage(usage)))
            }
        };
        self.slot.finish(container, &self.meter, instance);
        result
    }
}

/// Prepares a guest's work for running in time slices. `parent` is the span of a traced call.
pub(super) fn guest<'a>(
    shared: &Shared,
    library: &Arc<Library>,
    start: Start,
    work: Work<'a>,
    parent: Option<Parent>,
) -> ScopedGuest<'a> {
    let meter = Arc::clone(&work.meter);
    let entered = enter_and_report(Arc::clone(library), start, work);
    let guest = in_callers_span(in_trace(parent, catch_panics(entered)));
    let account = Arc::clone(&library.container.account);
    Sliced::new(guest, account, shared.slicing.clone()).for_call(meter)
}

/// Does a guest's work, and tells the pool whenever the guest waits for the host.
async fn enter_and_report(
    library: Arc<Library>,
    start: Start,
    work: Work<'_>,
) -> wasmtime::Result<Done> {
    let admission = &library.admission;
    let meter = Arc::clone(&work.meter);
    let mut guest = pin!(enter(start, work));
    let mut wakes = WakeTracker::default();
    let mut suspension = None;
    poll_fn(|cx| {
        drop(suspension.take());
        let mut tracked = Context::from_waker(wakes.waker(cx.waker()));
        let polled = guest.as_mut().poll(&mut tracked);
        // A guest whose slice has ended wakes itself.
        let is_waiting = polled.is_pending() && !wakes.is_due(cx.waker());
        // A further call would need memory too, and the node's last instances are for other pods.
        if is_waiting && meter.awaited_memory().is_none() && !admission.instances().are_scarce() {
            suspension = Some(admission.pool.suspend());
        }
        polled
    })
    .await
}

/// Keeps the current tracing span and subscriber on whichever thread polls the future.
fn in_callers_span<'a, F: Future + Send + 'a>(future: F) -> BoxFuture<'a, F::Output> {
    let span = Span::current();
    if span.is_none() {
        return Box::pin(future);
    }
    Box::pin(future.instrument(span).with_current_subscriber())
}

/// Runs a guest on the runtime's threads until it finishes, its time is up, its memory is recalled,
/// or its container is killed.
pub(super) async fn supervise(
    shared: &Shared,
    container: &Container,
    mut guest: Guest,
    meter: &Meter,
    limit: TimeLimit,
) -> wasmtime::Result<Done> {
    let dropped = guest.on_drop();
    let task = AbortOnDropHandle::new(shared.services.spawn(guest));
    supervise_task(container, task, dropped, meter, limit).await
}

/// Aborting `task` must stop the guest, and `dropped` closes once that guest is gone.
async fn supervise_task(
    container: &Container,
    mut task: AbortOnDropHandle<wasmtime::Result<Done>>,
    dropped: oneshot::Receiver<()>,
    meter: &Meter,
    limit: TimeLimit,
) -> wasmtime::Result<Done> {
    let error: wasmtime::Error = tokio::select! {
        biased;
        outcome = &mut task => return outcome.map_err(|_| Killed)?,
        () = sleep(limit.duration) => match meter.awaited_memory() {
            Some(exhausted) => NoMemoryForCall::Exhausted(exhausted).into(),
            None => limit.error.into(),
        },
        bytes = meter.memory_recalled() => NoMemoryForCall::Recalled(bytes).into(),
        _ = termination_requested(container, TerminationRequest::Kill) => {
            let cause = container.account.memory.killed();
            cause.map_or_else(|| Killed.into(), Into::into)
        }
    };
    task.abort();
    let patience = if container.account.may_block {
        BLOCKED_UNWIND_WAIT
    } else {
        UNWIND_WAIT
    };
    let _ = timeout(patience, dropped).await;
    Err(error)
}
