//! Combines the runtimes of a node. Each command goes to its pod's runtime, and the reports of both
//! are merged.
//!
//! The agent (`coracle-node`) chooses the runtime of each sandbox and container. This module
//! remembers that choice, and `guests.rs` runs WebAssembly in Docker's sandboxes. This module also
//! determines an image's runtime from the stores. If both have the name, the WebAssembly store
//! wins.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_api::Uid;
use coracle_base::Timestamp;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::barrier::Barrier;
use coracle_runtime::budget::Budgets;
use coracle_runtime::{
    ByteStream, Connecting, ConnectingHttp, ConnectingStream, ContainerId, DatabaseError,
    DatabaseHost, Destination, FaultChange, FaultTarget, KeyValueCall, KeyValueFuture, LogStream,
    LoginsFuture, OpenPort, Opening, Paused, Pausing, ReservePooled, Resolving, Responder,
    RoutingRequest, Runtime, RuntimeCommand, RuntimeError, RuntimeEvent, RuntimeHost, RuntimeKind,
    Serving, SessionSpec, StoredImage, StreamSpec, Usage,
};
use coracle_runtime_docker::DockerRuntime;
use coracle_runtime_wasm::WasmRuntime;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::guests::Guests;

/// The state needed to merge the reports of a node's runtimes.
#[derive(Debug)]
pub struct SharedState {
    /// The runtime that created each existing pod sandbox.
    pods: Mutex<BTreeMap<Uid, RuntimeKind>>,
    /// The latest usage report of each runtime.
    usage: Mutex<BTreeMap<RuntimeKind, BTreeMap<String, Usage>>>,
    /// The images that Docker has last offered for removal.
    container_images: Mutex<Vec<StoredImage>>,
    /// The guests in Docker's sandboxes.
    guests: Arc<Guests>,
}

impl SharedState {
    /// Creates the empty state. Call this within the tokio runtime that serves sockets.
    pub fn new(host: Arc<dyn RuntimeHost>) -> Self {
        Self {
            pods: Mutex::default(),
            usage: Mutex::default(),
            container_images: Mutex::default(),
            guests: Arc::new(Guests::new(host)),
        }
    }

    fn is_container_image(&self, id: &str) -> bool {
        let images = self.container_images.lock();
        images.iter().any(|image| image.id == id)
    }

    /// Returns the runtime of a pod. An unknown pod goes to the WebAssembly runtime, where a lookup
    /// costs nothing.
    fn of(&self, pod: &Uid) -> RuntimeKind {
        self.pods
            .lock()
            .get(pod)
            .copied()
            .unwrap_or(RuntimeKind::Wasm)
    }
}

/// The host of one of the runtimes.
#[derive(Debug)]
pub struct Part {
    pub runtime: RuntimeKind,
    pub host: Arc<dyn RuntimeHost>,
    pub known: Arc<SharedState>,
}

impl RuntimeHost for Part {
    fn event(&self, event: RuntimeEvent) {
        let filtered = match self.runtime {
            RuntimeKind::Container => Some(self.known.guests.on_docker_event(event)),
            RuntimeKind::Wasm | RuntimeKind::Function => self.known.guests.on_wasm_event(event),
        };
        let Some(mut event) = filtered else { return };
        match &mut event {
            RuntimeEvent::Existing(existing) => {
                self.known.pods.lock().extend(
                    existing
                        .iter()
                        .map(|found| (found.id.pod.clone(), found.runtime)),
                );
            }
            RuntimeEvent::SandboxRemoved { pod } => _ = self.known.pods.lock().remove(pod),
            RuntimeEvent::ContainerImages { images, .. } => {
                self.known.container_images.lock().clone_from(images);
            }
            // The agent expects one report per node, so merge in the other runtime's latest.
            RuntimeEvent::Stats(usage) => {
                let mut all = self.known.usage.lock();
                all.insert(self.runtime, std::mem::take(usage));
                usage.extend(
                    all.values()
                        .flatten()
                        .map(|(id, usage)| (id.clone(), usage.clone())),
                );
            }
            _ => {}
        }
        self.host.event(event);
    }

