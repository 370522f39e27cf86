//! The runtime itself: its threads, its dispatcher, adoption of containers, and shutdown.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::query_parameters::InspectContainerOptions;
use bytes::Bytes;
use coracle_api::Uid;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::{
    ClaimsUsage, Connecting, ContainerId, Destination, DiskUsage, ImageError, OpenError, Opening,
    Pausing, ProbeAction, ProbeResult, Runtime, RuntimeCommand, RuntimeError, RuntimeEvent,
    RuntimeHost, SessionSpec, StorageUsage, StreamSpec,
};
use coracle_sandbox::absent::absent;
use coracle_sandbox::in_memory::MemoryDir;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::BoxStream;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use self::adoption::{EXISTING_WAIT, existing};
use crate::container::{exec, listeners, pause, session, stats};
use crate::engine::containers;
use crate::error::DockerError;
use crate::images::{self, DockerImage};
use crate::options::DockerOptions;
use crate::pod::PodWorker;
use crate::pull::{Pulled, Request};
use crate::shared::{CHANGE_PERMITS, FILE_THREADS_MAX, Shared};
use crate::{datagrams, labels, machine, network, pod_network, sweep, volume, watch as watcher};

mod adoption;
pub(crate) mod inside;

/// The number of async worker threads. A few are enough, because the Engine does the real work.
const THREADS: usize = 2;
/// The maximum number of blocking threads beyond those for the files of pods.
const OWN_THREADS_MAX: usize = 16;
/// How long a connection to a pod may take to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long containers have to exit when the node shuts down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
/// How long shutdown waits for the commands that the Engine is executing.
const CHANGES_WAIT: Duration = Duration::from_secs(20);

/// A runtime that runs containers on Docker Engine.
///
/// It starts its own threads and does not need a surrounding async runtime. Dropping it leaves the
/// containers running. Call [`Runtime::shutdown`] to remove them.
pub struct DockerRuntime {
    shared: Arc<Shared>,
    pods: Pods,
    looked: watch::Receiver<bool>,
    /// The temporary state directory, if no persistent one was configured.
    _temporary: Option<tempfile::TempDir>,
    _memory_dir: Option<MemoryDir>,
    threads: Option<tokio::runtime::Runtime>,
}

/// The queues of the pod workers. They stay short because the agent waits for a response before it
/// sends the next command.
type Pods = Arc<Mutex<BTreeMap<Uid, mpsc::UnboundedSender<RuntimeCommand>>>>;

impl fmt::Debug for DockerRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DockerRuntime")
            .field("options", &self.shared.options)
            .finish_non_exhaustive()
    }
}

impl DockerRuntime {
    /// Creates the state directory, starts the threads, and begins connecting to the Engine, which
    /// need not be available yet.
    ///
    /// # Errors
    ///
    /// Fails if the directory or the threads cannot be created.
    pub fn new(options: DockerOptions, host: Arc<dyn RuntimeHost>) -> std::io::Result<Arc<Self>> {
        let temporary = match &options.state_dir {
            Some(_) => None,
            None => Some(temporary_directory(&options)?),
        };
        let state_dir = temporary
            .as_ref()
            .map(tempfile::TempDir::path)
            .or(options.state_dir.as_deref());
        let state_dir = std::path::absolute(state_dir.unwrap_or(Path::new(".")))?;
        volume::private_dir(&state_dir)?;
        let memory_dir = MemoryDir::lasting(&state_dir)?;
        let threads = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .max_blocking_threads(OWN_THREADS_MAX + FILE_THREADS_MAX as usize)
            .thread_name("coracle-docker")
            .enable_all()
            .build()?;
        let shared = Arc::new(Shared::new(options, state_dir, memory_dir.pods(), host));
        let (sender, looked) = watch::channel(false);
        threads.spawn(watcher::supervise(Arc::clone(&shared), sender));
        if shared.options.volumes.is_some() {
            let shared = Arc::clone(&shared);
            threads.spawn(async move {
                shared.engine.connected().await;
                volume::replicated::report_fuse(Arc::clone(&shared.host)).await;
            });
        }
        Ok(Arc::new(Self {
            shared,
            pods: Pods::default(),
            looked,
            _memory_dir: Some(memory_dir),
            _temporary: temporary,
            threads: Some(threads),
        }))
    }

