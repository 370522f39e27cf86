//! Hands requests to the running instances of a `wasi:http` 0.3 service. Each instance handles many
//! requests, several at a time, and exits when it is idle.
//!
//! A request is offered to a free instance, meaning one that is idle or waiting. It is *stranded* if
//! none is free, or if the free one turns out to be busy at the end of its slice. It then asks
//! `admission.rs` for a new instance, which limits its wait, and stays on offer meanwhile.
//!
//! If a client disconnects early, its instance takes no more requests, because wasmtime cannot
//! cancel the work of just one request. That instance exits when its tasks finish, or is terminated
//! once its other clients are gone too ([`Worker::abandoned`]).
//!
//! An instance that takes a request normally passes the rest of the queue to another one. That
//! costs more than a short request does, so an instance whose last request was short keeps the
//! queue, until the end of its slice at the latest.
//!
//! The requests of one instance interleave only where the guest yields, so a long computation
//! delays the other requests that the instance has taken.
//!
//! Requests that outgrow the memory limit in one instance all fail with it. Instances then take
//! fewer at once (`reuse/concurrency.rs`).
//!
//! While tracing is on, an instance takes a request only once all its tasks have finished. A host
//! function cannot tell which task has called it, so its span would have no certain parent.
//!
//! `wasmtime_wasi_http::handler::ProxyHandler` has a similar queue. In version 48 it cannot replace
//! this module:
//!
//! - Its private `start_worker` passes each instance's future to `tokio::spawn`, and no hook
//!   surrounds a poll. The runtime needs that future inside `Sliced`, which charges its CPU time
//!   and moves it to another thread when it spins.
//! - Its worker stays available when a guest waits and then spins, so new requests queue behind
//!   that guest.
//! - Its worker runs a queued request even if the client has left.

mod concurrency;

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use coracle_api::annotations::calls::InstanceReuse;
use coracle_telemetry::set_parent;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;
use wasmtime::component::Accessor;
use wasmtime::{AsContextMut as _, Store};
use wasmtime_wasi_http::p3::bindings::http::types::ErrorCode;
use wasmtime_wasi_http::p3::bindings::{Service, ServicePre};
use wasmtime_wasi_http::{WasiBody, WasiHttpView as _, p3};

use self::concurrency::Concurrency;
use crate::cpu::slices;
use crate::cpu::wakes::WakeTracker;
use crate::guest::handles;
use crate::guest::{Guest, charge_fuel, finish_run};
use crate::http::exchange::RequestBody;
use crate::http::progress::{CLEANUP_MAX, Lingering};
use crate::meter::Meter;

/// The number of requests that a pooled instance handles in its lifetime, as in `wasmtime serve`.
const REQUESTS_MAX: usize = 128;
/// The maximum number of concurrent requests per instance, as in `wasmtime serve`.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// How long an idle pooled instance is kept, as in `wasmtime serve`.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// The number of full time slices after which an instance's queued requests go to another instance.
/// On a busy machine, a thread that is scheduled late can use up one or two.
const FULL_SLICES_MAX: u32 = 5;

/// The number of polls for which an instance still counts as having several requests after it last
/// did. This bridges the gaps between batches, when it has one request or none.
const BATCHING_POLLS: u32 = 16;

/// An instance's handles are measured after this many requests, because that visits all of them.
const REQUESTS_PER_MEASUREMENT: u32 = 8;

/// A request is short if its handler returns within this time.
const SHORT_REQUEST: Duration = Duration::from_micros(100);

type HandlerResult = Result<Response<WasiBody>, ErrorCode>;

/// A service's free instances, and the requests that none of them has taken yet.
#[derive(Debug, Default)]
pub(crate) struct Dispatcher(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    requests: VecDeque<Job>,
    /// Whether some of those requests may not be stranded.
    has_hopeful: bool,
    /// The instances that can take a request. The last one is preferred, because it ran most
    /// recently and its memory is still warm.
    free: Vec<Arc<Worker>>,
    concurrency: Concurrency,
}

impl fmt::Debug for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waiting")
            .field("requests", &self.requests.len())
            .field("free", &self.free)
            .finish_non_exhaustive()
    }
}