    fn budgets(&self) -> Budgets {
        self.host.budgets()
    }

    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]) {
        self.host.log(container, stream, bytes);
    }

    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]) {
        self.host.log_at(container, stream, at, bytes);
    }

    fn log_lost(&self, container: &ContainerId, before: Timestamp) {
        self.host.log_lost(container, before);
    }

    fn awaits_log_reader(&self, pod: &Uid) -> bool {
        self.host.awaits_log_reader(pod)
    }

    fn has_log_room(&self, container: &ContainerId, waker: &std::task::Waker) -> bool {
        self.host.has_log_room(container, waker)
    }

    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp> {
        self.host.logged_until(container, stream)
    }

    fn connect(&self, from: &Uid, to: Destination) -> Connecting {
        self.host.connect(from, to)
    }

    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp {
        self.host.connect_http(from, to, is_tls)
    }

    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest {
        self.host.route_request(from, to, reserve)
    }

    fn connect_stream(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingStream {
        self.host.connect_stream(from, to, is_tls)
    }

    fn logins(&self, image: &str) -> LoginsFuture {
        self.host.logins(image)
    }

    fn key_value(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture {
        self.host.key_value(from, bucket, call, barrier)
    }

    fn databases(&self) -> Result<Arc<dyn DatabaseHost>, DatabaseError> {
        self.host.databases()
    }

    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), RuntimeError> {
        self.host.check_imports(pod, interfaces)
    }

    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting {
        self.host.datagrams(from, port, to)
    }

    fn resolve(&self, from: &Uid, name: &str) -> Resolving {
        self.host.resolve(from, name)
    }

    fn open_port(&self, pod: &Uid, at: SocketAddr, datagrams: bool) -> std::io::Result<OpenPort> {
        self.known.guests.open_port(pod, at, datagrams)
    }

    fn paused(&self, pod: &FaultTarget) -> Option<FaultChange> {
        self.host.paused(pod)
    }

    fn clock_skew_millis(&self, pod: &FaultTarget) -> i64 {
        self.host.clock_skew_millis(pod)
    }

    fn timer_set(&self, length: std::time::Duration) {
        self.host.timer_set(length);
    }

    fn network_lost(&self, pod: &Uid) {
        self.known.guests.network_lost(pod);
    }
}

/// WebAssembly and containers, side by side.
#[derive(Debug)]
pub struct Runtimes {
    wasm: Arc<WasmRuntime>,
    docker: Arc<DockerRuntime>,
    known: Arc<SharedState>,
}

impl Runtimes {
    pub fn new(
        wasm: Arc<WasmRuntime>,
        docker: Arc<DockerRuntime>,
        known: Arc<SharedState>,
    ) -> Self {
        known.guests.begin(&wasm, &docker);
        Self {
            wasm,
            docker,
            known,
        }
    }

    fn runtime(&self, kind: RuntimeKind) -> &dyn Runtime {
        match kind {
            RuntimeKind::Container => &*self.docker,
            // A function only ends up here from the checkpoint of a host that no longer has
            // functions.
            RuntimeKind::Wasm | RuntimeKind::Function => &*self.wasm,
        }
    }

    fn of_pod(&self, pod: &Uid) -> &dyn Runtime {
        self.runtime(self.known.of(pod))
    }

    /// Pulls an image whose runtime is unknown. Unless the WebAssembly store has the name, Docker's
    /// runtime finds out what the image is, and passes WebAssembly on.
    fn pull(&self, image: String, command: RuntimeCommand) {
        let wasm = Arc::clone(&self.wasm);
        let docker = Arc::clone(&self.docker);
        let Ok(handle) = Handle::try_current() else {
            return wasm.command(command);
        };
        handle.spawn(async move {
            let looking = Arc::clone(&wasm);
            let is_wasm = spawn_on_thread(move || looking.has(&image))
                .await
                .unwrap_or(false);
            if is_wasm {
                return wasm.command(command);
            }
            docker.pull_or_pass_on(command, wasm);
        });
    }
}