    /// Returns the directory of the pods' files, which is temporary unless the options specify one.
    pub fn state_dir(&self) -> &Path {
        &self.shared.state_dir
    }

    /// Returns the Engine's data directory, once the Engine has reported it. It may be on another
    /// machine.
    pub fn root(&self) -> Option<std::path::PathBuf> {
        self.shared.engine.root.get().cloned()
    }

    /// Executes a [`RuntimeCommand::PullImage`], or passes it on to `wasm` if its image turns out
    /// to be WebAssembly.
    pub fn pull_or_pass_on(&self, command: RuntimeCommand, wasm: Arc<dyn Runtime>) {
        self.spawn(pull_image(Arc::clone(&self.shared), command, Some(wasm)));
    }

    /// Lists the Engine's images, except the sandbox image.
    ///
    /// # Errors
    ///
    /// Fails if the Engine is unavailable or returns an error.
    pub fn images(&self) -> BoxFuture<'_, Result<Vec<DockerImage>, DockerError>> {
        Box::pin(
            async move { images::list(&self.shared.engine.client()?, &self.shared.fetched).await },
        )
    }

    /// Returns a handle to the Engine's images, for copying them between members.
    ///
    /// # Errors
    ///
    /// Fails if the Engine is unavailable.
    pub fn engine_images(&self) -> Result<crate::EngineImages, DockerError> {
        Ok(crate::EngineImages {
            docker: self.shared.engine.client()?,
            known: Arc::clone(&self.shared.fetched),
        })
    }

    /// Protects exactly the images with these IDs from the Engine's prune commands, until the node
    /// stops.
    pub async fn pin_images(&self, ids: BTreeSet<String>) -> Result<(), DockerError> {
        let had_pins = self
            .shared
            .has_pins
            .fetch_or(!ids.is_empty(), Ordering::AcqRel);
        if ids.is_empty() && !had_pins {
            return Ok(());
        }
        // The node keeps these images to take over their pods, so it must know whether it can.
        self.shared.check.begin();
        let shared = Arc::clone(&self.shared);
        // The task outlives its caller, so that a shutdown can wait for a half-made pin.
        let pinning = coracle_os::task::spawn(async move {
            let Ok(_permit) = shared.changes.acquire().await else {
                return Ok(());
            };
            let docker = shared.engine.client()?;
            images::pins::set(&docker, &shared.options, &ids).await
        });
        pinning.await.map_err(DockerError::Task)?
    }

    /// Loads a `docker save` archive into the Engine and tags its image as `name`.
    ///
    /// # Errors
    ///
    /// Fails if the Engine is unavailable or rejects the archive.
    pub fn load<'a>(
        &'a self,
        name: &'a str,
        archive: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<DockerImage, DockerError>> {
        Box::pin(async move {
            let image = images::load(&self.shared.engine.client()?, name, archive).await?;
            self.shared.fetched.disown(&image.id);
            self.shared.fetched.remove_alias(name);
            Ok(image)
        })
    }

    /// Waits for the first attempt to connect, and returns whether it has ended in time. An
    /// unresponsive Engine must not hold up the whole node.
    fn until_looked(&self) -> impl Future<Output = bool> + Send + use<> {
        let mut looked = self.looked.clone();
        async move {
            let waiting = looked.wait_for(|looked| *looked);
            tokio::time::timeout(EXISTING_WAIT, waiting).await.is_ok()
        }
    }

    /// Stops and removes all of the node's containers, along with its volumes and its bridge.
    /// A container is still running only after a failure or a drop, and gets three seconds to exit.
    async fn remove_everything(&self) {
        self.shared.owner.end();
        // A node may stop before it has connected, and still have containers from its last run.
        if !self.until_looked().await {
            tracing::warn!("Docker Engine does not respond, so the node's containers are left");
        }
        let Ok(docker) = self.shared.engine.client() else {
            return self.shared.changes.close();
        };
        // Wait for changes in progress. The Engine completes a request even if its client drops it,
        // and the listing below would miss that container.
        let _idle = tokio::time::timeout(
            CHANGES_WAIT,
            self.shared.changes.acquire_many(CHANGE_PERMITS),
        )
        .await;
        self.shared.changes.close();
        if self.shared.has_pins.load(Ordering::Acquire)
            && let Err(error) =
                images::pins::set(&docker, &self.shared.options, &BTreeSet::new()).await
        {
            tracing::warn!(%error, "cannot remove the containers that pin images");
        }
        let found = match watcher::list(&self.shared, &docker).await {
            Ok(found) => found,
            Err(error) => {
                return tracing::warn!(%error, "cannot list the containers to remove them");
            }
        };
        let containers = found.iter().filter(|(_, found)| {
            let is_container = found
                .labels
                .as_ref()
                .is_some_and(|labels| labels::container(labels).is_some());
            is_container && found.state.is_some_and(containers::is_alive)
        });
        let ends = join_all(containers.map(|(id, _)| terminate(&docker, id)));
        let _ = tokio::time::timeout(SHUTDOWN_GRACE, ends).await;
        let (containers, sandboxes): (Vec<_>, Vec<_>) = found.iter().partition(|(_, found)| {
            found
                .labels
                .as_ref()
                .is_some_and(|labels| labels::container(labels).is_some())
        });
        for these in [containers, sandboxes] {
            join_all(these.iter().map(|(id, _)| containers::remove(&docker, id))).await;
        }
        crate::cgroup::remove(watcher::pods_of(&found)).await;
        let filters = Some(labels::filter(&self.shared.options, None));
        let volumes = docker
            .list_volumes(Some(bollard::query_parameters::ListVolumesOptions {
                filters,
            }))
            .await;
        for volume in volumes
            .ok()
            .and_then(|found| found.volumes)
            .into_iter()
            .flatten()
        {
            let options = bollard::query_parameters::RemoveVolumeOptions { force: true };
            let _ = docker.remove_volume(&volume.name, Some(options)).await;
        }
        // This unmounts the replicated volumes.
        for pod in self.shared.pods() {
            self.shared.forget_volumes(&pod);
        }
        if self.shared.options.check.is_some() {
            containers::remove(
                &docker,
                &watcher::check::container_name(&self.shared.options),
            )
            .await;
        }
        network::remove(&docker, &self.shared.options).await;
        let in_memory = self.shared.pods_dir_in_memory.clone();
        for pods in [in_memory, self.shared.state_dir.join("pods")] {
            if let Err(error) = machine::remove(&docker, &self.shared.options.cluster, pods).await {
                tracing::warn!(%error, "cannot remove the pods' directories");
            }
        }
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(threads) = &self.threads {
            // Boxed, so that all these tasks share one copy of tokio's task machinery.
            let work: BoxFuture<'static, ()> = Box::pin(work);
            threads.spawn(work);
        }
    }

    /// Passes a command to its pod's worker. The worker is spawned with the sandbox, and exits when
    /// the pod has been removed.
    fn dispatch(&self, pod: Uid, command: RuntimeCommand) {
        let starts = matches!(
            command,
            RuntimeCommand::CreateSandbox(_) | RuntimeCommand::RemoveSandbox(_)
        );
        // Announce the removal now, so that earlier commands stop waiting for a start permit.
        if matches!(command, RuntimeCommand::RemoveSandbox(_)) {
            self.shared
                .removed
                .send_if_modified(|pods| pods.insert(pod.clone()));
        }
        let adopted = || !self.shared.of_pod(&pod).is_empty();
        let mut pods = self.pods.lock();
        match pods.entry(pod.clone()) {
            // A worker removes its queue under the same lock, so a queue found here is still
            // served.
            Entry::Occupied(queue) => drop(queue.get().send(command)),
            Entry::Vacant(vacant) if starts || adopted() => {
                let uid = vacant.key().clone();
                let (sender, receiver) = mpsc::unbounded_channel();
                let _ = sender.send(command);
                vacant.insert(sender);
                self.spawn(work(
                    Arc::clone(&self.pods),
                    Arc::clone(&self.shared),
                    uid,
                    receiver,
                ));
            }
            Entry::Vacant(_) => {
                drop(pods);
                if let Some(reply) = absent(command) {
                    self.shared.emit(reply);
                }
            }
        }
    }
}