/// The dispatcher's handle to an instance.
#[derive(Debug, Default)]
pub(crate) struct Worker {
    reuse: InstanceReuse,
    /// Says whether the instance failed for lack of memory.
    meter: Arc<Meter>,
    load: Mutex<Load>,
    /// Whether the guest has waited since it took its last request.
    waits: AtomicBool,
    /// Whether the last request was short.
    is_quick: AtomicBool,
    /// Whether the instance counts as free although it has just taken a request.
    keeps_queue: AtomicBool,
    /// The responses of the current slice, at most one for each open request.
    replies: Mutex<Vec<Reply>>,
    /// Whether the instance trapped or was terminated.
    has_failed: AtomicBool,
    /// Whether the instance has sent a response since it last had no tasks. If so, that request may
    /// have left a task running.
    has_responded: AtomicBool,
    /// Signals that no client waits for the instance's remaining work.
    abandoned: Notify,
}

#[derive(Debug, Default)]
struct Load {
    /// The number of open requests.
    taken: usize,
    /// The highest number so far.
    taken_peak: usize,
    /// The dispatcher's limit, as of the last time that the instance asked for a request.
    concurrency: Concurrency,
    /// The number of requests taken in the instance's lifetime.
    given: usize,
    /// How many of those have had their handler return.
    answered: usize,
    /// When the last open request ended. `None` while there is one.
    unattended_since: Option<Instant>,
    /// Whether the instance has stopped taking requests.
    closed: bool,
    /// Whether a client disconnected before its response was complete.
    left: bool,
    /// Whether the instance has already handed the queue to other instances since it was last able
    /// to take a request.
    withdrawn: bool,
    waker: Option<Waker>,
}

/// A request, with the channel for its response and a record of which instance took it.
pub(crate) struct Job {
    request: Request<RequestBody>,
    response_sender: oneshot::Sender<HandlerResult>,
    location: Arc<Location>,
}

/// A handler's result on its way to the client.
#[derive(Debug)]
struct Reply {
    sender: oneshot::Sender<HandlerResult>,
    result: HandlerResult,
}

/// Where a request is.
#[derive(Debug, Default)]
pub(crate) struct Location {
    at: Mutex<At>,
    /// Notified when the request is stranded, and when it is taken after that.
    changed: Notify,
}

#[derive(Debug, Default)]
enum At {
    /// A free instance is expected to take the request.
    #[default]
    Offered,
    Stranded,
    Instance(Arc<Worker>),
    /// The request was canceled, or has finished.
    Nowhere,
}

impl Location {
    /// Waits until no free instance is left for the request. If one takes it, this never completes.
    pub(crate) async fn stranded(&self) {
        self.wait_for(|at| matches!(at, At::Stranded)).await;
    }

    /// Waits until an instance has taken a stranded request.
    pub(crate) async fn taken(&self) {
        self.wait_for(|at| matches!(at, At::Instance(_))).await;
    }

    async fn wait_for(&self, holds: fn(&At) -> bool) {
        while !holds(&self.at.lock()) {
            self.changed.notified().await;
        }
    }

    fn strand(&self) {
        let mut at = self.at.lock();
        if matches!(*at, At::Offered) {
            *at = At::Stranded;
            self.changed.notify_one();
        }
    }

    /// Returns `false` if the client has left.
    fn move_to(&self, worker: &Arc<Worker>) -> bool {
        let mut at = self.at.lock();
        match *at {
            At::Nowhere => return false,
            At::Stranded => self.changed.notify_one(),
            At::Offered | At::Instance(_) => {}
        }
        *at = At::Instance(Arc::clone(worker));
        true
    }
}

/// The client's end of a request.
#[derive(Debug)]
pub(crate) struct Ticket {
    dispatcher: Arc<Dispatcher>,
    pub(crate) location: Arc<Location>,
    /// Whether the response was delivered in full.
    pub(crate) finished: bool,
}

impl Ticket {
    /// Returns whether the request's instance has trapped or was terminated.
    pub(crate) fn has_failed(&self) -> bool {
        let at = self.location.at.lock();
        matches!(&*at, At::Instance(worker) if worker.has_failed.load(Ordering::Acquire))
    }

