//! The instance pool of a `wasi:http` 0.3 service. Each instance handles many requests, several at
//! a time, and exits when it is idle.
//!
//! Requests wait in a single queue for a free instance, meaning one that is idle or waiting. The
//! pool adds an instance if none is free, or if a free one turns out to be busy at the end of its
//! slice. If a client disconnects early, its instance takes no more requests, because the runtime
//! cannot cancel the work of just one request. That instance exits when its tasks finish, or after
//! [`LINGER_MAX`] at the latest.
//!
//! An instance that takes a request normally passes the rest of the queue to another one. That
//! costs more than a short request does, so an instance whose last request was short keeps the
//! queue, until the end of its slice at the latest.
//!
//! The requests of one instance interleave only where the guest yields, so a long computation
//! delays the other requests that the instance has taken.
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

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use coracle_telemetry::set_parent;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use wasmtime::component::Accessor;
use wasmtime::{AsContextMut as _, Store};
use wasmtime_wasi_http::p3::bindings::http::types::ErrorCode;
use wasmtime_wasi_http::p3::bindings::{Service, ServicePre};
use wasmtime_wasi_http::{WasiBody, WasiHttpView as _, p3};

use crate::container::guest::{Guest, charge_fuel, finish_run};
use crate::cpu::slices;
use crate::cpu::wakes::WakeTracker;
use crate::http::exchange::RequestBody;

/// The number of requests that an instance handles in its lifetime, as in `wasmtime serve`.
const REQUESTS_MAX: usize = 128;
/// The maximum number of concurrent requests per instance, as in `wasmtime serve`.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// How long an idle instance is kept, as in `wasmtime serve`.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// How long the background tasks of finished requests may keep running once a client has
/// disconnected early and no other client remains. Without a limit, a guest that ignores failed
/// writes would keep one instance alive per such client.
const LINGER_MAX: Duration = Duration::from_mins(5);
/// The number of full time slices after which an instance's queued requests go to another instance.
/// On a busy machine, a thread that is scheduled late can use up one or two.
const FULL_SLICES_MAX: u32 = 5;

/// The number of polls for which an instance still counts as having several requests after it last
/// did. This bridges the gaps between batches, when it has one request or none.
const BATCHING_POLLS: u32 = 16;

/// A request is short if its handler returns within this time.
const SHORT_REQUEST: Duration = Duration::from_micros(100);

type HandlerResult = Result<Response<WasiBody>, ErrorCode>;

/// A service's instances, and the requests that none of them has taken yet. The service's limits on
/// connections and streams also limit the queue.
#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    requests: VecDeque<Job>,
    /// The instances that can take a request. The last one is preferred, because it ran most
    /// recently and its memory is still warm.
    free: Vec<Arc<Worker>>,
}

impl fmt::Debug for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waiting")
            .field("requests", &self.requests.len())
            .field("free", &self.free)
            .finish()
    }
}

/// The pool's handle to an instance.
#[derive(Debug, Default)]
pub(crate) struct Worker {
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
    /// The number of requests taken in the instance's lifetime.
    given: usize,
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

/// An instance's next action.
#[expect(clippy::large_enum_variant, reason = "it is destructured immediately")]
enum Next {
    /// The instance starts on this request.
    Take(Job),
    /// The instance continues its current work.
    Continue,
    /// The instance continues, and the pool needs another.
    AddInstance,
}

/// Where a request is.
#[derive(Debug, Default)]
struct Location(Mutex<At>);

#[derive(Debug, Default)]
enum At {
    #[default]
    Queue,
    Instance(Arc<Worker>),
    /// The request was canceled, or has finished.
    Nowhere,
}

/// The client's end of a request.
#[derive(Debug)]
pub(crate) struct Ticket {
    location: Arc<Location>,
    response_receiver: oneshot::Receiver<HandlerResult>,
    /// Whether the response was delivered in full.
    finished: bool,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let at = std::mem::replace(&mut *self.location.0.lock(), At::Nowhere);
        if let At::Instance(worker) = at {
            worker.leave(self.finished);
        }
    }
}

impl Worker {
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
        let was_full = load.taken == CONCURRENT_REQUESTS_MAX;
        load.taken -= 1;
        load.left |= !finished;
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

