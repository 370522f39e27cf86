//! Serves an application: the router chooses a component, and each component is a service without
//! ports.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::{Budget, Owner};
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use parking_lot::Mutex;
use wasmtime_wasi_http::{Error, WasiBody};

use super::handling::Origin;
use super::{Service, admission_of, plain};
use crate::container::{ApplicationParts, Container};
use crate::http::exchange::{Exchanges, RequestBody, Source};
use crate::router::Route;
use crate::router::membership::Components;

/// How many bytes of a file are read at a time for one response. The request's charge covers it.
const CHUNK_BYTES: usize = 64 << 10;

impl Service {
    /// Adds the components of the container's application, if it has one.
    pub(super) fn with_components(self) -> Arc<Self> {
        let container = Arc::clone(&self.container);
        let Some(application) = &container.application else {
            return Arc::new(self);
        };
        let components = application
            .components
            .iter()
            .map(|component| self.of_component(component))
            .collect();
        let service = Arc::new(Self { components, ..self });
        application
            .routing
            .running
            .get_or_init(|| Arc::downgrade(&service) as Weak<dyn Components>);
        service
    }

    fn of_component(&self, component: &Arc<Container>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(&self.shared),
            container: Arc::clone(component),
            calls: self.calls,
            admission: admission_of(component, self.calls, &self.instances),
            dispatcher: Arc::default(),
            components: Vec::new(),
            instances: Arc::clone(&self.instances),
            phase: self.phase.clone(),
            connections: Arc::clone(&self.connections),
            clients: Arc::clone(&self.clients),
            streams: Arc::clone(&self.streams),
            uploads: Arc::clone(&self.uploads),
            has_suspects: Arc::clone(&self.has_suspects),
            outside: Mutex::default(),
            fatal: self.fatal.clone(),
        })
    }

    /// Routes and handles a client's request.
    pub(super) async fn respond_by_route(
        &self,
        application: &ApplicationParts,
        request: Request<RequestBody>,
        from: Option<SocketAddr>,
        origin: Origin,
    ) -> Response<WasiBody> {
        let Some(pod) = self.shared.network.pod(&self.container.id().pod) else {
            return plain(StatusCode::SERVICE_UNAVAILABLE, "the pod has terminated\n");
        };
        let (mut head, body) = request.into_parts();
        let route = application
            .routing
            .router
            .incoming(&mut head, pod.named(from));
        self.follow(route, Request::from_parts(head, body), origin)
            .await
    }

    /// Sends a request along its route.
    async fn follow(
        &self,
        route: Route,
        request: Request<RequestBody>,
        origin: Origin,
    ) -> Response<WasiBody> {
        let component = match route {
            Route::Component(index) => self.components.get(index),
            Route::Respond(direct_response) => {
                return direct_response.map(|body| {
                    Full::new(body)
                        .map_err(|never| match never {})
                        .boxed_unsync()
                });
            }
            Route::File(response) => {
                let threads = self.shared.file_threads.clone();
                let owner = self.container.account.memory.owner().clone();
                return response.map(|path| file_body(path, threads, owner));
            }
        };
        // A component that only has triggers is a library, and handles no requests.
        match component.filter(|component| !component.container.program().is_library()) {
            None => plain(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the router chose no component\n",
            ),
            Some(component) => component.handle(request, origin).await,
        }
    }
}

impl Components for Service {
    fn call(
        self: Arc<Self>,
        route: Route,
        request: Request<WasiBody>,
    ) -> BoxFuture<'static, Response<WasiBody>> {
        let request = request.map(|body| {
            Arc::<Exchanges>::default().request(Source::Caller(Box::pin(body.map_err(Into::into))))
        });
        Box::pin(async move { self.follow(route, request, Origin::Component).await })
    }
}

/// Returns a body with a file's contents. A slow client holds no file descriptor, because the file
/// is opened for each chunk.
fn file_body(path: PathBuf, threads: Budget, owner: Owner) -> WasiBody {
    let path: Arc<Path> = path.into();
    let chunks = stream::try_unfold(0, move |offset: u64| {
        let path = Arc::clone(&path);
        let threads = threads.clone();
        let owner = owner.clone();
        async move {
            let chunk = if let Some(chunk) = cached_chunk(&path, offset) {
                chunk
            } else {
                let read = move || read_chunk(&path, offset);
                spawn_blocking(threads.charged(&owner, read).await).await??
            };
            let next = offset + chunk.len() as u64;
            io::Result::Ok((!chunk.is_empty()).then(|| (Frame::data(chunk), next)))
        }
    });
    StreamBody::new(chunks)
        .map_err(|error: io::Error| Error::InternalError(Some(error.to_string())))
        .boxed_unsync()
}

fn read_chunk(path: &Path, offset: u64) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk.into())
}

/// Returns a chunk if the kernel has it without waiting for the disk. Changing threads would cost
/// several times as much as this read.
#[cfg(target_os = "linux")]
fn cached_chunk(path: &Path, offset: u64) -> Option<Bytes> {
    use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
    use rustix::io::{ReadWriteFlags, preadv2};

    // A run under virtual time must not depend on the kernel's cache.
    if coracle_os::task::is_inline() {
        return None;
    }
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let file = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED).ok()?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let buffers = &mut [io::IoSliceMut::new(&mut chunk)];
    let length = preadv2(file, buffers, offset, ReadWriteFlags::NOWAIT).ok()?;
    chunk.truncate(length);
    // Linux 5.9 and 5.10 may return 0 before the end of the file.
    (length > 0).then(|| chunk.into())
}

#[cfg(not(target_os = "linux"))]
fn cached_chunk(_: &Path, _: u64) -> Option<Bytes> {
    None
}