    pub(crate) fn is_crowded_out(&self) -> bool {
        let at = self.location.at.lock();
        matches!(&*at, At::Instance(worker) if worker.meter.is_crowded_out())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let at = std::mem::replace(&mut *self.location.at.lock(), At::Nowhere);
        if let At::Instance(worker) = at {
            worker.leave(self.finished);
        } else {
            self.dispatcher.retract(&self.location);
        }
    }
}

impl Worker {
    pub(crate) fn new(reuse: InstanceReuse) -> Self {
        Self {
            reuse,
            ..Self::default()
        }
    }

    /// Sends a reply when the slice ends. A guest writes the body after its handler has returned,
    /// so a connection that was woken now would need a system call for each part of the response.
    fn reply(&self, reply: Reply) {
        self.replies.lock().push(reply);
        if !slices::is_interruptible() {
            self.send_replies();
        }
    }

    fn send_replies(&self) {
        for reply in self.replies.lock().drain(..) {
            let _ = reply.sender.send(reply.result);
        }
    }

    /// Records that a request's client is gone. `finished` says whether it got the whole response.
    fn leave(&self, finished: bool) {
        let mut load = self.load.lock();
        let was_full = !load.has_capacity();
        load.taken -= 1;
        // A shared instance keeps its state when a client leaves a stream, which is how most end.
        let is_harmless = self.reuse == InstanceReuse::Shared && !load.has_unanswered();
        load.left |= !finished && !is_harmless;
        load.unattended_since = (load.taken == 0).then(Instant::now);
        load.closed |= load.left;
        if load.left && load.taken == 0 {
            self.abandoned.notify_one();
        }
        if was_full || load.closed {
            load.wake();
        }
    }

    /// Stops taking requests if none is open. Returns whether the instance was idle.
    fn close_if_idle(&self) -> bool {
        let mut load = self.load.lock();
        load.closed |= load.taken == 0;
        load.taken == 0
    }

    fn is_closed(&self) -> bool {
        self.load.lock().closed
    }

    /// Completes when the instance must be terminated, because it still runs and has no client.
    /// Returns a line for the log if this may cut short the tasks of finished requests.
    ///
    /// Those tasks get `limit`. But they cannot be told from the work for a client that has left, so
    /// they get only [`CLEANUP_MAX`] if such work certainly goes on, or if the instance `is_needed`.
    pub(crate) async fn abandoned(
        &self,
        limit: Duration,
        is_needed: impl Fn() -> bool,
    ) -> Option<Lingering> {
        let cleanup = CLEANUP_MAX.min(limit);
        loop {
            let _ = timeout(cleanup, self.abandoned.notified()).await;
            let mut load = self.load.lock();
            let Some(since) = load.unattended_since else {
                continue;
            };
            if !self.has_responded.load(Ordering::Acquire) {
                if load.has_unanswered() {
                    return None;
                }
                // The instance is idle.
                continue;
            }
            let is_urgent = load.left && (load.has_unanswered() || is_needed());
            let patience = if is_urgent { cleanup } else { limit };
            if since.elapsed() >= patience {
                load.closed = true;
                return Some(Lingering(patience));
            }
        }
    }
}

impl Load {
    fn has_capacity(&self) -> bool {
        self.has_capacity_beyond(0)
    }

    fn has_capacity_beyond(&self, queued: usize) -> bool {
        !self.closed && self.taken + queued < self.concurrency.limit()
    }

    fn has_unanswered(&self) -> bool {
        self.answered < self.given
    }

    fn take(&mut self, reuse: InstanceReuse) {
        self.taken += 1;
        self.taken_peak = self.taken_peak.max(self.taken);
        self.given += 1;
        self.unattended_since = None;
        self.closed |= match reuse {
            InstanceReuse::Shared => false,
            InstanceReuse::Pooled => self.given >= REQUESTS_MAX,
            _ => true,
        };
    }

