//! Takes a request to an instance, once `admission.rs` allows it, and terminates instances whose
//! work nobody can receive.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::calls::InstanceReuse;
use coracle_http::heads::size_of_head;
use coracle_telemetry::{Parent, in_trace};
use http::{Request, Response, StatusCode};
use tokio::sync::oneshot;
use tokio_util::task::task_tracker::TaskTrackerToken;
use wasmtime::component::Instance;
use wasmtime_wasi_http::p2::bindings::Proxy;
use wasmtime_wasi_http::p2::bindings::http::types::{ErrorCode, Scheme};
use wasmtime_wasi_http::{WasiBody, WasiHttpView as _};

use super::outcome::{Handler, Outcome};
use super::{Phase, Service, plain};
use crate::admission::instance::{NewInstance, Start, Work, enter};
use crate::admission::job::{CallStore, Job};
use crate::admission::pool::Turn;
use crate::admission::{Admitted, NotAdmitted, Wait};
use crate::cpu::slices::{self, Sliced};
use crate::cpu::wakes::PollOnWake;

use crate::host_failure::catch_panics;
use crate::http::exchange::RequestBody;
use crate::http::progress::Lingering;
use crate::http::reuse::{self, Location, Sizes, Tracked, Worker, WorkerGuard};
use crate::meter::Meter;
use crate::programs::program;

/// How long a handler may go without progress, unless the pod sets another limit. Envoy gives an
/// idle stream as long.
const STALL_DEFAULT: Duration = Duration::from_mins(5);
/// The longest time that a request waits for an instance.
const QUEUE_MAX: Duration = Duration::from_secs(30);

/// Who has sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Client,
    Probe,
    /// A component of the same application.
    Component,
}

impl Origin {
    fn mark(self, mut admitted: Admitted) -> Admitted {
        if let Start::New(new) = &mut admitted.start {
            new.is_for_probe = self == Self::Probe;
        }
        admitted
    }

    fn turn(self) -> Turn {
        match self {
            Self::Client => Turn::InOrder,
            // The instances that the queue waits for may be waiting for a component's request.
            Self::Probe | Self::Component => Turn::Ahead,
        }
    }
}

impl Service {
    /// Returns how long a handler may go without progress.
    pub(super) fn stall_limit(&self) -> Duration {
        self.calls.timeout.unwrap_or(STALL_DEFAULT)
    }

    /// Has this service's program handle a request.
    pub(super) async fn handle(
        self: &Arc<Self>,
        request: Request<RequestBody>,
        origin: Origin,
    ) -> Response<WasiBody> {
        if self.container.program().is_concurrent {
            self.handle_concurrently(request, origin).await
        } else {
            self.handle_exclusively(request, origin).await
        }
    }

    fn try_admit(&self, origin: Origin) -> Option<Admitted> {
        self.admission
            .try_admit(&self.shared, &self.container, origin.turn())
            .map(|admitted| origin.mark(admitted))
    }

    async fn admit(&self, origin: Origin) -> Result<Admitted, NotAdmitted> {
        // A probe gives up before the next sample of the backlog.
        if origin == Origin::Probe {
            self.disconnect_stalled_clients();
        }
        let wait = Wait {
            turn: origin.turn(),
            weight: 1,
            patience: self.stall_limit().min(QUEUE_MAX),
        };
        // Boxed, so that a request that need not wait reserves no space for this future.
        let admitted = Box::pin(self.admission.admit(&self.shared, &self.container, wait)).await?;
        Ok(origin.mark(admitted))
    }

    /// Handles a WASI 0.2 request, which has its instance to itself.
    async fn handle_exclusively(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
        origin: Origin,
    ) -> Response<WasiBody> {
        let mut outcome = Outcome::of(self, &mut request);
        let admitted = match self.try_admit(origin) {
            Some(admitted) => Ok(admitted),
            // Only the node's permits can be lacking, and the callers may hold all of them.
            None if origin == Origin::Component
                && self.admission.reuse != InstanceReuse::Shared =>
            {
                self.backlog().count_shed();
                Err(NotAdmitted::Full)
            }
            None => self.admit(origin).await,
        };
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(cause) => return outcome.refuse(&cause),
        };
        outcome.progress.advance();
        // A connection with pipelined requests must not run one instance after another.
        let starts_here = self.may_run_guest_here();
        if starts_here {
            slices::yield_after_a_slice().await;
        }