impl Runtime for Runtimes {
    fn command(&self, command: RuntimeCommand) {
        let Some(command) = self.known.guests.take(command) else {
            return;
        };
        let runtime: &dyn Runtime = match &command {
            RuntimeCommand::Stats | RuntimeCommand::ListImages => {
                self.wasm.command(command.clone());
                return self.docker.command(command);
            }
            RuntimeCommand::PullImage {
                image,
                runtime: None,
                ..
            } => return self.pull(image.clone(), command),
            RuntimeCommand::RemoveImage(id) if self.known.is_container_image(id) => &*self.docker,
            RuntimeCommand::RemoveImage(_)
            | RuntimeCommand::RemoveCoreDumps
            | RuntimeCommand::MeasureClaims { .. } => &*self.wasm,
            RuntimeCommand::PullImage {
                runtime: Some(runtime),
                ..
            } => self.runtime(*runtime),
            // WebAssembly containers exit with their process, so only the Engine can have
            // containers from an earlier one.
            RuntimeCommand::ListExisting => &*self.docker,
            RuntimeCommand::CreateSandbox(sandbox) => {
                self.known
                    .pods
                    .lock()
                    .insert(sandbox.pod.clone(), sandbox.runtime);
                if sandbox.runtime == RuntimeKind::Container {
                    self.known.guests.sandbox(sandbox);
                }
                self.runtime(sandbox.runtime)
            }
            RuntimeCommand::RemoveSandbox(pod)
            | RuntimeCommand::MeasureStorage(pod)
            | RuntimeCommand::WriteVolume { pod, .. } => self.of_pod(pod),
            RuntimeCommand::CreateContainer(spec) => self.of_pod(&spec.id.pod),
            RuntimeCommand::StartContainer(id)
            | RuntimeCommand::ResizeContainer(id, _)
            | RuntimeCommand::StopContainer(id)
            | RuntimeCommand::KillContainer(id)
            | RuntimeCommand::RemoveContainer(id) => self.of_pod(&id.pod),
            RuntimeCommand::Probe { container, .. } => self.of_pod(&container.pod),
        };
        runtime.command(command);
    }

    fn open(&self, spec: StreamSpec) -> Connecting {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = &spec;
        if !self.known.guests.are_in(pod) {
            return self.of_pod(pod).open(spec);
        }
        // In a mixed pod, either a guest or a container may listen on the port.
        let guest = self.wasm.open(spec.clone());
        let docker = Arc::clone(&self.docker);
        Box::pin(async move {
            match guest.await {
                Ok(guest) => Ok(guest),
                Err(_) => docker.open(spec).await,
            }
        })
    }

    fn serve(&self, spec: &StreamSpec, client: ByteStream) -> Result<Serving, ByteStream> {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = spec;
        if self.known.guests.are_in(pod) {
            self.wasm.serve(spec, client)
        } else {
            self.of_pod(pod).serve(spec, client)
        }
    }

    fn responder(&self, spec: &StreamSpec) -> Option<Responder> {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = spec;
        if self.known.guests.are_in(pod) {
            self.wasm.responder(spec)
        } else {
            self.of_pod(pod).responder(spec)
        }
    }

    fn kernel_address(&self, pod: &Uid) -> Option<IpAddr> {
        // A guest's idle clients move to another pod when it terminates, which needs a stream.
        if self.known.guests.are_in(pod) {
            return None;
        }
        self.of_pod(pod).kernel_address(pod)
    }

    fn is_busy(&self, pod: &Uid) -> bool {
        self.wasm.is_busy(pod)
    }

    fn session(&self, spec: SessionSpec) -> Opening {
        if self.known.guests.has(&spec.pod, &spec.container) {
            return self.wasm.session(spec);
        }
        self.of_pod(&spec.pod).session(spec)
    }

    /// Asks both runtimes, because a pod may have containers and guests.
    fn pods_with_fuse(&self) -> Vec<Uid> {
        self.docker.pods_with_fuse()
    }

    fn pause(&self, pod: &Uid) -> Pausing {
        let containers = self.docker.pause(pod);
        let wasm = Arc::clone(&self.wasm);
        let pod = pod.clone();
        Box::pin(async move {
            // The Engine is the slower one, and the guests can run until it has answered.
            let containers = containers.await?;
            let guests = wasm.pause(&pod).await?;
            Ok(Paused::new(async move {
                guests.resume().await?;
                containers.resume().await
            }))
        })
    }

    fn shutdown(&self) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        self.docker.shutdown()
    }
}