    fn wake_with(&mut self, waker: &Waker) {
        if !self.waker.as_ref().is_some_and(|own| own.will_wake(waker)) {
            self.waker = Some(waker.clone());
        }
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Waiting {
    /// Wakes a free instance for the requests. If there is none, the first request is stranded. It
    /// starts an instance, which calls this again if it leaves the others waiting.
    fn call(&self) {
        match (self.requests.front(), self.free.last()) {
            (None, _) => {}
            (Some(_), Some(worker)) => worker.load.lock().wake(),
            (Some(first), None) => first.location.strand(),
        }
    }

    /// Hands the queue to the other instances.
    ///
    /// An instance does this only once. Otherwise each of its polls would add an instance until the
    /// first new one had started.
    fn withdraw(&self, worker: &Worker) {
        let withdrawn = std::mem::replace(&mut worker.load.lock().withdrawn, true);
        if !withdrawn {
            self.call();
        }
    }

    fn remove(&mut self, location: &Arc<Location>) -> Option<Job> {
        let mut requests = self.requests.iter();
        let position = requests.position(|job| Arc::ptr_eq(&job.location, location))?;
        self.requests.remove(position)
    }

    fn forget(&mut self, worker: &Arc<Worker>) {
        if let Some(at) = self.free.iter().rposition(|free| Arc::ptr_eq(free, worker)) {
            self.free.remove(at);
        }
    }
}

impl Dispatcher {
    /// Offers a request to the next free instance.
    pub(crate) fn offer(
        self: &Arc<Self>,
        request: Request<RequestBody>,
        response_sender: oneshot::Sender<HandlerResult>,
    ) -> Ticket {
        let location = Arc::<Location>::default();
        let mut waiting = self.0.lock();
        waiting.requests.push_back(Job {
            request,
            response_sender,
            location: Arc::clone(&location),
        });
        if waiting.free.is_empty() {
            location.strand();
        } else {
            waiting.has_hopeful = true;
            waiting.call();
        }
        Ticket {
            dispatcher: Arc::clone(self),
            location,
            finished: false,
        }
    }

    /// Strands all requests, because no instance can start for now. Each then waits in the queue of
    /// `admission.rs`, where it is counted and has a deadline.
    pub(crate) fn strand_all(&self) {
        let mut waiting = self.0.lock();
        if std::mem::take(&mut waiting.has_hopeful) {
            for job in &waiting.requests {
                job.location.strand();
            }
        }
    }

    /// Takes a request back. Returns `false` if an instance has it already.
    pub(crate) fn retract(&self, location: &Arc<Location>) -> bool {
        let mut waiting = self.0.lock();
        let job = waiting.remove(location);
        // The others may have relied on this request to start an instance.
        waiting.call();
        drop(waiting);
        job.is_some()
    }

    /// Gives a request to a new instance. Returns `None` if another instance has it already.
    pub(crate) fn assign(&self, location: &Arc<Location>, worker: &Arc<Worker>) -> Option<Job> {
        let job = self.0.lock().remove(location)?;
        worker.load.lock().take(worker.reuse);
        location.move_to(worker);
        Some(job)
    }

    /// Returns whether an instance's open requests and the queued ones add up to more than one.
    fn has_multiple_requests(&self, worker: &Worker) -> bool {
        let waiting = self.0.lock();
        waiting.requests.len() + worker.load.lock().taken > 1
    }

    /// Returns an instance's next request, given whether it may take one.
    fn next(&self, worker: &Arc<Worker>, may_take: bool) -> Option<Job> {
        let mut waiting = self.0.lock();
        waiting.forget(worker);
        worker.keeps_queue.store(false, Ordering::Release);
        let mut load = worker.load.lock();
        load.concurrency = waiting.concurrency;
        if !may_take || !load.has_capacity() {
            drop(load);
            waiting.withdraw(worker);
            return None;
        }
        load.withdrawn = false;
        while let Some(job) = waiting.requests.pop_front() {
            if !job.location.move_to(worker) {
                continue;
            }
            load.take(worker.reuse);
            worker.waits.store(false, Ordering::Release);
            if worker.is_quick.load(Ordering::Acquire)
                && load.has_capacity_beyond(waiting.requests.len())
            {
                worker.keeps_queue.store(true, Ordering::Release);
                waiting.free.push(Arc::clone(worker));
            }
            return Some(job);
        }
        drop(load);
        worker.waits.store(true, Ordering::Release);
        waiting.free.push(Arc::clone(worker));
        None
    }

    /// Lowers the concurrency, because an instance has failed for lack of memory.
    fn record_crowded_out(&self, worker: &Worker) {
        let requests = worker.load.lock().taken_peak;
        self.0.lock().concurrency.lower(worker.reuse, requests);
    }

    /// Notes how much an instance has grown, in case that shows that it could take more requests.
    fn record_growth(&self, worker: &Worker, first_bytes: u64, sizes: &dyn Sizes) {
        let concurrency = worker.load.lock().concurrency;
        if let Some(growth) = concurrency.full_growth(worker.meter.peak_memory() - first_bytes) {
            let growth_max = sizes.growth_max(first_bytes);
            self.0.lock().concurrency.record(growth, growth_max);
        }
    }

    /// Removes an instance that has exited or will be busy for a while.
    fn lose(&self, worker: &Arc<Worker>) {
        let mut waiting = self.0.lock();
        waiting.forget(worker);
        waiting.withdraw(worker);
    }
}

/// Wraps a guest's future to track whether the guest is waiting or busy.
pub(crate) struct Tracked<F> {
    guest: Pin<Box<F>>,
    worker: Arc<Worker>,
    dispatcher: Arc<Dispatcher>,
    wakes: WakeTracker,
    /// The number of slices that the guest has used up since it last waited.
    full_slices: u32,
    /// Slices that ended for any reason since the guest last waited.
    ended_slices: u32,
    /// The remaining polls for which the instance counts as having several requests.
    batching_polls: u32,
}

impl<F: Future> Tracked<F> {
    pub(crate) fn new(guest: F, worker: Arc<Worker>, dispatcher: Arc<Dispatcher>) -> Self {
        Self {
            guest: Box::pin(guest),
            worker,
            dispatcher,
            wakes: WakeTracker::default(),
            full_slices: 0,
            ended_slices: 0,
            batching_polls: 0,
        }
    }

    /// Passes the queued requests to other instances, because this one has become busy.
    fn give_up_requests(&self) {
        self.dispatcher.lose(&self.worker);
    }

    /// A guest that wakes itself has more work, so it continues until its slice ends and its output
    /// is sent together. A guest that does not wake itself is waiting for something. It is polled
    /// once more, so that it can take another request.
    ///
    /// Requests are cheaper in batches. An instance with several requests therefore yields to its
    /// thread's other tasks, which read more requests, while other threads look for work. With a
    /// single request, that would only take CPU time from the thread that is responding.
    fn poll_slice(&mut self, cx: &Context<'_>) -> Poll<F::Output> {
        let has_multiple_requests = self.dispatcher.has_multiple_requests(&self.worker);
        self.batching_polls = if has_multiple_requests {
            BATCHING_POLLS
        } else {
            self.batching_polls.saturating_sub(1)
        };
        let mut has_worked = false;
        loop {
            let Self { guest, wakes, .. } = &mut *self;
            let polled = guest
                .as_mut()
                .poll(&mut Context::from_waker(wakes.begin(cx.waker())));
            let was_woken = wakes.end();
            if polled.is_ready() {
                return polled;
            }
            if slices::awaits_own_thread() {
                self.worker.is_quick.store(false, Ordering::Release);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if was_woken {
                let is_busy = slices::is_interrupted();
                if !slices::can_continue() {
                    self.full_slices = self.full_slices.saturating_add(u32::from(is_busy));
                    self.ended_slices = self.ended_slices.saturating_add(1);
                    if self.ended_slices < FULL_SLICES_MAX {
                        slices::keep_on_shared_thread();
                    }
                    if self.full_slices >= FULL_SLICES_MAX
                        && self.worker.waits.swap(false, Ordering::AcqRel)
                    {
                        self.give_up_requests();
                    }
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                has_worked = true;
                continue;
            }
            self.full_slices = 0;
            self.ended_slices = 0;
            if self.worker.waits.swap(true, Ordering::AcqRel) {
                if has_worked && self.batching_polls > 0 {
                    cx.waker().wake_by_ref();
                }
                return Poll::Pending;
            }
        }
    }
}

impl<F: Future> Future for Tracked<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = self.poll_slice(cx);
        self.worker.send_replies();
        if self.worker.keeps_queue.swap(false, Ordering::AcqRel) {
            self.give_up_requests();
        }
        polled
    }
}

/// Is told how much memory the instances of a service use, in bytes.
pub(crate) trait Sizes: Sync {
    fn record_first_size(&self, bytes: u64);
    /// Notes what a request would have needed in a new instance.
    fn record_need(&self, bytes: u64);
    /// Returns how much an instance may grow before it takes no more requests.
    fn growth_max(&self, first_bytes: u64) -> u64;
    /// Returns whether an instance has grown too much to take more requests.
    fn retires(&self, first_bytes: u64, held_bytes: u64, kept_bytes: u64) -> bool;
}

/// A guard for a running instance. However the instance exits, its queued requests go to other
/// instances.
pub(crate) struct WorkerGuard {
    pub(crate) worker: Arc<Worker>,
    pub(crate) dispatcher: Arc<Dispatcher>,
}

impl Drop for WorkerGuard {
    fn drop(&mut self) {
        self.worker.load.lock().closed = true;
        self.dispatcher.lose(&self.worker);
    }
}

/// Creates an instance, and has it handle `first` and further requests until it exits. It holds a
/// token like `busy` whenever it has a request or a task.
pub(crate) async fn work(
    mut store: Store<Guest>,
    service: &ServicePre<Guest>,
    worker: &Arc<Worker>,
    first: Job,
    busy: TaskTrackerToken,
    dispatcher: &Dispatcher,
    sizes: &dyn Sizes,
) -> wasmtime::Result<()> {
    slices::begin_request();
    let meter = Arc::clone(&worker.meter);
    store.data_mut().memory.instance.report_to(Some(meter));
    let service = match service.instantiate_async(&mut store).await {
        Ok(service) => service,
        Err(error) => return finish_run(&mut store, Err(error)).await,
    };
    let mut failing = FailureGuard(Some(worker));
    let worked = store
        .run_concurrent(async |accessor| {
            let requests =
                handle_requests(accessor, &service, worker, first, busy, dispatcher, sizes);
            handles::charging(accessor, requests).await
        })
        .await;
    if worker.meter.is_crowded_out() {
        dispatcher.record_crowded_out(worker);
    }
    let worked = finish_run(&mut store, worked.flatten()).await;
    worked.inspect(|()| failing.disarm())
}

/// Marks an instance as failed when dropped. It must be dropped before the store, so that response
/// bodies see the flag when they end.
struct FailureGuard<'a>(Option<&'a Worker>);

impl FailureGuard<'_> {
    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for FailureGuard<'_> {
    fn drop(&mut self) {
        if let Some(worker) = self.0 {
            worker.has_failed.store(true, Ordering::Release);
        }
    }
}