    /// Completes when the instance must be terminated because its clients have left. Returns a line
    /// for the log if this may cut short the tasks of finished requests.
    pub(crate) async fn abandoned(&self) -> Option<String> {
        self.abandoned.notified().await;
        if !self.has_responded.load(Ordering::Acquire) {
            return None;
        }
        tokio::time::sleep(LINGER_MAX).await;
        Some(format!(
            "coracle: the node terminates an instance whose tasks are still running {LINGER_MAX:?} after its last client"
        ))
    }
}

impl Load {
    fn has_capacity(&self) -> bool {
        self.has_capacity_beyond(0)
    }

    fn has_capacity_beyond(&self, queued: usize) -> bool {
        !self.closed && self.taken + queued < CONCURRENT_REQUESTS_MAX
    }

    fn take(&mut self) {
        self.taken += 1;
        self.given += 1;
        self.closed |= self.given >= REQUESTS_MAX;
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
    /// Wakes an instance for the queued requests. Returns `true` if requests are queued but no
    /// instance is free.
    fn call(&self) -> bool {
        if self.requests.is_empty() {
            return false;
        }
        self.free.last().is_none_or(|worker| {
            worker.load.lock().wake();
            false
        })
    }

    /// Hands the queue to the other instances, and returns whether the pool needs another one.
    ///
    /// An instance does this only once. Otherwise each of its polls would add an instance until the
    /// first new one had started.
    fn withdraw(&self, worker: &Worker) -> bool {
        let withdrawn = std::mem::replace(&mut worker.load.lock().withdrawn, true);
        !withdrawn && self.call()
    }

    fn forget(&mut self, worker: &Arc<Worker>) {
        if let Some(at) = self.free.iter().rposition(|free| Arc::ptr_eq(free, worker)) {
            self.free.remove(at);
        }
    }
}

impl Pool {
    /// Queues a request for the next free instance. The flag is `true` if the pool needs another
    /// instance.
    pub(crate) fn enqueue(&self, request: Request<RequestBody>) -> (Ticket, bool) {
        let (response_sender, response_receiver) = oneshot::channel();
        let location = Arc::<Location>::default();
        let ticket = Ticket {
            location: Arc::clone(&location),
            response_receiver,
            finished: false,
        };
        let mut waiting = self.0.lock();
        waiting.requests.push_back(Job {
            request,
            response_sender,
            location,
        });
        (ticket, waiting.call())
    }

    /// Returns whether an instance's open requests and the queued ones add up to more than one.
    fn has_multiple_requests(&self, worker: &Worker) -> bool {
        let waiting = self.0.lock();
        waiting.requests.len() + worker.load.lock().taken > 1
    }

    /// Returns whether requests are queued but no instance is free.
    pub(crate) fn needs_instance(&self) -> bool {
        self.0.lock().call()
    }

    /// Decides an instance's next action, given whether it may take a request.
    fn next(&self, worker: &Arc<Worker>, may_take: bool) -> Next {
        let mut waiting = self.0.lock();
        waiting.forget(worker);
        worker.keeps_queue.store(false, Ordering::Release);
        let mut load = worker.load.lock();
        if !may_take || !load.has_capacity() {
            drop(load);
            return if waiting.withdraw(worker) {
                Next::AddInstance
            } else {
                Next::Continue
            };
        }
        load.withdrawn = false;
        while let Some(job) = waiting.requests.pop_front() {
            let mut at = job.location.0.lock();
            // The client dropped its ticket while the request was queued.
            if matches!(*at, At::Nowhere) {
                continue;
            }
            *at = At::Instance(Arc::clone(worker));
            drop(at);
            load.take();
            worker.waits.store(false, Ordering::Release);
            if worker.is_quick.load(Ordering::Acquire)
                && load.has_capacity_beyond(waiting.requests.len())
            {
                worker.keeps_queue.store(true, Ordering::Release);
                waiting.free.push(Arc::clone(worker));
            }
            return Next::Take(job);
        }
        drop(load);
        worker.waits.store(true, Ordering::Release);
        waiting.free.push(Arc::clone(worker));
        Next::Continue
    }

    /// Removes an instance that has exited or will be busy for a while. Returns whether the pool
    /// needs another one.
    fn lose(&self, worker: &Arc<Worker>) -> bool {
        let mut waiting = self.0.lock();
        waiting.forget(worker);
        waiting.withdraw(worker)
    }