        let meter = Arc::<Meter>::default();
        outcome.handler = Some(Handler::Exclusive(Arc::clone(&meter)));
        let parent = self.container.observer().parent_in(request.headers());
        let (sender, mut receiver) = oneshot::channel();
        let job = Job::new(move |store, instance| call_handler(store, instance, request, sender));
        let mut guest = self.guest(admitted, job, meter, parent);
        // Most handlers finish in one slice. They then need no task, and wake none.
        let is_open = *self.phase.borrow() != Phase::Closed;
        let has_finished = starts_here && is_open && guest.run_on_caller().is_some();
        if !has_finished {
            let progress = Arc::clone(&outcome.progress);
            let guest = self.container.account.busy_instances.track_future(guest);
            self.supervise(guest, async move { progress.abandoned().await });
        }
        let head = outcome.head(&mut receiver).await;
        outcome.respond(head)
    }

    /// Guests stay off the Ingress's threads, where a busy one would delay all other backends.
    fn may_run_guest_here(&self) -> bool {
        !self.shared.slicing.is_by_fuel() && self.shared.services.is_current()
    }

    /// Prepares a job for running in time slices. It records its own failure, because the waiting
    /// client may leave at once.
    pub(super) fn guest(
        self: &Arc<Self>,
        admitted: Admitted,
        job: Job,
        meter: Arc<Meter>,
        parent: Option<Parent>,
    ) -> Sliced<impl Future<Output = ()> + Send + use<>> {
        let service = Arc::clone(self);
        let guest = async move {
            let Admitted { start, slot } = admitted;
            let work = Work {
                job: Some(job),
                fuel: None,
                meter: Arc::clone(&meter),
                context: None,
            };
            let instance = match in_trace(parent, catch_panics(enter(start, work))).await {
                Ok(done) => done.instance,
                Err(error) => {
                    service.broken(error);
                    None
                }
            };
            slot.finish(&service.container, &meter, instance);
        };
        let account = Arc::clone(&self.container.account);
        Sliced::new(guest, account, self.shared.slicing.clone())
    }

    /// Runs a guest in a task, until it finishes, it is abandoned, or the service closes.
    fn supervise(
        self: &Arc<Self>,
        guest: impl Future<Output = ()> + Send + 'static,
        abandoned: impl Future<Output = Option<Lingering>> + Send + 'static,
    ) {
        let service = Arc::clone(self);
        self.shared.services.spawn(async move {
            tokio::select! {
                biased;
                () = PollOnWake::new(service.reached(Phase::Closed)) => {}
                lingering = PollOnWake::new(abandoned) => if let Some(lingering) = lingering {
                    service.container.stderr().line(&lingering.to_string());
                },
                () = guest => {}
            }
        });
    }

    /// Handles a WASI 0.3 request, in a running instance if one is free.
    async fn handle_concurrently(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
        origin: Origin,
    ) -> Response<WasiBody> {
        if !name_host(&mut request) {
            return plain(StatusCode::BAD_REQUEST, "invalid Host header\n");
        }
        let mut outcome = Outcome::of(self, &mut request);
        let (sender, mut receiver) = oneshot::channel();
        let ticket = self.dispatcher.offer(request, sender);
        let location = Arc::clone(&ticket.location);
        outcome.handler = Some(Handler::Concurrent(ticket));
        let head = tokio::select! {
            biased;
            () = location.stranded() => None,
            head = outcome.head(&mut receiver) => Some(head),
        };
        if let Some(head) = head {
            return outcome.respond(head);
        }
        if let Err(cause) = self.find_instance(&location, origin).await {
            return outcome.refuse(&cause);
        }
        outcome.progress.advance();
        let head = outcome.head(&mut receiver).await;
        outcome.respond(head)
    }

    /// Starts an instance for a stranded request, unless a running one takes it first.
    async fn find_instance(
        self: &Arc<Self>,
        location: &Arc<Location>,
        origin: Origin,
    ) -> Result<(), NotAdmitted> {
        let admitted = if let Some(admitted) = self.try_admit(origin) {
            admitted
        } else {
            self.dispatcher.strand_all();
            let admitted = tokio::select! {
                biased;
                () = location.taken() => return Ok(()),
                admitted = self.admit(origin) => admitted,
            };
            match admitted {
                Ok(admitted) => admitted,
                Err(cause) if self.dispatcher.retract(location) => return Err(cause),
                // A refused request must not run, and this one has just been taken.
                Err(_) => return Ok(()),
            }
        };
        let worker = Arc::new(Worker::new(self.admission.reuse));
        if let Some(first) = self.dispatcher.assign(location, &worker) {
            self.start_worker(admitted, worker, first);
        }
        Ok(())
    }

    fn start_worker(self: &Arc<Self>, admitted: Admitted, worker: Arc<Worker>, first: reuse::Job) {
        let service = Arc::clone(self);
        let own = Arc::clone(&worker);
        let busy = self.container.account.busy_instances.token();
        let guest = async move {
            let Admitted { start, slot } = admitted;
            let Start::New(new) = start else {
                unreachable!("the instances of a WASI 0.3 service never return to the pool")
            };
            // The instance sets the parent for each request that it takes.
            let work = in_trace(None, catch_panics(service.work(&new, &own, first, busy)));
            if let Err(error) = work.await {
                service.broken(error);
            }
            drop(new);
            drop(slot);
        };
        let guest = Tracked::new(guest, Arc::clone(&worker), Arc::clone(&self.dispatcher));
        let account = Arc::clone(&self.container.account);
        let guest = Sliced::new(guest, account, self.shared.slicing.clone());
        let at_work = WorkerGuard {
            worker,
            dispatcher: Arc::clone(&self.dispatcher),
        };
        let service = Arc::clone(self);
        self.supervise(guest, async move {
            let at_work = at_work;
            let is_needed = || service.backlog().queued() > 0;
            at_work
                .worker
                .abandoned(service.stall_limit(), is_needed)
                .await
        });
    }

    async fn work(
        &self,
        new: &NewInstance,
        worker: &Arc<Worker>,
        first: reuse::Job,
        busy: TaskTrackerToken,
    ) -> wasmtime::Result<()> {
        let Some(program::Handler::Wasi3(handler)) = new.code.handler() else {
            wasmtime::bail!("the program has no handler of WASI 0.3")
        };
        let store = new.store()?;
        reuse::work(store, handler, worker, first, busy, &self.dispatcher, self).await
    }
}