/// Creates a temporary state directory that records its owner.
fn temporary_directory(options: &DockerOptions) -> std::io::Result<tempfile::TempDir> {
    let directory = tempfile::Builder::new()
        .prefix(sweep::DIRECTORY)
        .tempdir()?;
    if let Some(owner) = options.owner() {
        std::fs::write(directory.path().join(sweep::OWNER_FILE), owner.to_string())?;
    }
    Ok(directory)
}

async fn work(
    pods: Pods,
    shared: Arc<Shared>,
    uid: Uid,
    mut queue: mpsc::UnboundedReceiver<RuntimeCommand>,
) {
    let mut worker = PodWorker::new(Arc::clone(&shared), uid.clone());
    let mut next = None;
    loop {
        let command = match next.take() {
            Some(command) => command,
            None => match queue.recv().await {
                Some(command) => command,
                None => return,
            },
        };
        let Ok(_permit) = shared.changes.acquire().await else {
            return;
        };
        next = match command {
            RuntimeCommand::CreateSandbox(sandbox) => {
                worker.create_sandbox(sandbox, &mut queue).await
            }
            command => {
                Box::pin(worker.execute(command)).await;
                None
            }
        };
        // Check the queue under the lock, so that `dispatch` cannot add a command that is then
        // lost.
        let mut pods = pods.lock();
        if worker.is_gone() && next.is_none() && queue.is_empty() {
            pods.remove(&uid);
            return;
        }
    }
}