    /// Fails all waiting requests, because no instance can start.
    pub(crate) fn refuse(&self) {
        // Take the requests out first, so that they are dropped after the lock is released.
        let refused = std::mem::take(&mut self.0.lock().requests);
        drop(refused);
    }
}

impl Ticket {
    /// Waits for the response. Returns `None` if the instance exited without responding.
    pub(crate) async fn response(mut self, is_head: bool) -> Option<HandlerResult> {
        match (&mut self.response_receiver).await {
            Ok(Ok(response)) => {
                // The server never reads the body of such a response.
                self.finished = is_head
                    || matches!(response.status().as_u16(), 204 | 304)
                    || is_complete(response.body());
                Some(Ok(
                    response.map(|body| Taken { body, ticket: self }.boxed_unsync())
                ))
            }
            Ok(Err(code)) => {
                self.finished = true;
                Some(Err(code))
            }
            Err(_) => None,
        }
    }
}

/// Returns whether the client has received the whole body. The server stops polling at
/// `content-length`, which must not be mistaken for a disconnect.
fn is_complete(body: &WasiBody) -> bool {
    body.is_end_stream() || body.size_hint().exact() == Some(0)
}

/// A response body that holds its request's ticket until it is dropped.
struct Taken {
    body: WasiBody,
    ticket: Ticket,
}

impl Body for Taken {
    type Data = Bytes;
    type Error = <WasiBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        // wasmtime ends the body of a dropped instance as if it were complete.
        if frame.is_none()
            && matches!(&*self.ticket.location.0.lock(), At::Instance(worker) if worker.has_failed.load(Ordering::Acquire))
        {
            return Poll::Ready(Some(Err(wasmtime_wasi_http::Error::HttpResponseIncomplete)));
        }
        self.ticket.finished |= frame.is_none() || is_complete(&self.body);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Wraps a guest's future to track whether the guest is waiting or busy.
pub(crate) struct Tracked<F, B> {
    guest: Pin<Box<F>>,
    worker: Arc<Worker>,
    service: B,
    wakes: WakeTracker,
    /// The number of slices that the guest has used up since it last waited.
    full_slices: u32,
    /// Slices that ended for any reason since the guest last waited.
    ended_slices: u32,
    /// The remaining polls for which the instance counts as having several requests.
    batching_polls: u32,
}

impl<F: Future, B: PoolOwner> Tracked<F, B> {
    pub(crate) fn new(guest: F, worker: Arc<Worker>, service: B) -> Self {
        Self {
            guest: Box::pin(guest),
            worker,
            service,
            wakes: WakeTracker::default(),
            full_slices: 0,
            ended_slices: 0,
            batching_polls: 0,
        }
    }

    /// Passes the queued requests to other instances, because this one has become busy.
    fn give_up_requests(&self) {
        if self.service.pool().lose(&self.worker) {
            self.service.more();
        }
    }

