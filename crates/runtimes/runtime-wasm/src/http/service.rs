//! Serves `wasi:http` components over HTTP/1.1 and HTTP/2 on the container's ports. `handling.rs`
//! takes each request to an instance.

mod components;
mod handling;
mod outcome;
mod triggers;
mod visitor;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::annotations::calls::{CallSettings, InstanceReuse};
use coracle_http::buffers::{Buffers, Disconnect, NoRoom, SUSPECT_PAUSE_MAX, UNSENT_BYTES_MAX};
use coracle_http::headers::join_cookies;
use coracle_http::heads::{ChargedHeads, size_of_stream};
use coracle_os::task::is_inline;
use coracle_os::watch;
use coracle_runtime::{Exit, OpenPort, RuntimeEvent};
use coracle_sandbox::clients::Clients;
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1::{self, Parts};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use wasmtime_wasi_http::WasiBody;

use self::handling::Origin;
use self::visitor::Visitor;
use crate::admission::Admission;
use crate::container::{Container, exit, termination_requested};
use crate::cpu::wakes::PollOnWake;
use crate::http::exchange::{Exchanges, RequestBody, Source};
use crate::http::http2::{self, Admitted};
use crate::http::reuse::Dispatcher;
use crate::http::uploads::Uploads;
use crate::memory::NoMemoryForCall;
use crate::memory::permits::Instances;
use crate::network::{Arrival, HttpService, Visit};
use crate::observe::backlog::Backlog;
use crate::shared::Shared;
use crate::termination::TerminationRequest;

/// The port of a service whose container declares none.
const DEFAULT_PORT: u16 = 8080;
/// The maximum number of concurrent connections per service.
const CONNECTIONS_MAX: u32 = 1_024;
/// The maximum number of concurrent requests per service, across all its HTTP/2 connections.
const STREAMS_MAX: usize = 1_024;

/// The bytes that a request is charged: the unsent part of its response, the frame that exceeds
/// that, and what wasmtime has queued.
const REQUEST_BYTES: u64 = 96 << 10;
const _: () = assert!(REQUEST_BYTES == 3 * UNSENT_BYTES_MAX as u64);
/// The maximum size of a request's head in HTTP/1.1.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum time to wait for a request's headers, including idle time. Other servers use the
/// same value.
const HEAD_MAX: Duration = Duration::from_secs(75);

/// How often a request whose body has not arrived checks whether others still wait.
const QUEUE_CHECK: Duration = Duration::from_millis(250);

/// If a sample of the load comes this long after the last, the node itself has not been running.
const LATE_SAMPLE: Duration = Duration::from_secs(2);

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
    calls: CallSettings,
    admission: Arc<Admission>,
    /// The running instances of a WASI 0.3 handler.
    dispatcher: Arc<Dispatcher>,
    /// The components of an application. They have no ports, and share this service's permits,
    /// phase and exit.
    components: Vec<Arc<Service>>,
    instances: Arc<Instances>,
    phase: watch::Sender<Phase>,
    connections: Arc<Semaphore>,
    clients: Arc<Clients>,
    streams: Arc<Semaphore>,
    uploads: Arc<Uploads>,
    /// Notified when requests wait whose clients are likely not to read.
    has_suspects: Arc<Notify>,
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
    let instances = Arc::new(Instances::new(&shared.instances, owner, weight));
    let service = Service {
        shared: Arc::clone(shared),
        container: Arc::clone(container),
        calls: container.calls,
        admission: admission_of(container, container.calls, &instances),
        dispatcher: Arc::default(),
        components: Vec::new(),
        instances,
        phase: watch::Sender::new(Phase::Serving),
        connections: Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)),
        clients: Arc::default(),
        streams: Arc::new(Semaphore::new(STREAMS_MAX)),
        uploads: Arc::default(),
        has_suspects: Arc::default(),
        outside: Mutex::default(),
        fatal: watch::Sender::new(None),
    }
    .with_components();
    let ports = if container.ports.is_empty() {
        vec![DEFAULT_PORT]
    } else {
        container.ports.clone()
    };
    // A trigger subscribes to messages, so a second pod would handle each of them again.
    let mut triggers = container.application.iter().flat_map(|it| &it.triggers);
    let is_stateless =
        service.admission.reuse != InstanceReuse::Shared && triggers.all(Vec::is_empty);
    container.environment.platform.report_state(is_stateless);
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
    for service in service.components.iter().chain([&service]) {
        service.manage_instances(&service.admission);
    }
    service.start_triggers();
    let served = PortGuard(service);
    served.0.serve_until_closed().await
}

/// Returns the admission for the requests to a container's program.
fn admission_of(
    container: &Container,
    calls: CallSettings,
    instances: &Arc<Instances>,
) -> Arc<Admission> {
    // Guests expect what `wasmtime serve` does for their version of WASI.
    let default = if container.application.is_none() && container.program().is_concurrent {
        InstanceReuse::Pooled
    } else {
        InstanceReuse::Fresh
    };
    Admission::of_handler(calls.reuse.unwrap_or(default), instances)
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
    fn enter(
        self: Arc<Self>,
        from: Option<SocketAddr>,
        arrival: Arrival,
    ) -> Option<Box<dyn Visit>> {
        Some(Box::new(Visitor::admit(self, from, arrival)?))
    }

    fn close(&self) {
        self.phase.send_replace(Phase::Closed);
        self.admission.pool.close();
        for component in &self.components {
            component.admission.pool.close();
        }
    }
}

