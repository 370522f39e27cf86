//! Serves `wasi:http` components over HTTP/1.1 and HTTP/2 on the container's ports. Each request
//! gets a new instance (0.2) or a reused one (0.3, `reuse.rs`).

mod components;
mod outcome;
mod triggers;

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_http::buffers::{Buffers, Disconnect, NoRoom, UNSENT_BYTES_MAX};
use coracle_http::headers::join_cookies;
use coracle_os::task::is_inline;
use coracle_os::watch;
use coracle_runtime::{ByteStream, Exit, HttpBody, OpenPort, Responder, Serving, Unserved};
use coracle_sandbox::clients::Clients;
use coracle_telemetry::in_trace;
use futures_util::FutureExt as _;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1::{self, Parts};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;
use wasmtime::Store;
use wasmtime_wasi_http::p2::bindings::http::types::{ErrorCode, Scheme};
use wasmtime_wasi_http::{WasiBody, WasiHttpView};

use self::outcome::Outcome;
use crate::compiler::program::{Code, Handler};
use crate::container::guest::{Guest, charge_last_fuel, finish_run};
use crate::container::termination::TerminationRequest;
use crate::container::{Container, exit, termination_requested};
use crate::cpu::slices::{self, Sliced};
use crate::cpu::wakes::PollOnWake;
use crate::http::exchange::{Exchanges, RequestBody, Source};
use crate::http::http2::{self, Admitted};
use crate::http::read_ahead::ReadAhead;
use crate::http::reuse;
use crate::http::reuse::{Pool, PoolOwner, Tracked, Worker, WorkerGuard};
use crate::memory::permits::{Instances, Permit};
use crate::network::{HttpService, pipe};
use crate::shared::Shared;
use crate::wasi::panics;

/// The port of a service whose container declares none.
const DEFAULT_PORT: u16 = 8080;
/// The maximum number of concurrent connections per service.
const CONNECTIONS_MAX: u32 = 1_024;
/// The maximum number of concurrent requests per service, across all its HTTP/2 connections.
const STREAMS_MAX: usize = 1_024;

/// The bytes that a connection is charged for its buffers, and what the pipe of a client in this
/// process adds.
const CONNECTION_BYTES: u64 = 32 << 10;
const PIPE_BYTES: u64 = 64 << 10;
/// The bytes that a request is charged: the unsent part of its response, the frame that exceeds
/// that, and what wasmtime has queued.
const REQUEST_BYTES: u64 = 96 << 10;
const _: () = assert!(REQUEST_BYTES == 3 * UNSENT_BYTES_MAX as u64);
/// The maximum size of a request's head in HTTP/1.1.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum time to wait for a request's headers, including idle time. Other servers use the
/// same value.
const HEAD_MAX: Duration = Duration::from_secs(75);

/// How long a failed service waits for its connections to close.
const CLOSE_MAX: Duration = Duration::from_secs(1);

/// How a service treats its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    /// Each connection closes after its current request.
    Draining,
    /// All connections close immediately.
    Closed,
}

/// A running service.
pub(crate) struct Service {
    shared: Arc<Shared>,
    container: Arc<Container>,
    /// The reusable instances of a WASI 0.3 handler.
    pool: Pool,
    /// The components of an application. They have no ports, and share this service's permits,
    /// phase and exit.
    components: Vec<Arc<Service>>,
    instances: Arc<Instances>,
    /// Whether a task is already waiting for a permit to start another instance.
    waits_for_permit: AtomicBool,
    phase: watch::Sender<Phase>,
    connections: Arc<Semaphore>,
    clients: Arc<Clients>,
    streams: Arc<Semaphore>,
    /// The ports that the service has opened in another runtime's sandbox. They close when it stops
    /// listening.
    outside: Mutex<Vec<OpenPort>>,
    /// Set when a request fails in a way that terminates the container.
    fatal: watch::Sender<Option<Exit>>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service")
            .field("container", self.container.id())
            .finish_non_exhaustive()
    }
}