async fn handle_requests(
    accessor: &Accessor<Guest>,
    service: &Service,
    worker: &Arc<Worker>,
    first: Job,
    busy: TaskTrackerToken,
    dispatcher: &Dispatcher,
    sizes: &dyn Sizes,
) -> wasmtime::Result<()> {
    let first_bytes = worker.meter.peak_memory();
    sizes.record_first_size(first_bytes);
    // The instance's size when it was last checked, and when a handler last returned.
    let mut checked_bytes = first_bytes;
    let mut recorded_bytes = first_bytes;
    let mut unmeasured_requests = 0;
    let function = *service.wasi_http_handler().func_handle().func();
    let mut in_flight = FuturesUnordered::new();
    in_flight.push(handle_job(accessor, service, worker, first, first_bytes));
    // Use one timer for the instance's whole life, and recheck the deadline when it fires.
    let mut timer = pin!(tokio::time::sleep(IDLE_MAX));
    let mut idle_since = None;
    let busy_instances = busy.task_tracker().clone();
    let mut busy = Some(busy);
    let is_tracing = accessor.with(|mut access| access.data_mut().observer.is_tracing());
    poll_fn(|cx| {
        loop {
            if let Poll::Ready(Some(handled)) = in_flight.poll_next_unpin(cx) {
                handled?;
                // Charge here too, because the instance may live long without ever finishing a time
                // slice.
                accessor.with(|mut access| {
                    access.data_mut().memory.instance.is_for_probe = false;
                    charge_fuel(access.as_context_mut())
                })?;
                let held_bytes = worker.meter.peak_memory();
                let growth = held_bytes - std::mem::replace(&mut recorded_bytes, held_bytes);
                sizes.record_need(first_bytes + growth);
                dispatcher.record_growth(worker, first_bytes, sizes);
                unmeasured_requests = (unmeasured_requests + 1) % REQUESTS_PER_MEASUREMENT;
                if unmeasured_requests == 0 && !worker.is_closed() {
                    let kept =
                        accessor.with(|mut access| handles::charge(&mut access.as_context_mut()));
                    if kept
                        .ok()
                        .is_none_or(|kept| sizes.retires(first_bytes, held_bytes, kept))
                    {
                        worker.load.lock().closed = true;
                    }
                }
                // An instance frees its memory only by exiting.
                if worker.reuse == InstanceReuse::Pooled
                    && accessor.with(|mut access| access.data_mut().memory.instance.is_needed())
                {
                    worker.load.lock().closed = true;
                }
                continue;
            }
            let held_bytes = worker.meter.peak_memory();
            let has_grown = held_bytes > std::mem::replace(&mut checked_bytes, held_bytes);
            if has_grown && !worker.is_closed() && sizes.retires(first_bytes, held_bytes, 0) {
                worker.load.lock().closed = true;
            }
            let is_busy = !in_flight.is_empty() && !worker.waits.load(Ordering::Acquire);
            if is_busy && worker.keeps_queue.load(Ordering::Acquire) {
                // `Tracked` polls again once the guest waits.
                return Poll::Pending;
            }
            worker.load.lock().wake_with(cx.waker());
            let is_free = if is_tracing {
                in_flight.is_empty() && accessor.poll_no_interesting_tasks(cx).is_ready()
            } else {
                // Take another request only while the current ones are waiting, or it would queue
                // behind a busy guest.
                !is_busy
            };
            let may_take = is_free
                && accessor
                    .poll_ready_for_concurrent_call(function, cx)
                    .is_ready();
            if let Some(job) = dispatcher.next(worker, may_take) {
                slices::begin_request();
                idle_since = None;
                busy.get_or_insert_with(|| busy_instances.token());
                in_flight.push(handle_job(accessor, service, worker, job, first_bytes));
                continue;
            }
            if !in_flight.is_empty() || accessor.poll_no_interesting_tasks(cx).is_pending() {
                return Poll::Pending;
            }
            worker.has_responded.store(false, Ordering::Release);
            busy = None;
            if worker.reuse == InstanceReuse::Shared && !worker.is_closed() {
                return Poll::Pending;
            }
            let now = Instant::now();
            let until = *idle_since.get_or_insert(now) + IDLE_MAX;
            if worker.is_closed() || now >= until {
                if worker.close_if_idle() {
                    return Poll::Ready(Ok(()));
                }
                // A client is still reading a response. A closed instance is woken when that
                // finishes.
                idle_since = None;
                if worker.is_closed() {
                    return Poll::Pending;
                }
                continue;
            }
            ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(until);
        }
    })
    .await
}