impl Service {
    fn buffers(&self) -> &Arc<Buffers> {
        self.container.account.memory.buffers()
    }

    fn backlog(&self) -> &Backlog {
        &self.container.observer().backlog
    }

    /// Decides in the background what is kept between calls: idle instances, or else their pages. All
    /// of it is dropped when the service closes.
    fn manage_instances(self: &Arc<Self>, admission: &Arc<Admission>) {
        let is_fresh = admission.reuse == InstanceReuse::Fresh;
        // The engines of an inline runtime have no pools.
        if is_fresh && self.shared.inline.is_some() {
            return;
        }
        let service = Arc::clone(self);
        let admission = Arc::clone(admission);
        self.shared.services.spawn(async move {
            let container = &service.container;
            let manage = async {
                if is_fresh {
                    admission
                        .keep_private_pool(&service.shared, container)
                        .await;
                }
                admission.drop_idle_instances(container).await
            };
            tokio::select! {
                biased;
                () = service.reached(Phase::Closed) => {}
                never = manage => match never {},
            }
            admission.pool.close();
            admission.pool.drop_idle();
        });
    }

    /// A client that has stopped reading or sending must not keep an instance that others wait for.
    fn disconnect_stalled_clients(&self) {
        if self.buffers().disconnect_blocking() {
            self.has_suspects.notify_one();
        }
        self.uploads.disconnect_stalled();
    }

    /// Disconnects the suspect clients that do not read either, sooner than the next sample would.
    async fn watch_suspects(&self) -> ! {
        loop {
            self.has_suspects.notified().await;
            while self.backlog().queued() > 0 && self.buffers().disconnect_blocking() {
                sleep(SUSPECT_PAUSE_MAX / 4).await;
            }
        }
    }