/// Executes a [`RuntimeCommand::PullImage`]. Without `wasm`, every image counts as a container's.
async fn pull_image(shared: Arc<Shared>, command: RuntimeCommand, wasm: Option<Arc<dyn Runtime>>) {
    let RuntimeCommand::PullImage {
        pull,
        owner,
        image,
        policy,
        logins,
        ..
    } = command.clone()
    else {
        return;
    };
    let request = Request {
        pull: Some(pull),
        owner,
        image: image.clone(),
        policy,
        logins,
        may_be_wasm: wasm.is_some(),
    };
    let puller = Arc::clone(&shared);
    // A registry is untrusted input, and the agent must get a reply even if the pull panics.
    let pulling = coracle_os::task::spawn(async move {
        let pulling = Box::pin(crate::pull::pull(&puller, &request));
        // A pull with a pod's logins must finish, or the node could not tell whether the Engine has
        // got a private image.
        if !request.logins.is_empty() {
            return pulling.await;
        }
        let pulled = request.owner.run(pulling).await;
        pulled.unwrap_or_else(|ended| Err(ImageError::Pull(ended.to_string())))
    });
    let result = match pulling.await {
        Ok(Ok(Pulled::Wasm)) => {
            if let Some(wasm) = wasm {
                wasm.command(command);
            }
            return;
        }
        Ok(Ok(Pulled::Container(info))) => Ok(info),
        Ok(Err(error)) => Err(error),
        Err(error) => Err(ImageError::Pull(format!("the pull failed: {error}"))),
    };
    let was_present = result.as_ref().is_ok_and(|image| image.present);
    shared.emit(RuntimeEvent::ImageReady {
        pull,
        image,
        result,
    });
    // A few pulls can fill the disk between two of the agent's checks.
    if !was_present {
        report_images(shared).await;
    }
}

/// Reports the images that the node has pulled, if it can measure their disk. It cannot if the
/// Engine runs in a virtual machine.
async fn report_images(shared: Arc<Shared>) {
    let (Ok(docker), Some(root)) = (shared.engine.client(), shared.engine.root.get().cloned())
    else {
        return;
    };
    let images = match images::removal::list(&docker, &shared.options, &shared.fetched).await {
        Ok(images) => images,
        Err(error) => return tracing::warn!(%error, "cannot list the pulled container images"),
    };
    if let Ok(Ok(space)) = spawn_on_thread(move || coracle_os::disk::space(&root)).await {
        let disk = DiskUsage {
            capacity: space.bytes.capacity,
            available: space.bytes.available,
        };
        shared.emit(RuntimeEvent::ContainerImages { disk, images });
    }
}

/// Sends a container its stop signal and waits for it to exit.
async fn terminate(docker: &bollard::Docker, id: &str) {
    let found = docker
        .inspect_container(id, None::<InspectContainerOptions>)
        .await
        .ok();
    let signal = found
        .and_then(|found| found.config?.stop_signal)
        .filter(|signal| !signal.is_empty());
    containers::signal_and_wait(docker, id, signal.unwrap_or_else(|| "SIGTERM".into())).await;
}