/// Resolves to whether a request's body was read successfully.
type Sent = Pin<Box<dyn Future<Output = Result<(), wasmtime_wasi_http::Error>> + Send>>;

/// Has the guest handle one request.
async fn handle_job(
    accessor: &Accessor<Guest>,
    service: &Service,
    worker: &Worker,
    job: Job,
    first_bytes: u64,
) -> wasmtime::Result<()> {
    let Job {
        request,
        response_sender,
        ..
    } = job;
    let has_several_requests = worker.load.lock().taken > 1;
    let (request, sent) = accessor.with(|mut access| {
        let memory = &mut access.data_mut().memory.instance;
        memory.has_several_requests = has_several_requests;
        memory.begin_request(first_bytes);
        set_parent(access.data_mut().observer.parent_in(request.headers()));
        let (request, sent) = p3::Request::from_http(access.data_mut().http().hooks, request);
        (request, Box::pin(sent) as Sent)
    });
    let began = Instant::now();
    let handled = service.handle(accessor, request).await?;
    let is_quick = slices::is_interruptible() && began.elapsed() < SHORT_REQUEST;
    worker.is_quick.store(is_quick, Ordering::Release);
    worker.has_responded.store(true, Ordering::Release);
    worker.load.lock().answered += 1;
    let result = match handled {
        Ok(response) => Ok(accessor.with(|mut access| response.into_http(&mut access, sent))?),
        Err(code) => Err(code),
    };
    worker.reply(Reply {
        sender: response_sender,
        result,
    });
    Ok(())
}

#[cfg(test)]
mod tests;