/// Serves requests until the container is asked to stop.
pub(crate) async fn serve(shared: &Arc<Shared>, container: &Arc<Container>) -> Exit {
    let weight = container.weight();
    let owner = container.account.memory.owner();
    let service = Service {
        shared: Arc::clone(shared),
        container: Arc::clone(container),
        pool: Pool::default(),
        components: Vec::new(),
        instances: Arc::new(Instances::new(&shared.instances, owner, weight)),
        waits_for_permit: AtomicBool::new(false),
        phase: watch::Sender::new(Phase::Serving),
        connections: Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)),
        clients: Arc::default(),
        streams: Arc::new(Semaphore::new(STREAMS_MAX)),
        outside: Mutex::default(),
        fatal: watch::Sender::new(None),
    }
    .with_components();
    let ports = if container.ports.is_empty() {
        vec![DEFAULT_PORT]
    } else {
        container.ports.clone()
    };
    let pod = &container.id().pod;
    match shared.network.serve(&*shared.host, pod, &ports, &service) {
        Ok(outside) => {
            *service.outside.lock() = outside;
            container.environment.platform.serves();
        }
        Err(port) => {
            let message = format!("listen tcp :{port}: bind: address already in use");
            container.stderr().line(&message);
            return exit::failed(&message);
        }
    }
    service.start_triggers();
    let served = PortGuard(service);
    served.0.serve_until_closed().await
}

/// A guard that releases a service's ports. The network and the service would otherwise keep each
/// other alive.
struct PortGuard(Arc<Service>);

impl Drop for PortGuard {
    fn drop(&mut self) {
        self.0.release_ports();
        self.0.close();
    }
}

impl HttpService for Service {
    fn connect(self: Arc<Self>, from: Option<SocketAddr>) -> Option<ByteStream> {
        let counted = self.clients.enter(from)?;
        let permit = Arc::clone(&self.connections).try_acquire_owned().ok()?;
        let charge = self.buffers().connect(CONNECTION_BYTES + PIPE_BYTES).ok()?;
        let exchanges = Arc::<Exchanges>::default();
        let (theirs, ours) = pipe::pair(&exchanges);
        let left = Arc::clone(&exchanges);
        let left = PollOnWake::new(async move { left.left().await });
        let connection = Arc::clone(&self).connection(ours, from, left, exchanges);
        self.shared.services.spawn(async move {
            drop(connection.await);
            drop(charge);
            drop(counted);
            drop(permit);
        });
        Some(theirs)
    }

    fn take(
        self: Arc<Self>,
        client: ByteStream,
        from: Option<SocketAddr>,
    ) -> Result<Serving, ByteStream> {
        let Some(counted) = self.clients.enter(from) else {
            return Err(client);
        };
        let Ok(permit) = Arc::clone(&self.connections).try_acquire_owned() else {
            return Err(client);
        };
        let Ok(charge) = self.buffers().connect(CONNECTION_BYTES) else {
            return Err(client);
        };
        let line = ReadAhead::new(client);
        let broken = line.broken();
        let connection = Arc::clone(&self).connection(line, from, broken, Arc::default());
        let task = self.shared.services.spawn(async move {
            let drained = connection.await;
            drop(charge);
            drop(counted);
            drop(permit);
            let (line, begun) = drained?;
            let (client, rest) = line.take_stream()?;
            Some(Unserved {
                client,
                sent: [&begun[..], &rest].concat(),
            })
        });
        // Dropping the returned future closes the connection.
        let guard = AbortOnDrop(Some(task.abort_handle()));
        Ok(Box::pin(async move {
            let finished = task.await;
            guard.keep();
            finished.ok().flatten()
        }))
    }

    /// The request counts as a connection, so a terminating service waits for it.
    fn responder(self: Arc<Self>, from: Option<SocketAddr>) -> Option<Responder> {
        let permit = Arc::clone(&self.connections).try_acquire_owned().ok()?;
        Some(Box::new(move |mut request| {
            Box::pin(async move {
                let client = request.extensions_mut().remove().unwrap_or_default();
                let is_head = request.method() == http::Method::HEAD;
                let request =
                    request.map(|body| Arc::<Exchanges>::default().request(Source::Caller(body)));
                let response = self.respond(request, from, client).await;
                let response = Admitted::response(response, is_head, Some(permit));
                response.map(|body| Box::pin(body) as HttpBody)
            })
        }))
    }