async fn probe(
    shared: &Arc<Shared>,
    container: &ContainerId,
    address: IpAddr,
    action: ProbeAction,
    timeout: Duration,
) -> ProbeResult {
    if let ProbeAction::Exec { command } = &action {
        return match shared.engine.client() {
            Ok(docker) => exec::probe(shared, &docker, container, command, timeout).await,
            Err(error) => ProbeResult::Error(error.to_string()),
        };
    }
    let connect = |host: Option<&str>, port: u16| -> Connecting {
        match host {
            Some(host) => shared.host.connect(
                &container.pod,
                Destination {
                    host: host.to_owned(),
                    port,
                },
            ),
            None => Box::pin(connect(SocketAddr::new(address, port))),
        }
    };
    coracle_probe::probe(&connect, address, action, timeout).await
}

/// Connects to a pod's address on the bridge.
async fn connect(address: SocketAddr) -> Result<coracle_runtime::ByteStream, OpenError> {
    dialed(address, TcpStream::connect(address)).await
}

/// Like [`connect`], but uses the client's address as the source if the node can arrange that.
async fn connect_for(
    options: &DockerOptions,
    client: Option<SocketAddr>,
    address: SocketAddr,
) -> Result<coracle_runtime::ByteStream, OpenError> {
    // A pod drops packets that claim to come from its own address, and a pod on the host network is
    // not on the bridge.
    if let (Some(connector), Some(SocketAddr::V4(client)), SocketAddr::V4(to)) =
        (&options.connector, client, address)
        && !client.ip().is_loopback()
        && client.ip() != to.ip()
        && (to.ip().to_bits() ^ options.pod_range.0.to_bits()).leading_zeros()
            >= options.pod_range.1.into()
    {
        match connector.connect(*client.ip(), to).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                return dialed(address, std::future::ready(Err(error))).await;
            }
            Err(error) => {
                tracing::debug!(%client, %to, %error, "a container does not see its client's address");
            }
        }
    }
    connect(address).await
}

/// Awaits a connection to a pod with a timeout. Errors are worded like those of Go's dialer.
async fn dialed(
    address: SocketAddr,
    connecting: impl Future<Output = std::io::Result<TcpStream>>,
) -> Result<coracle_runtime::ByteStream, OpenError> {
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(stream)) => {
            let _ = stream.set_nodelay(true);
            Ok(Box::pin(stream.compat()))
        }
        Ok(Err(error)) => {
            let reason = match error.kind() {
                std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
                _ => error.to_string(),
            };
            Err(OpenError::new(
                error.kind().into(),
                format!("dial tcp {address}: connect: {reason}"),
            ))
        }
        Err(_) => Err(OpenError::timed_out(format!(
            "dial tcp {address}: i/o timeout"
        ))),
    }
}