    /// A guest that wakes itself has more work, so it continues until its slice ends and its output
    /// is sent together. A guest that does not wake itself is waiting for something. It is polled
    /// once more, so that it can take another request.
    ///
    /// Requests are cheaper in batches. An instance with several requests therefore yields to its
    /// thread's other tasks, which read more requests, while other threads look for work. With a
    /// single request, that would only take CPU time from the thread that is responding.
    fn poll_slice(&mut self, cx: &Context<'_>) -> Poll<F::Output> {
        let has_multiple_requests = self.service.pool().has_multiple_requests(&self.worker);
        self.batching_polls = if has_multiple_requests {
            BATCHING_POLLS
        } else {
            self.batching_polls.saturating_sub(1)
        };
        let mut has_worked = false;
        let could_block = slices::may_block();
        loop {
            let Self { guest, wakes, .. } = &mut *self;
            let polled = guest
                .as_mut()
                .poll(&mut Context::from_waker(wakes.begin(cx.waker())));
            let was_woken = wakes.end();
            if polled.is_ready() {
                return polled;
            }
            // The guest is about to use its first file, and needs a thread that may block.
            if slices::may_block() && !could_block {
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

impl<F: Future, B: PoolOwner + Unpin> Future for Tracked<F, B> {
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

/// A service as its instances see it.
pub(crate) trait PoolOwner: Send + Sync {
    fn pool(&self) -> &Pool;
    /// Starts another instance, if the limits allow it.
    fn more(&self);
}

/// A test service that counts how often another instance was requested.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct CountingOwner {
    pool: Pool,
    called: std::sync::atomic::AtomicUsize,
}

#[cfg(test)]
impl PoolOwner for Arc<CountingOwner> {
    fn pool(&self) -> &Pool {
        &self.pool
    }

    fn more(&self) {
        self.called.fetch_add(1, Ordering::Relaxed);
    }
}

/// A guard for a running instance. However the instance exits, its queued requests go to other
/// instances.
pub(crate) struct WorkerGuard<B: PoolOwner> {
    pub(crate) worker: Arc<Worker>,
    pub(crate) service: B,
}

impl<B: PoolOwner> Drop for WorkerGuard<B> {
    fn drop(&mut self) {
        self.worker.load.lock().closed = true;
        if self.service.pool().lose(&self.worker) {
            self.service.more();
        }
    }
}

/// Creates an instance, and has it handle requests until it exits.
pub(crate) async fn work(
    mut store: Store<Guest>,
    service: ServicePre<Guest>,
    worker: Arc<Worker>,
    owner: impl PoolOwner,
) -> wasmtime::Result<()> {
    let service = match service.instantiate_async(&mut store).await {
        Ok(service) => service,
        Err(error) => {
            // Another instance would fail in the same way, so fail the queued requests.
            owner.pool().refuse();
            return finish_run(&mut store, Err(error)).await;
        }
    };
    let mut failing = FailureGuard(Some(&worker));
    let worked = store
        .run_concurrent(async |accessor| handle_requests(accessor, &service, &worker, &owner).await)
        .await;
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
    owner: &impl PoolOwner,
) -> wasmtime::Result<()> {
    let function = *service.wasi_http_handler().func_handle().func();
    let mut in_flight = FuturesUnordered::new();
    // Use one timer for the instance's whole life, and recheck the deadline when it fires.
    let mut timer = pin!(tokio::time::sleep(IDLE_MAX));
    let mut idle_since = None;
    let is_tracing = accessor.with(|mut access| access.data_mut().observer().is_tracing());
    poll_fn(|cx| {
        loop {
            if let Poll::Ready(Some(handled)) = in_flight.poll_next_unpin(cx) {
                handled?;
                // Charge here too, because the instance may live long without ever finishing a time
                // slice.
                accessor.with(|mut access| charge_fuel(access.as_context_mut()))?;
                continue;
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
            match owner.pool().next(worker, may_take) {
                Next::Take(job) => {
                    slices::begin_request();
                    idle_since = None;
                    in_flight.push(handle_job(accessor, service, worker, job));
                    continue;
                }
                Next::Continue => {}
                Next::AddInstance => owner.more(),
            }
            if !in_flight.is_empty() || accessor.poll_no_interesting_tasks(cx).is_pending() {
                return Poll::Pending;
            }
            worker.has_responded.store(false, Ordering::Release);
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
) -> wasmtime::Result<()> {
    let Job {
        request,
        response_sender,
        ..
    } = job;
    let (request, sent) = accessor.with(|mut access| {
        set_parent(access.data_mut().observer().parent_in(request.headers()));
        let (request, sent) = p3::Request::from_http(access.data_mut().http().hooks, request);
        (request, Box::pin(sent) as Sent)
    });
    let began = Instant::now();
    let handled = service.handle(accessor, request).await?;
    let is_quick = slices::is_interruptible() && began.elapsed() < SHORT_REQUEST;
    worker.is_quick.store(is_quick, Ordering::Release);
    worker.has_responded.store(true, Ordering::Release);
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
mod tests {
    use super::*;

    fn request() -> Request<RequestBody> {
        Request::new(RequestBody::default())
    }

    /// Returns the job that a free worker takes.
    fn takes(pool: &Pool, worker: &Arc<Worker>) -> Option<Job> {
        match pool.next(worker, true) {
            Next::Take(job) => Some(job),
            Next::Continue | Next::AddInstance => None,
        }
    }

    #[test]
    fn a_request_goes_to_a_free_instance_or_adds_one() {
        let pool = Pool::default();
        let worker = Arc::<Worker>::default();
        let (_first, short) = pool.enqueue(request());
        assert!(short);
        assert!(takes(&pool, &worker).is_some() && takes(&pool, &worker).is_none());
        // The worker is now waiting for more requests.
        let (_second, short) = pool.enqueue(request());
        assert!(!short);
        // If the worker turns out to be busy, the pool needs another.
        assert!(matches!(pool.next(&worker, false), Next::AddInstance));
        let other = Arc::<Worker>::default();
        assert!(takes(&pool, &other).is_some() && !pool.needs_instance());
    }

    #[test]
    fn a_busy_instance_asks_for_another_only_once_after_each_request() {
        let pool = Pool::default();
        let worker = Arc::<Worker>::default();
        let _tickets = [(); 3].map(|()| pool.enqueue(request()));
        for _ in 0..2 {
            assert!(takes(&pool, &worker).is_some());
            assert!(matches!(pool.next(&worker, false), Next::AddInstance));
            assert!(matches!(pool.next(&worker, false), Next::Continue));
        }
        assert!(!pool.lose(&worker));
        assert!(
            pool.lose(&Arc::default()),
            "the new instance exited before it took the request"
        );
    }

    #[test]
    fn an_instance_limits_its_concurrent_and_total_requests() {
        let pool = Pool::default();
        let worker = Arc::<Worker>::default();
        let mut tickets = Vec::new();
        for number in 1..=REQUESTS_MAX + 1 {
            if tickets.len() == CONCURRENT_REQUESTS_MAX {
                let (_waits, _) = pool.enqueue(request());
                assert!(takes(&pool, &worker).is_none());
                let mut first: Ticket = tickets.remove(0);
                first.finished = true;
            }
            tickets.push(pool.enqueue(request()).0);
            assert_eq!(
                takes(&pool, &worker).is_some(),
                number <= REQUESTS_MAX,
                "{number}"
            );
        }
        for ticket in &mut tickets {
            ticket.finished = true;
        }
        assert!(!worker.close_if_idle());
        drop(tickets);
        assert!(worker.close_if_idle());
    }

    #[tokio::test]
    async fn an_instance_whose_client_disconnects_exits_after_its_last_request() {
        let pool = Pool::default();
        let worker = Arc::<Worker>::default();
        let (gone, _) = pool.enqueue(request());
        let (mut other, _) = pool.enqueue(request());
        assert!(takes(&pool, &worker).is_some() && takes(&pool, &worker).is_some());
        drop(gone);
        assert!(worker.is_closed() && !worker.close_if_idle());
        other.finished = true;
        drop(other);
        assert_eq!(worker.abandoned().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn background_tasks_get_a_grace_period_and_their_termination_is_logged() {
        let pool = Pool::default();
        let worker = Arc::<Worker>::default();
        let (gone, _) = pool.enqueue(request());
        assert!(takes(&pool, &worker).is_some());
        worker.has_responded.store(true, Ordering::Release);
        drop(gone);
        let left = Instant::now();
        assert!(worker.abandoned().await.is_some());
        assert!(left.elapsed() >= LINGER_MAX);
    }

    fn quick_worker() -> Arc<Worker> {
        Arc::new(Worker {
            is_quick: AtomicBool::new(true),
            ..Worker::default()
        })
    }

    #[test]
    fn a_quick_instance_keeps_the_queue_only_until_its_slice_ends() {
        let service = Arc::<CountingOwner>::default();
        let worker = quick_worker();
        let _tickets = [(); 2].map(|()| service.pool.enqueue(request()));
        assert!(takes(&service.pool, &worker).is_some());
        assert!(!service.pool.needs_instance());

        let spins = poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let guest = pin!(Tracked::new(spins, worker, Arc::clone(&service)));
        assert!(
            guest
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        assert_eq!(service.called.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_quick_instance_shares_a_queue_that_it_has_no_room_for() {
        let pool = Pool::default();
        let _tickets = [(); CONCURRENT_REQUESTS_MAX + 1].map(|()| pool.enqueue(request()));
        assert!(takes(&pool, &quick_worker()).is_some());
        assert!(pool.needs_instance());
    }

    #[test]
    fn a_queued_request_is_skipped_if_its_client_disconnects() {
        let pool = Pool::default();
        let worker = Arc::<Worker>::default();
        drop(pool.enqueue(request()));
        assert!(takes(&pool, &worker).is_none() && !worker.is_closed());
    }

    #[test]
    fn a_request_moves_to_another_instance_if_the_free_one_stays_busy() {
        let service = Arc::<CountingOwner>::default();
        let worker = Arc::<Worker>::default();
        assert!(takes(&service.pool, &worker).is_none());
        assert!(!service.pool.enqueue(request()).1);
        let guest = poll_fn(|cx| {
            assert!(slices::is_over());
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let mut guest = pin!(Tracked::new(
            guest,
            Arc::clone(&worker),
            Arc::clone(&service)
        ));
        for called in [0, 0, 0, 0, 1, 1] {
            assert!(
                guest
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
            assert_eq!(service.called.load(Ordering::Relaxed), called);
        }
    }
}