    fn close(&self) {
        self.phase.send_replace(Phase::Closed);
    }
}

impl Service {
    fn buffers(&self) -> &Arc<Buffers> {
        self.container.account.memory.buffers()
    }

    async fn serve_until_closed(&self) -> Exit {
        let termination = tokio::select! {
            biased;
            termination = termination_requested(&self.container, TerminationRequest::Interrupt) => termination,
            exit = self.failed() => {
                // Close the connections now, so that each open request logs its path before the log
                // closes.
                self.release_ports();
                self.close();
                let _ = tokio::time::timeout(CLOSE_MAX, self.connections.acquire_many(CONNECTIONS_MAX)).await;
                return exit;
            }
        };
        if termination == TerminationRequest::Kill {
            return exit::killed();
        }
        // Stop accepting connections, then drain. Each connection holds a permit, so acquiring them
        // all waits for the last one.
        self.release_ports();
        self.phase.send_replace(Phase::Draining);
        tokio::select! {
            biased;
            _ = self.connections.acquire_many(CONNECTIONS_MAX) => exit::code(0),
            _ = termination_requested(&self.container, TerminationRequest::Kill) => exit::killed(),
            exit = self.failed() => exit,
        }
    }

    fn release_ports(&self) {
        // Close the outside ports first, or a new client would loop back to them.
        self.outside.lock().clear();
        self.shared
            .network
            .release_ports(&self.container.id().pod, self);
    }