impl Runtime for DockerRuntime {
    fn command(&self, command: RuntimeCommand) {
        let shared = Arc::clone(&self.shared);
        match command {
            RuntimeCommand::ListExisting => {
                let looked = self.until_looked();
                self.spawn(async move {
                    looked.await;
                    let existing = existing(&shared).await;
                    shared.reported_existing.store(true, Ordering::Release);
                    shared.emit(RuntimeEvent::Existing(existing));
                });
            }
            RuntimeCommand::PullImage { .. } => self.spawn(pull_image(shared, command, None)),
            RuntimeCommand::ListImages => self.spawn(report_images(shared)),
            RuntimeCommand::RemoveCoreDumps => {}
            RuntimeCommand::RemoveImage(id) => self.spawn(async move {
                let removal = async {
                    let docker = shared.engine.client()?;
                    images::removal::remove(&docker, &shared.options, &shared.fetched, &id).await
                };
                let result = removal.await.map_err(RuntimeError::new);
                shared.emit(RuntimeEvent::ImageRemoved { id, result });
            }),
            // The WebAssembly runtime measures the claims of all pods, and every node with Docker
            // also has that runtime.
            RuntimeCommand::MeasureClaims { pod, .. } => {
                shared.emit(RuntimeEvent::ClaimsMeasured {
                    pod,
                    used: ClaimsUsage::default(),
                });
            }
            RuntimeCommand::MeasureStorage(pod) => self.spawn(async move {
                let dir = shared.pod_dir(&pod);
                let measure = move || dir.map_or_default(|dir| dir.used());
                // A namespace must not escape eviction by using up its own threads.
                let measure = shared.file_threads.charged(&shared.owner, measure).await;
                let measured = spawn_on_thread(measure).await;
                let containers = stats::written(&shared, &pod).await;
                let used = StorageUsage {
                    containers,
                    has_uncounted_inodes: true,
                    ..measured.unwrap_or_default()
                };
                shared.emit(RuntimeEvent::StorageMeasured { pod, used });
            }),
            RuntimeCommand::Stats => self.spawn(async move {
                let usage = stats::usage(&shared).await;
                shared.emit(RuntimeEvent::Stats(usage));
                listeners::report(&shared).await;
            }),
            RuntimeCommand::Probe {
                id,
                container,
                address,
                action,
                timeout_millis,
            } => self.spawn(async move {
                let timeout = Duration::from_millis(timeout_millis);
                let result = probe(&shared, &container, address, action, timeout).await;
                shared.emit(RuntimeEvent::Probed { id, result });
            }),
            RuntimeCommand::CreateSandbox(ref sandbox) => {
                self.dispatch(sandbox.pod.clone(), command);
            }
            RuntimeCommand::RemoveSandbox(ref pod)
            | RuntimeCommand::WriteVolume { ref pod, .. } => {
                self.dispatch(pod.clone(), command);
            }
            RuntimeCommand::CreateContainer(ref spec) => {
                self.dispatch(spec.id.pod.clone(), command);
            }
            RuntimeCommand::StartContainer(ref id)
            | RuntimeCommand::ResizeContainer(ref id, _)
            | RuntimeCommand::StopContainer(ref id)
            | RuntimeCommand::KillContainer(ref id)
            | RuntimeCommand::RemoveContainer(ref id) => self.dispatch(id.pod.clone(), command),
        }
    }

    fn open(&self, spec: StreamSpec) -> Connecting {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            let (StreamSpec::Port { pod, port, from } | StreamSpec::Datagrams { pod, port, from }) =
                &spec;
            let address = shared.address(pod);
            let address = address
                .ok_or_else(|| OpenError::refused("connection refused: the pod has no sandbox"))?;
            let address = SocketAddr::new(address, *port);
            let is_stream = matches!(spec, StreamSpec::Port { .. });
            // A client inside the pod connects to the pod's loopback interface, provided that this
            // process can enter its network.
            let network = match from {
                Some(from) if from.ip().is_loopback() => inside::network(&shared, pod).await.ok(),
                _ => None,
            };
            match (is_stream, network) {
                (true, None) => connect_for(&shared.options, *from, address).await,
                (true, Some(network)) => {
                    dialed(pod_network::loopback(*port), network.connect(*port)).await
                }
                (false, network) => {
                    let opened = match network {
                        Some(network) => network.sender(*port).await.map(datagrams::through),
                        None => datagrams::open(address).await,
                    };
                    opened.map_err(|error| {
                        OpenError::new(error.kind().into(), format!("dial udp {address}: {error}"))
                    })
                }
            }
        })
    }

    fn kernel_address(&self, pod: &Uid) -> Option<IpAddr> {
        self.shared.address(pod)
    }

    fn session(&self, spec: SessionSpec) -> Opening {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move { session::open(&shared, spec).await })
    }

    fn pods_with_fuse(&self) -> Vec<Uid> {
        self.shared.pods_with_replicated_volumes()
    }

    fn pause(&self, pod: &Uid) -> Pausing {
        let (task, pausing) = pause::begin(Arc::clone(&self.shared), pod.clone());
        self.spawn(task);
        pausing
    }

    fn shutdown(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.remove_everything())
    }
}