    /// Tells the node whenever the service becomes overloaded, or recovers.
    async fn watch_load(&self) -> ! {
        let mut reported = None;
        let mut sampled_at = Instant::now();
        let watching = self.backlog().watch(|overload| {
            // After a delay of its own, the node first has to catch up with its clients.
            let is_late =
                std::mem::replace(&mut sampled_at, Instant::now()).elapsed() >= LATE_SAMPLE;
            if self.backlog().queued() > 0 && !is_late {
                self.disconnect_stalled_clients();
            }
            if std::mem::replace(&mut reported, overload) != overload {
                let id = self.container.id().clone();
                let event = RuntimeEvent::LoadReported { id, overload };
                self.shared.host.event(event);
            }
        });
        watching.await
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
                let _ = timeout(CLOSE_MAX, self.connections.acquire_many(CONNECTIONS_MAX)).await;
                return exit;
            }
            never = self.watch_load() => match never {},
            never = self.watch_suspects() => match never {},
        };
        if termination == TerminationRequest::Kill {
            return exit::killed();
        }
        self.release_ports();
        self.phase.send_replace(Phase::Draining);
        tokio::select! {
            biased;
            () = self.drained() => exit::code(0),
            _ = termination_requested(&self.container, TerminationRequest::Kill) => {
                self.report_interrupted_work();
                exit::killed()
            }
            exit = self.failed() => exit,
        }
    }

    /// Waits for the last connection, and then for what the guests still do after their responses.
    async fn drained(&self) {
        // Each connection holds a permit.
        let _permits = self.connections.acquire_many(CONNECTIONS_MAX).await;
        let busy_instances = &self.container.account.busy_instances;
        busy_instances.close();
        busy_instances.wait().await;
    }

    fn report_interrupted_work(&self) {
        let count = self.container.account.busy_instances.len();
        if count > 0 {
            let message = format!(
                "The container was killed while requests, or tasks that they began, were running \
                 in {count} of its instances. To give them more time, raise \
                 terminationGracePeriodSeconds"
            );
            let id = self.container.id().clone();
            let event = RuntimeEvent::WorkInterrupted { id, message };
            self.shared.host.event(event);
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
        broken: impl Future<Output = ()> + Unpin,
        exchanges: Arc<Exchanges>,
    ) -> Option<(S, Bytes)>
    where
        S: http2::Stream + 'static,
    {
        let client = Disconnect::default();
        let mut left = futures_util::future::select(broken, PollOnWake::new(exchanges.left()));
        let mut disconnected = PollOnWake::new(client.0.cancelled());
        let service = service_fn(|request: Request<Incoming>| {
            let service = Arc::clone(&self);
            let client = client.clone();
            let exchange = exchanges.begin(&request);
            let request = request.map(|body| exchanges.request(Source::Connection(body)));
            // Boxed, because only an `Unpin` connection gives its stream back.
            Box::pin(async move {
                let response = service.respond(request, from, client).await;
                Ok::<_, !>(exchange.response(response))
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
        let buffers = Arc::clone(self.buffers());
        let stream = ChargedHeads::new(stream, buffers, HEAD_BYTES_MAX, || exchanges.has_request());
        let mut connection = builder.serve_connection(TokioIo::new(stream), service);
        // hyper takes every EOF for a half-close, so `left` decides whether the client has gone.
        let finished = tokio::select! {
            biased;
            _ = &mut left => return None,
            () = &mut disconnected => return None,
            finished = poll_fn(|cx| connection.poll_without_shutdown(cx)) => Some(finished),
            () = PollOnWake::new(self.reached(Phase::Draining)) => None,
        };
        if finished.is_none() {
            exchanges.drain();
            Pin::new(&mut connection).graceful_shutdown();
            tokio::select! {
                biased;
                _ = &mut left => return None,
                () = &mut disconnected => return None,
                _ = poll_fn(|cx| connection.poll_without_shutdown(cx)) => {}
                () = PollOnWake::new(self.reached(Phase::Closed)) => return None,
            }
        }
        let Parts { io, read_buf, .. } = connection.into_parts();
        let mut stream = io.into_inner().into_inner();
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
                let bytes = size_of_stream(&request, http2::BUFFER_BYTES);
                let charge = service.buffers().connect(bytes);
                let response = if permit.is_some() && charge.is_ok() {
                    service
                        .respond(request.map(RequestBody::of_stream), from, client)
                        .await
                } else {
                    service.refuse_stream(&mut request, from)
                };
                Ok::<_, !>(Admitted::response(response, is_head, permit, charge.ok()))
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

    /// Responds to a request beyond [`STREAMS_MAX`], or beyond the memory that the node can spare.
    fn refuse_stream(
        &self,
        request: &mut Request<Incoming>,
        from: Option<SocketAddr>,
    ) -> Response<WasiBody> {
        let observed = self.container.observer().begin(request, from);
        self.backlog().count_shed();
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
        let observed = self.container.observer().begin(&mut request, from);
        // A probe does not wait behind clients, or they could get the container restarted.
        let origin = observed.as_ref().map_or(Origin::Probe, |_| Origin::Client);
        if !request.body().is_end_stream() {
            request.body_mut().upload = Some(self.uploads.begin(client.clone()));
        }
        let transfer = if origin == Origin::Client {
            match self.buffers().admit(REQUEST_BYTES, client).await {
                Ok(transfer) => Some(transfer),
                Err(error) => return self.container.finish_request(observed, self.refuse(&error)),
            }
        } else {
            None
        };
        if let (Some(transfer), Some(from)) = (&transfer, from) {
            transfer.set_address(from.ip());
        }
        // A stream of HTTP/2 may send nothing until it has the response.
        let is_upload = request.body().upload.is_some()
            && (request.version() < http::Version::HTTP_2
                || request.body().size_hint().exact().is_some());
        if is_upload && self.backlog().queued() > 0 {
            Box::pin(self.await_upload(request.body_mut())).await;
        }
        let response = if let Some(application) = &self.container.application {
            // Boxed, so that requests to ordinary services do not reserve space for this future.
            Box::pin(self.respond_by_route(application, request, from, origin)).await
        } else {
            self.handle(request, origin).await
        };
        let response = match transfer {
            Some(transfer) => response.map(|body| transfer.send(body).boxed_unsync()),
            None => response,
        };
        self.container.finish_request(observed, response)
    }

    /// Keeps a request out of the queue until its body arrives. Otherwise each client that has
    /// stopped sending would keep an instance for a while, one after the other.
    async fn await_upload(&self, body: &mut RequestBody) {
        let mut receiving = pin!(body.receive_start());
        while self.backlog().queued() > 0 && timeout(QUEUE_CHECK, &mut receiving).await.is_err() {}
    }

    /// Responds to a request that got no memory. Only the log has the amounts.
    fn refuse(&self, error: &NoRoom) -> Response<WasiBody> {
        self.backlog().count_shed();
        let line = format!("coracle: a request was refused: {error}");
        self.container.stderr().line(&line);
        plain(
            StatusCode::SERVICE_UNAVAILABLE,
            "the service has no memory for another request\n",
        )
    }

    /// Records a failed handler in the log and in an Event. If the guest exceeded a limit, this also
    /// terminates the container.
    fn broken(&self, error: wasmtime::Error) {
        // That is overload, and no fault of the guest.
        if let Some(crowded) = error.downcast_ref::<NoMemoryForCall>() {
            self.backlog().count_shed();
            let line = format!("coracle: the node terminates an instance: {crowded}");
            return self.container.stderr().line(&line);
        }
        self.container.report_trap(&error);
        let fatal = exit::over_a_limit(&error);
        self.container
            .log_failure(&self.shared, Arc::new(error), |error, symbols| {
                format!("a request failed: {}", exit::explanation(error, symbols))
            });
        if fatal.is_some() {
            self.fatal.send_replace(fatal);
        }
    }
}

fn plain(status: StatusCode, text: &'static str) -> Response<WasiBody> {
    let body = Full::new(Bytes::from_static(text.as_bytes()))
        .map_err(|never| match never {})
        .boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