    async fn failed(&self) -> Exit {
        let mut fatal = self.fatal.subscribe();
        let exit = fatal
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|exit| exit.clone());
        match exit {
            Some(exit) => exit,
            // Unreachable, because `self` owns the sender.
            None => std::future::pending().await,
        }
    }

    async fn reached(&self, phase: Phase) {
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Serves one connection. If the service shuts down between requests, returns the stream and
    /// its buffered bytes, so that the next request is not lost.
    async fn connection<S>(
        self: Arc<Self>,
        stream: S,
        from: Option<SocketAddr>,
        mut left: impl Future<Output = ()> + Unpin,
        exchanges: Arc<Exchanges>,
    ) -> Option<(S, Bytes)>
    where
        S: http2::Stream + 'static,
    {
        let client = Disconnect::default();
        let mut disconnected = PollOnWake::new(client.0.cancelled());
        let service = service_fn(|request: Request<Incoming>| {
            let service = Arc::clone(&self);
            let client = client.clone();
            let exchange = exchanges.begin(&request);
            let request = request.map(|body| exchanges.request(Source::Connection(body)));
            // Boxed, because only an `Unpin` connection gives its stream back.
            Box::pin(async move {
                let response = service.respond(request, from, client).await;
                Ok::<_, Infallible>(exchange.response(response))
            })
        });
        let mut builder = http1::Builder::new();
        builder
            .half_close(true)
            .max_buf_size(HEAD_BYTES_MAX)
            .max_header_size(HEAD_BYTES_MAX)
            // hyper takes the date from the machine's clock, which virtual time must not reveal.
            .auto_date_header(!is_inline())
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_MAX);
        let mut connection = builder.serve_connection(TokioIo::new(stream), service);
        // A client's EOF may be a half-close, and hyper never learns of the full close, so watch
        // `left` as well.
        let finished = tokio::select! {
            biased;
            () = &mut left => return None,
            () = &mut disconnected => return None,
            finished = poll_fn(|cx| connection.poll_without_shutdown(cx)) => Some(finished),
            () = PollOnWake::new(self.reached(Phase::Draining)) => None,
        };
        if finished.is_none() {
            exchanges.drain();
            Pin::new(&mut connection).graceful_shutdown();
            tokio::select! {
                biased;
                () = &mut left => return None,
                () = &mut disconnected => return None,
                _ = poll_fn(|cx| connection.poll_without_shutdown(cx)) => {}
                () = PollOnWake::new(self.reached(Phase::Closed)) => return None,
            }
        }
        let Parts { io, read_buf, .. } = connection.into_parts();
        let mut stream = io.into_inner();
        if exchanges.are_drained() {
            return Some((stream, read_buf));
        }
        // An HTTP/2 client shows up as an HTTP/1.1 parse error, with the preface still in the
        // buffer.
        if finished.is_some_and(|finished| finished.is_err())
            && read_buf.starts_with(http2::PREFACE)
        {
            // Boxed, so that HTTP/1.1 connections do not reserve space for this future.
            let serving =
                Box::pin(self.http2_connection(read_buf, Box::new(stream), from, &client));
            tokio::select! {
                biased;
                () = disconnected => {}
                () = serving => {}
            }
        } else {
            let _ = stream.shutdown().await;
        }
        None
    }

    /// Serves an HTTP/2 connection. When the service shuts down, `GOAWAY` tells the client to send
    /// its next requests over a new connection.
    async fn http2_connection(
        self: &Arc<Self>,
        read: Bytes,
        stream: Box<dyn http2::Stream>,
        from: Option<SocketAddr>,
        client: &Disconnect,
    ) {
        let service = service_fn(|mut request: Request<Incoming>| {
            let service = Arc::clone(self);
            let client = client.clone();
            async move {
                let is_head = request.method() == http::Method::HEAD;
                let permit = Arc::clone(&service.streams).try_acquire_owned().ok();
                join_cookies(request.headers_mut());
                let response = match permit {
                    Some(_) => {
                        service
                            .respond(request.map(RequestBody::of_stream), from, client)
                            .await
                    }
                    None => service.refuse_stream(&mut request, from),
                };
                Ok::<_, Infallible>(Admitted::response(response, is_head, permit))
            }
        });
        let mut connection =
            pin!(http2::server().serve_connection(http2::rewound(read, stream), service));
        tokio::select! {
            biased;
            _ = connection.as_mut() => return,
            () = PollOnWake::new(self.reached(Phase::Draining)) => connection.as_mut().graceful_shutdown(),
        }
        tokio::select! {
            biased;
            _ = connection => {}
            () = PollOnWake::new(self.reached(Phase::Closed)) => {}
        }
    }

    /// Responds to a request beyond [`STREAMS_MAX`].
    fn refuse_stream(
        &self,
        request: &mut Request<Incoming>,
        from: Option<SocketAddr>,
    ) -> Response<WasiBody> {
        let observed = self.container.account.observer.begin(request, from);
        let response = plain(
            StatusCode::SERVICE_UNAVAILABLE,
            "the service has too many open requests\n",
        );
        self.container.finish_request(observed, response)
    }

    /// Handles one request.
    async fn respond(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
        from: Option<SocketAddr>,
        client: Disconnect,
    ) -> Response<WasiBody> {
        if request.uri().authority().is_none()
            && !request.headers().contains_key(http::header::HOST)
        {
            return plain(StatusCode::BAD_REQUEST, "the request names no host\n");
        }
        self.container.account.count_request();
        let observed = self.container.account.observer.begin(&mut request, from);
        // A probe does not wait behind clients, or they could get the container restarted.
        let transfer = if observed.is_some() {
            match self.buffers().admit(REQUEST_BYTES, client).await {
                Ok(transfer) => Some(transfer),
                Err(error) => return self.container.finish_request(observed, self.refuse(&error)),
            }
        } else {
            None
        };
        let response = if let Some(application) = &self.container.application {
            // Boxed, so that requests to ordinary services do not reserve space for this future.
            Box::pin(self.respond_by_route(application, request, from)).await
        } else if self.reuses_instances() {
            self.respond_pooled(request).await
        } else {
            self.respond_unpooled(request, None).await
        };
        let response = match transfer {
            Some(transfer) => response.map(|body| transfer.send(body).boxed_unsync()),
            None => response,
        };
        self.container.finish_request(observed, response)
    }

    /// Responds to a request that got no memory. Only the log has the amounts.
    fn refuse(&self, error: &NoRoom) -> Response<WasiBody> {
        let line = format!("coracle: a request was refused: {error}");
        self.container.stderr().line(&line);
        plain(
            StatusCode::SERVICE_UNAVAILABLE,
            "the service has no memory for another request\n",
        )
    }

    fn reuses_instances(&self) -> bool {
        self.container.program().reuses_instances
    }

    /// Handles a request with a pooled instance.
    async fn respond_pooled(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
    ) -> Response<WasiBody> {
        if !name_host(&mut request) {
            return plain(StatusCode::BAD_REQUEST, "invalid Host header\n");
        }
        let is_head = request.method() == http::Method::HEAD;
        let outcome = Outcome::of(self, &request);
        let (ticket, needs_instance) = self.pool.enqueue(request);
        if needs_instance {
            self.more();
        }
        outcome.respond(ticket.response(is_head).await)
    }

    /// Starts a pooled instance.
    fn start(self: &Arc<Self>, permit: Permit) {
        let code = self.container.program().code();
        let Some(Handler::Wasi3(handler)) = code.handler() else {
            return self.pool.refuse();
        };
        let store = match self.container.store(&code, &self.shared) {
            Ok(store) => store,
            Err(error) => {
                self.broken(error);
                return self.pool.refuse();
            }
        };
        let worker = Arc::<Worker>::default();
        let guest = reuse::work(
            store,
            handler.clone(),
            Arc::clone(&worker),
            Arc::clone(self),
        );
        // The instance sets the parent for each request that it takes.
        let guest = Arc::clone(self).run_and_record(in_trace(None, guest), permit);
        let guest = Tracked::new(guest, Arc::clone(&worker), Arc::clone(self));
        let guest = Sliced::new(
            guest,
            Arc::clone(&self.container.account),
            self.shared.slicing.clone(),
        );
        let at_work = WorkerGuard {
            worker,
            service: Arc::clone(self),
        };
        self.shared.services.spawn(async move {
            let WorkerGuard { worker, service } = &at_work;
            tokio::select! {
                biased;
                () = PollOnWake::new(service.reached(Phase::Closed)) => {}
                overdue = PollOnWake::new(worker.abandoned()) => if let Some(reason) = overdue {
                    service.container.stderr().line(&reason);
                },
                () = guest => {}
            }
        });
    }

    /// Handles a request with a fresh instance. Waits for a permit if none is given.
    async fn respond_unpooled(
        self: &Arc<Self>,
        request: Request<RequestBody>,
        permit: Option<Permit>,
    ) -> Response<WasiBody> {
        let permit = if permit.is_some() {
            permit
        } else {
            self.instances.acquire().await
        };
        let Some(permit) = permit else {
            return plain(
                StatusCode::SERVICE_UNAVAILABLE,
                "the pod is shutting down\n",
            );
        };
        // A connection with pipelined requests must not run one instance after another.
        let starts_here = self.may_run_guest_here();
        if starts_here {
            slices::yield_after_a_slice().await;
        }
        let code = self.container.program().code();
        let outcome = Outcome::of(self, &request);
        let (sender, receiver) = oneshot::channel();
        let store = match self.container.store(&code, &self.shared) {
            Ok(store) => store,
            Err(error) => return self.broken(error),
        };
        let parent = self.container.account.observer.parent_in(request.headers());
        let guest = in_trace(parent, handle(store, code, request, sender));
        let guest = Arc::clone(self).run_and_record(guest, permit);
        let mut guest = Sliced::new(
            guest,
            Arc::clone(&self.container.account),
            self.shared.slicing.clone(),
        );
        // Most handlers finish in one slice. They then need no task, and wake none.
        let is_open = *self.phase.borrow() != Phase::Closed;
        if starts_here && is_open && guest.run_on_caller().is_some() {
            return outcome.respond(receiver.await.ok());
        }
        let service = Arc::clone(self);
        let task = self.shared.services.spawn(async move {
            tokio::select! {
                biased;
                () = PollOnWake::new(service.reached(Phase::Closed)) => {}
                () = guest => {}
            }
        });
        // If the client disconnects before the response arrives, abort the guest.
        let guard = AbortOnDrop(Some(task.abort_handle()));
        let handler_result = receiver.await.ok();
        if handler_result.is_some() {
            guard.keep();
        }
        outcome.respond(handler_result)
    }

    /// Guests stay off the Ingress's threads, where a busy one would delay all other backends.
    fn may_run_guest_here(&self) -> bool {
        !self.shared.slicing.is_by_fuel() && self.shared.services.is_current()
    }

    /// Runs an instance and records its failure here, because the waiting client may leave at once.
    ///
    /// The future of an `async fn` would reserve space for `guest` twice.
    fn run_and_record(
        self: Arc<Self>,
        guest: impl Future<Output = wasmtime::Result<()>>,
        permit: Permit,
    ) -> impl Future<Output = ()> {
        panics::caught(guest).map(move |result| {
            if let Err(error) = result {
                self.broken(error);
            }
            drop(permit);
        })
    }

    /// Records a failed request in the log and in an Event. If the guest exceeded a limit, this
    /// also terminates the container.
    fn broken(&self, error: wasmtime::Error) -> Response<WasiBody> {
        self.container.report_trap(&error);
        let fatal = exit::over_a_limit(&error);
        self.container
            .log_failure(&self.shared, Arc::new(error), |error, symbols| {
                format!("a request failed: {}", exit::explanation(error, symbols))
            });
        if fatal.is_some() {
            self.fatal.send_replace(fatal);
        }
        plain(StatusCode::INTERNAL_SERVER_ERROR, "the guest failed\n")
    }
}