impl Drop for DockerRuntime {
    fn drop(&mut self) {
        // A plain drop would wait for the threads, and panic if called from async code.
        if let Some(threads) = self.threads.take() {
            threads.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use coracle_runtime::budget::Owner;
    use coracle_runtime::{RuntimeKind, Sandbox};
    use futures_util::FutureExt as _;

    use super::*;
    use crate::fake_engine::{FakeEngine, FakeHost};

    #[tokio::test]
    async fn the_ninth_start_of_a_namespace_waits_alone_and_ends_when_its_pod_is_removed() {
        let options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
        let shared = Arc::new(Shared::new(
            options,
            "unused".into(),
            "unused".into(),
            Arc::new(FakeHost::default()),
        ));
        let pod = Uid::from("uid");
        let owner = Owner::pod("lab", "web");
        let mut others = Vec::new();
        while let Some(permit) = shared.start_permit(&"other".into(), &owner).now_or_never() {
            others.push(permit.unwrap());
        }
        let mut waiting = std::pin::pin!(shared.start_permit(&pod, &owner));
        assert!(others.len() == 8 && waiting.as_mut().now_or_never().is_none());
        let neighbor = Owner::pod("shop", "web");
        assert!(
            shared
                .start_permit(&pod, &neighbor)
                .now_or_never()
                .is_some()
        );
        let shared = Arc::clone(&shared);
        let looked = watch::channel(true).1;
        let runtime = DockerRuntime {
            shared,
            pods: Pods::default(),
            looked,
            _temporary: None,
            _memory_dir: None,
            threads: None,
        };
        runtime.command(RuntimeCommand::RemoveSandbox(pod.clone()));
        assert_eq!(waiting.await.unwrap_err().to_string(), "the pod is deleted");
    }

    #[tokio::test]
    async fn the_shutdown_removes_a_sandbox_that_the_engine_is_still_creating() {
        let created = AtomicBool::new(false);
        let engine = FakeEngine::new(move |request| match request.split('?').next().unwrap() {
            "POST /containers/create" => {
                created.store(true, Ordering::Relaxed);
                (201, br#"{"Id":"late","Warnings":[]}"#.to_vec())
            }
            "POST /networks/create" => (201, br#"{"Id":"bridge","Warning":""}"#.to_vec()),
            "POST /containers/late/start" | "DELETE /containers/late" => (204, Vec::new()),
            "GET /containers/json" if created.load(Ordering::Relaxed) => {
                (200, br#"[{"Id":"late"}]"#.to_vec())
            }
            "GET /containers/json" | "GET /networks" => (200, b"[]".to_vec()),
            _ => (404, br#"{"message":"not found"}"#.to_vec()),
        });
        let options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
        let options = DockerOptions {
            socket: engine.socket.clone(),
            ..options
        };
        let directory = tempfile::tempdir().unwrap();
        let shared = Arc::new(Shared::new(
            options,
            directory.path().into(),
            directory.path().join("memory"),
            Arc::new(FakeHost::default()),
        ));
        shared.engine.connect().await.unwrap();
        let (commands, queue) = mpsc::unbounded_channel();
        let sandbox = Sandbox::new(RuntimeKind::Container, "uid".into(), [10, 42, 0, 2].into());
        commands
            .send(RuntimeCommand::CreateSandbox(sandbox))
            .unwrap();
        tokio::spawn(work(
            Pods::default(),
            Arc::clone(&shared),
            "uid".into(),
            queue,
        ));
        while engine.asked("GET /containers") == 0 {
            tokio::task::yield_now().await;
        }
        let looked = watch::channel(true).1;
        DockerRuntime {
            shared,
            pods: Pods::default(),
            looked,
            _temporary: None,
            _memory_dir: None,
            threads: None,
        }
        .shutdown()
        .await;
        assert_eq!(
            (
                engine.asked("POST /containers/late/start"),
                engine.asked("DELETE /containers/late")
            ),
            (1, 1)
        );
    }

    #[tokio::test]
    async fn a_shutdown_before_the_first_connection_removes_the_containers_of_the_last_run() {
        let engine = FakeEngine::new(|request| match request.split('?').next().unwrap() {
            "GET /containers/json" => (200, br#"[{"Id":"earlier"}]"#.to_vec()),
            "DELETE /containers/earlier" => (204, Vec::new()),
            _ => (404, br#"{"message":"not found"}"#.to_vec()),
        });
        let directory = tempfile::tempdir().unwrap();
        let options = DockerOptions {
            socket: engine.socket.clone(),
            state_dir: Some(directory.path().into()),
            ..DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24))
        };
        // The fake Engine runs on this thread, so it cannot respond before the shutdown has begun.
        let runtime = DockerRuntime::new(options, Arc::new(FakeHost::default())).unwrap();
        runtime.shutdown().await;
        assert_eq!(engine.asked("DELETE /containers/earlier"), 1);
    }
}