impl Sizes for Service {
    fn record_first_size(&self, bytes: u64) {
        self.admission.record_first_size(bytes);
    }

    fn record_need(&self, bytes: u64) {
        self.admission.record_need(bytes);
    }

    fn growth_max(&self, first_bytes: u64) -> u64 {
        self.admission.growth_max(&self.container, first_bytes)
    }

    fn retires(&self, first_bytes: u64, held_bytes: u64, kept_bytes: u64) -> bool {
        self.admission
            .retires(&self.container, first_bytes, held_bytes, kept_bytes)
    }
}

async fn call_handler(
    mut store: CallStore,
    instance: Instance,
    request: Request<RequestBody>,
    sender: oneshot::Sender<Result<Response<WasiBody>, ErrorCode>>,
) -> wasmtime::Result<()> {
    slices::begin_request();
    let proxy = store.bindings(|store| Proxy::new(store, &instance))?;
    let store = &mut *store.0;
    let guest = store.data_mut();
    guest.head_bytes = guest.head_bytes.max(size_of_head(&request));
    let request = guest.http().new_incoming_request(Scheme::Http, request)?;
    let out = guest.http().new_response_outparam(sender)?;
    let handler = proxy.wasi_http_incoming_handler();
    handler.call_handle(store, request, out).await
}

/// Copies the `Host` header into the request's URI, where WASI 0.3 handlers look for it. Returns
/// `false` if the host is invalid.
fn name_host(request: &mut Request<RequestBody>) -> bool {
    let mut parts = request.uri().clone().into_parts();
    parts.scheme.get_or_insert(http::uri::Scheme::HTTP);
    if parts.authority.is_none() {
        let host = request.headers().get(http::header::HOST);
        parts.authority =
            host.and_then(|host| http::uri::Authority::try_from(host.as_bytes()).ok());
    }
    match http::Uri::from_parts(parts) {
        Ok(uri) => *request.uri_mut() = uri,
        Err(_) => return false,
    }
    true
}