impl PoolOwner for Arc<Service> {
    fn pool(&self) -> &Pool {
        &self.pool
    }

    /// If the instance limit has been reached, this waits in the background until another instance
    /// exits.
    fn more(&self) {
        if *self.phase.borrow() == Phase::Closed {
            return self.pool.refuse();
        }
        if let Some(permit) = self.instances.try_acquire() {
            return self.start(permit);
        }
        if self.waits_for_permit.swap(true, Ordering::AcqRel) {
            return;
        }
        let service = Arc::clone(self);
        self.shared.services.spawn(async move {
            let permit = tokio::select! {
                biased;
                () = service.reached(Phase::Closed) => None,
                permit = service.instances.acquire() => permit,
            };
            service.waits_for_permit.store(false, Ordering::Release);
            match permit {
                // An existing instance may have emptied the queue during the wait.
                Some(permit) if service.pool.needs_instance() => service.start(permit),
                Some(_) => {}
                None => service.pool.refuse(),
            }
        });
    }
}

struct AbortOnDrop(Option<AbortHandle>);

impl AbortOnDrop {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

type ResponseSender = oneshot::Sender<Result<Response<WasiBody>, ErrorCode>>;

/// The instance for one request. If it is dropped before its handler returns, it aborts the
/// response, so that the client can tell that it is incomplete.
struct RequestInstance {
    store: Store<Guest>,
    has_returned: bool,
}

impl Drop for RequestInstance {
    fn drop(&mut self) {
        charge_last_fuel(&mut self.store);
        if !self.has_returned {
            self.store.data_mut().abort_bodies();
        }
    }
}

async fn handle(
    store: Store<Guest>,
    code: Arc<Code>,
    request: Request<RequestBody>,
    response_sender: ResponseSender,
) -> wasmtime::Result<()> {
    slices::begin_request();
    let Some(Handler::Wasi2(handler)) = code.handler() else {
        return Err(wasmtime::Error::msg(
            "the program has no handler of WASI 0.2",
        ));
    };
    let mut handling = RequestInstance {
        store,
        has_returned: false,
    };
    let RequestInstance {
        store,
        has_returned,
    } = &mut handling;
    let request = store
        .data_mut()
        .http()
        .new_incoming_request(Scheme::Http, request)?;
    let out = store
        .data_mut()
        .http()
        .new_response_outparam(response_sender)?;
    let result = match handler.instantiate_async(&mut *store).await {
        Ok(proxy) => {
            let handler = proxy.wasi_http_incoming_handler();
            handler.call_handle(&mut *store, request, out).await
        }
        Err(error) => Err(error),
    };
    *has_returned = result.is_ok();
    finish_run(store, result).await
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

fn plain(status: StatusCode, text: &'static str) -> Response<WasiBody> {
    let body = Full::new(Bytes::from_static(text.as_bytes()))
        .map_err(|never| match never {})
        .boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
