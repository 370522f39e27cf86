//! The runtime itself. It executes the commands for function pods, and forwards all others to the
//! node's other runtime.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api::Uid;
use coracle_base::Collect as _;
use coracle_os::names::unique_prefix;
use coracle_runtime::budget::{Owner, Resource};
use coracle_runtime::{
    ByteStream, Connecting, ContainerError, ContainerId, ContainerSpec, Destination, DiskUsage,
    Exit, Gate, ImageError, ImageInfo, OpenError, Opening, Pausing, ProbeAction, ProbeResult,
    ResetFlag, Responder, Runtime, RuntimeCommand, RuntimeError, RuntimeEvent, RuntimeHost,
    RuntimeKind, Sandbox, Serving, SessionKind, SessionSpec, StreamSpec, Usage, VolumeSource,
    canonical_image_name, check_memory_limit,
};
use coracle_sandbox::absent::{absent, absent_exit};
use coracle_sandbox::in_memory::MemoryDir;
use coracle_sandbox::invocation::working_dir;
use coracle_sandbox::open_files::OpenFiles;
use coracle_sandbox::pod_files::one_component;
use coracle_sandbox::usage::measure_claims;
use coracle_sandbox::volume::{NodeFiles, PodDir};
use coracle_volume::Volumes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::error::{CommandError, ExecError, MIXED};
use crate::instance::{Environment, Instance, caught, owner_of};
use crate::ports::Ports;
use crate::{Context, Function, exec};

/// How many of the host's blocking threads the file calls of function pods may occupy.
const FILE_THREADS_MAX: u64 = 64;
const FILE_THREADS: Resource = Resource::counted("file threads for functions");

/// Commands, which are executed in order. The channel can be unbounded because the agent waits for
/// replies before it sends more.
type Queue = mpsc::UnboundedSender<RuntimeCommand>;

/// The settings of a [`FunctionRuntime`].
#[derive(Debug)]
pub struct FunctionOptions {
    /// The functions, by their canonical image names.
    pub functions: BTreeMap<String, Function>,
    /// The parent of the pods' directories. If `None`, the runtime creates a temporary directory
    /// and deletes it when dropped.
    pub pods_dir: Option<PathBuf>,
    /// Whether usage includes the CPU time of functions. Turn this off under virtual time, where
    /// usage must not depend on the machine.
    pub measures_cpu: bool,
    /// Whether Secrets and `medium: Memory` are outside `pods_dir`, in the machine's memory. Turn
    /// this off under virtual time, where the disk is simulated too.
    pub uses_tmpfs: bool,
    /// The runtime of all other pods. It also answers `Stats`, to which the host adds
    /// [`FunctionRuntime::usage`].
    pub other: Option<Arc<dyn Runtime>>,
    /// The replicated volumes of the node. If `None`, pods cannot mount any.
    pub volumes: Option<Arc<dyn Volumes>>,
}

/// Runs the host's functions as containers.
#[derive(Debug)]
pub struct FunctionRuntime {
    functions: BTreeMap<String, Function>,
    other: Option<Arc<dyn Runtime>>,
    volumes: Option<Arc<dyn Volumes>>,
    environment: Environment,
    pods: Mutex<BTreeMap<Uid, Arc<Pod>>>,
    /// The commands that belong to none of the pods.
    queue: Queue,
    this: Weak<Self>,
    pods_dir: PathBuf,
    memory_dir: Option<MemoryDir>,
    _temporary: Option<tempfile::TempDir>,
}

#[derive(Debug)]
struct Pod {
    sandbox: Arc<Sandbox>,
    /// Each pod has its own, so that a file call that blocks holds up no other pod.
    queue: Queue,
    ports: Arc<Ports>,
    node_files: Mutex<NodeFiles>,
    containers: Mutex<BTreeMap<ContainerId, Arc<Instance>>>,
}

impl Pod {
    fn instances(&self) -> Vec<Arc<Instance>> {
        self.containers.lock().values().cloned().collect()
    }
}

impl FunctionRuntime {
    /// Starts the runtime on the caller's tokio runtime, where the functions will run.
    ///
    /// # Errors
    ///
    /// Fails if the temporary directory cannot be created.
    pub fn new(options: FunctionOptions, host: Arc<dyn RuntimeHost>) -> io::Result<Arc<Self>> {
        let FunctionOptions {
            functions,
            pods_dir,
            measures_cpu,
            uses_tmpfs,
            other,
            volumes,
        } = options;
        let (pods_dir, temporary) = if let Some(pods_dir) = pods_dir {
            (pods_dir, None)
        } else {
            let made = tempfile::TempDir::with_prefix(unique_prefix("coracle"))?;
            (made.path().to_owned(), Some(made))
        };
        // No pod has this UID.
        let memory_dir = uses_tmpfs.then(|| MemoryDir::temporary(pods_dir.join(".memory")));
        let memory_dir = memory_dir.transpose()?;
        let environment = Environment {
            file_threads: host.budgets().part(FILE_THREADS, FILE_THREADS_MAX),
            host,
            threads: Handle::current(),
            measures_cpu,
        };
        let pods = Mutex::default();
        Ok(Arc::new_cyclic(|this| Self {
            queue: spawn_queue(&environment.threads, this.clone()),
            this: this.clone(),
            functions,
            other,
            volumes,
            environment,
            pods,
            pods_dir,
            memory_dir,
            _temporary: temporary,
        }))
    }

    /// The parent of the pods' directories.
    pub fn pods_dir(&self) -> &Path {
        &self.pods_dir
    }

    /// Returns the usage of the running functions, in the format of [`RuntimeEvent::Stats`].
    pub fn usage(&self) -> impl Iterator<Item = (String, Usage)> + use<> {
        let running = self
            .instances()
            .into_iter()
            .filter(|instance| instance.is_running());
        running.map(|instance| (instance.spec.id.to_string(), instance.usage()))
    }

    fn instances(&self) -> Vec<Arc<Instance>> {
        self.pods
            .lock()
            .values()
            .flat_map(|pod| pod.instances())
            .collect()
    }

    fn pod(&self, pod: &Uid) -> Option<Arc<Pod>> {
        self.pods.lock().get(pod).cloned()
    }

    fn instance(&self, id: &ContainerId) -> Option<Arc<Instance>> {
        self.pod(&id.pod)?.containers.lock().get(id).cloned()
    }

    fn function(&self, image: &str) -> Option<(&String, &Function)> {
        self.functions
            .get_key_value(&canonical_image_name(image).ok()?)
    }

    /// Returns the other runtime, unless `pod` is a function pod.
    fn other_of(&self, pod: &Uid) -> Option<&Arc<dyn Runtime>> {
        self.other
            .as_ref()
            .filter(|_| !self.pods.lock().contains_key(pod))
    }

    /// Returns the other runtime, if it should handle this command.
    fn other_for(&self, command: &RuntimeCommand) -> Option<&Arc<dyn Runtime>> {
        let other = self.other.as_ref();
        match command {
            RuntimeCommand::PullImage { image, runtime, .. } => other.filter(|_| {
                *runtime != Some(RuntimeKind::Function) && self.function(image).is_none()
            }),
            RuntimeCommand::CreateContainer(spec)
                if spec.runtime == Some(RuntimeKind::Function) =>
            {
                None
            }
            command => pod_of(command).map_or(other, |pod| self.other_of(pod)),
        }
    }

    fn dir(&self, pod: &Uid) -> Result<PodDir, CommandError> {
        let name = one_component(pod.as_str())?;
        Ok(PodDir {
            path: self.pods_dir.join(name),
            memory: self.memory_dir.as_ref().map(|dir| dir.pods().join(name)),
        })
    }

    fn emit(&self, event: RuntimeEvent) {
        self.environment.host.event(event);
    }

    /// Runs a measurement on a blocking thread, because it walks whole directories.
    fn measure(&self, work: impl FnOnce() -> RuntimeEvent + Send + 'static) {
        let environment = self.environment.clone();
        coracle_os::task::spawn(async move {
            // A namespace must not escape eviction by using up its own threads.
            if let Ok(event) = environment.blocking(&charged_for(None), work).await {
                environment.host.event(event);
            }
        });
    }

    async fn execute(&self, command: RuntimeCommand) {
        let pod = pod_of(&command).and_then(|pod| self.pod(pod));
        let event = match (command, pod) {
            (RuntimeCommand::ListExisting, _) => RuntimeEvent::Existing(Vec::new()),
            (RuntimeCommand::ListImages, _) => RuntimeEvent::Images {
                disk: DiskUsage::default(),
                images: Vec::new(),
            },
            (RuntimeCommand::RemoveImage(id), _) => RuntimeEvent::ImageRemoved {
                id,
                result: Err(RuntimeError::new("a function is a part of the host")),
            },
            (RuntimeCommand::RemoveCoreDumps, _) => return,
            (RuntimeCommand::Stats, _) => RuntimeEvent::Stats(self.usage().collect_map()),
            (
                RuntimeCommand::PullImage {
                    pull,
                    image,
                    runtime,
                    ..
                },
                _,
            ) => RuntimeEvent::ImageReady {
                pull,
                result: self.image(&image, runtime),
                image,
            },
            (RuntimeCommand::MeasureStorage(pod), _) => {
                let dir = self.dir(&pod);
                let used = move || dir.map_or_default(|dir| dir.used());
                return self.measure(move || RuntimeEvent::StorageMeasured { pod, used: used() });
            }
            (RuntimeCommand::MeasureClaims { pod, directories }, _) => {
                return self.measure(move || RuntimeEvent::ClaimsMeasured {
                    pod,
                    used: measure_claims(&directories),
                });
            }
            (
                RuntimeCommand::Probe {
                    id,
                    container,
                    action,
                    timeout_millis,
                    ..
                },
                _,
            ) => {
                let probing = self.probe(&container, action, Duration::from_millis(timeout_millis));
                let host = Arc::clone(&self.environment.host);
                // Probe in a separate task, so that a slow probe does not hold up the queue.
                return drop(coracle_os::task::spawn(async move {
                    host.event(RuntimeEvent::Probed {
                        id,
                        result: probing.await,
                    });
                }));
            }
            (RuntimeCommand::CreateSandbox(Sandbox { pod: uid, .. }), pod) => {
                let dir = self.dir(&uid);
                let create = || dir?.create().map_err(CommandError::CreatePodDir);
                let made = blocking(&self.environment, pod.as_deref(), create);
                RuntimeEvent::SandboxCreated {
                    pod: uid,
                    result: made.await.map_err(RuntimeError::new),
                }
            }
            (RuntimeCommand::RemoveSandbox(uid), pod) => {
                let instances = pod.as_deref().map_or_default(Pod::instances);
                let dir = self.dir(&uid);
                // Stop the containers before deleting the files that they use.
                join_all(instances.iter().map(|instance| instance.remove())).await;
                let remove = || dir?.remove().map_err(CommandError::RemovePodDir);
                if let Err(error) = blocking(&self.environment, pod.as_deref(), remove).await {
                    tracing::warn!(pod = %uid, %error, "cannot remove a pod's directory");
                }
                self.pods.lock().remove(&uid);
                RuntimeEvent::SandboxRemoved { pod: uid }
            }
            (
                RuntimeCommand::WriteVolume {
                    volume: name,
                    source: VolumeSource::Replicated { volume, epoch, .. },
                    ..
                },
                Some(pod),
            ) => return self.mount_replicated(pod, name, volume, epoch),
            (
                RuntimeCommand::WriteVolume {
                    pod: uid,
                    volume,
                    source,
                },
                Some(pod),
            ) => {
                pod.node_files.lock().note(&volume, &source);
                let dir = self.dir(&uid);
                let name = volume.clone();
                let written = blocking(&self.environment, Some(&pod), move || match source {
                    VolumeSource::Image { .. } => Err(CommandError::ImageVolume),
                    source => Ok(dir?.write_volume(&name, &source)?),
                });
                RuntimeEvent::VolumeWritten {
                    pod: uid,
                    volume,
                    result: written.await.map_err(RuntimeError::new),
                }
            }
            (RuntimeCommand::CreateContainer(spec), pod) => {
                let id = spec.id.clone();
                let created = self.create(pod, *spec).await;
                RuntimeEvent::ContainerCreated {
                    id,
                    result: created.map(|()| None),
                }
            }
            (RuntimeCommand::StartContainer(id), Some(_)) => match self.start(&id) {
                // The instance has already reported its own start.
                Ok(()) => return,
                Err(error) => RuntimeEvent::ContainerStarted {
                    id,
                    result: Err(ContainerError::Run(error.to_string())),
                },
            },
            (RuntimeCommand::ResizeContainer(id, limits), Some(_)) => {
                let used = self
                    .instance(&id)
                    .map(|found| found.usage().memory_bytes)
                    .ok_or_else(|| RuntimeError::new(not_found(&id)));
                let result = used.and_then(|used| {
                    check_memory_limit("container", limits.memory, used).map_err(RuntimeError::new)
                });
                RuntimeEvent::ContainerResized { id, result }
            }
            (RuntimeCommand::StopContainer(id), Some(_)) => {
                return self.signal(id, Exit::TERMINATED);
            }
            (RuntimeCommand::KillContainer(id), Some(_)) => return self.signal(id, Exit::KILLED),
            (RuntimeCommand::RemoveContainer(id), Some(pod)) => {
                let instance = pod.containers.lock().remove(&id);
                if let Some(instance) = instance {
                    instance.remove().await;
                }
                RuntimeEvent::ContainerRemoved { id }
            }
            (command, None) => {
                return absent(command)
                    .into_iter()
                    .for_each(|event| self.emit(event));
            }
        };
        self.emit(event);
    }

    /// Mounts a replicated volume as the pod's volume `name`. That can take seconds, so it must not
    /// hold up the queue. The agent creates no container before it has the reply.
    fn mount_replicated(&self, pod: Arc<Pod>, name: String, volume: String, epoch: u64) {
        let dir = self.dir(&pod.sandbox.pod);
        let volumes = self.volumes.clone();
        let environment = self.environment.clone();
        let mount = move || Ok(dir?.mount_replicated(volumes.as_deref(), &volume, epoch)?);
        coracle_os::task::spawn(async move {
            let mounted = blocking(&environment, Some(&pod), mount).await;
            let result = mounted.map(|skeleton| {
                let mut files = pod.node_files.lock();
                files.replicated.insert(name.clone(), skeleton);
            });
            environment.host.event(RuntimeEvent::VolumeWritten {
                pod: pod.sandbox.pod.clone(),
                volume: name,
                result: result.map_err(RuntimeError::new),
            });
        });
    }

    /// Looks up an image for a pod, whose runtime may already have been chosen.
    fn image(&self, image: &str, runtime: Option<RuntimeKind>) -> Result<ImageInfo, ImageError> {
        canonical_image_name(image)
            .map_err(|reason| ImageError::InvalidName(reason.to_string()))?;
        match (self.function(image), runtime) {
            (Some((name, _)), None | Some(RuntimeKind::Function)) => Ok(ImageInfo {
                runtime: RuntimeKind::Function,
                ..ImageInfo::present(name, 0)
            }),
            (Some(_), Some(_)) => Err(ImageError::Pull(format!(
                "image {image:?} is a function, and {MIXED}"
            ))),
            (None, _) => {
                let reason = if self.other.is_some() {
                    MIXED
                } else {
                    "its build runs nothing else"
                };
                Err(ImageError::Pull(format!(
                    "the node's host has no function {image:?}, and {reason}"
                )))
            }
        }
    }

    async fn create(
        &self,
        pod: Option<Arc<Pod>>,
        mut spec: ContainerSpec,
    ) -> Result<(), ContainerError> {
        let pod = pod.filter(|_| self.function(&spec.image).is_some());
        let pod = pod.ok_or_else(|| ContainerError::Create(MIXED.into()))?;
        spec.working_dir = working_dir(&spec, "");
        let failed = |error: CommandError| ContainerError::Create(error.to_string());
        let dir = self.dir(&spec.id.pod).map_err(failed)?;
        let node_files = pod.node_files.lock().clone();
        let prepare = move || Ok(dir.prepare(&spec, &node_files).map(|files| (files, spec)));
        let preparing = blocking(&self.environment, Some(&pod), prepare);
        let (files, spec) = preparing.await.map_err(failed)??;
        let instance = Instance::new(
            self.environment.clone(),
            Arc::clone(&pod.sandbox),
            Arc::clone(&pod.ports),
            spec,
            files,
        );
        pod.containers
            .lock()
            .insert(instance.spec.id.clone(), Arc::new(instance));
        Ok(())
    }

    fn start(&self, id: &ContainerId) -> Result<(), CommandError> {
        let instance = self.instance(id).ok_or_else(|| not_found(id))?;
        let (_, function) = self
            .function(&instance.spec.image)
            .ok_or(CommandError::MixedPod)?;
        let run = Arc::clone(&function.run);
        let context = Context(Arc::clone(&instance));
        // The call itself may panic, so it happens in the container's task.
        let is_first = instance.start(Box::pin(async move { run(context).await }), function.size);
        if is_first {
            Ok(())
        } else {
            Err(CommandError::AlreadyStarted(id.clone()))
        }
    }

    fn signal(&self, id: ContainerId, code: i32) {
        match self.instance(&id) {
            Some(instance) => instance.signal(code),
            None => self.emit(absent_exit(id)),
        }
    }

    fn probe(
        &self,
        id: &ContainerId,
        action: ProbeAction,
        timeout: Duration,
    ) -> BoxFuture<'static, ProbeResult> {
        let Some(instance) = self.instance(id) else {
            return Box::pin(ready(ProbeResult::Error(not_found(id).to_string())));
        };
        if let ProbeAction::Exec { command } = action {
            return Box::pin(exec::probe(run_command(&instance, command), timeout));
        }
        Box::pin(async move {
            let connect = |host: Option<&str>, port| match host {
                Some(host) => instance.environment.host.connect(
                    &instance.spec.id.pod,
                    Destination {
                        host: host.to_owned(),
                        port,
                    },
                ),
                None => instance.ports.connect(port, None, None),
            };
            coracle_probe::probe(&connect, instance.sandbox.address, action, timeout).await
        })
    }

    fn open_port(&self, spec: &StreamSpec, reset: Option<ResetFlag>) -> Connecting {
        let (StreamSpec::Port { pod, port, .. } | StreamSpec::Datagrams { pod, port, .. }) = spec;
        match (spec, self.pod(pod)) {
            (StreamSpec::Port { from, .. }, Some(found)) => {
                found.ports.connect(*port, *from, reset)
            }
            _ => Box::pin(ready(Err(OpenError::refused(format!(
                "pod {pod} port {port}: connect: connection refused"
            ))))),
        }
    }

    fn open_session(&self, spec: &SessionSpec) -> Result<coracle_runtime::Session, OpenError> {
        let mut instances = self
            .pod(&spec.pod)
            .into_iter()
            .flat_map(|pod| pod.instances());
        let instance = instances
            .find(|instance| instance.spec.id.container == spec.container && instance.is_running());
        let instance = instance.ok_or_else(|| {
            OpenError::other(format!("container not found ({:?})", spec.container))
        })?;
        match &spec.kind {
            SessionKind::Attach => Err(OpenError::other(
                "nothing can attach to a function: use `kubectl logs -f`",
            )),
            SessionKind::Exec(_) if spec.stdin || spec.tty => Err(OpenError::other(
                "a function's commands have no input and no terminal: leave out -i and -t",
            )),
            SessionKind::Exec(command) => Ok(exec::session(
                run_command(&instance, command.clone())?,
                spec,
            )),
        }
    }
}

/// Runs a command through the function's handler, in a task of the container. Dropping the returned
/// future cancels the command.
fn run_command(instance: &Arc<Instance>, command: Vec<String>) -> Result<exec::Running, OpenError> {
    let missing = || {
        OpenError::other(
            "the container is a function of the host, and has set no handler with `on_exec`",
        )
    };
    let handler = instance.exec.lock().clone().ok_or_else(missing)?;
    let (mut sender, receiver) = oneshot::channel();
    instance.spawn(Box::pin(async move {
        // A panic in the handler fails only this command, not the container.
        tokio::select! {
            biased;
            () = sender.closed() => {}
            ran = caught(async move { (handler.0)(command).await }) => {
                drop(sender.send(ran.unwrap_or_else(|panic| Err(ExecError::Panicked(panic)))));
            }
        }
    }));
    Ok(Box::pin(async move {
        receiver.await.unwrap_or(Err(ExecError::ContainerExited))
    }))
}

/// Starts a task that executes commands until its queue or the runtime is dropped.
fn spawn_queue(threads: &Handle, runtime: Weak<FunctionRuntime>) -> Queue {
    let (queue, mut commands) = mpsc::unbounded_channel();
    threads.spawn(async move {
        while let Some((command, runtime)) = commands.recv().await.zip(runtime.upgrade()) {
            // The future is large, and most pods are idle.
            Box::pin(runtime.execute(command)).await;
        }
    });
    queue
}

/// Returns the pod whose runtime should handle a command, or `None` for a node-level command.
fn pod_of(command: &RuntimeCommand) -> Option<&Uid> {
    match command {
        RuntimeCommand::CreateSandbox(Sandbox { pod, .. })
        | RuntimeCommand::RemoveSandbox(pod)
        | RuntimeCommand::MeasureStorage(pod)
        | RuntimeCommand::WriteVolume { pod, .. } => Some(pod),
        RuntimeCommand::CreateContainer(spec) => Some(&spec.id.pod),
        RuntimeCommand::StartContainer(id)
        | RuntimeCommand::ResizeContainer(id, _)
        | RuntimeCommand::StopContainer(id)
        | RuntimeCommand::KillContainer(id)
        | RuntimeCommand::RemoveContainer(id)
        | RuntimeCommand::Probe { container: id, .. } => Some(&id.pod),
        RuntimeCommand::ListExisting
        | RuntimeCommand::PullImage { .. }
        | RuntimeCommand::ListImages
        | RuntimeCommand::RemoveImage(_)
        | RuntimeCommand::RemoveCoreDumps
        | RuntimeCommand::Stats
        | RuntimeCommand::MeasureClaims { .. } => None,
    }
}

fn not_found(id: &ContainerId) -> CommandError {
    CommandError::ContainerNotFound(id.clone())
}

/// Returns the owner of a pod's work, or of the runtime's own.
fn charged_for(pod: Option<&Pod>) -> Owner {
    match pod {
        Some(pod) => owner_of(&pod.sandbox),
        None => Owner::new("runtime", "", "function"),
    }
}

/// Runs the file operations of a command.
async fn blocking<T: Send + 'static>(
    environment: &Environment,
    pod: Option<&Pod>,
    work: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
) -> Result<T, CommandError> {
    environment.blocking(&charged_for(pod), work).await?
}

impl Runtime for FunctionRuntime {
    fn command(&self, command: RuntimeCommand) {
        // Register the pod now, so that the next command for it is routed here even while this one
        // is still queued.
        if let RuntimeCommand::CreateSandbox(
            sandbox @ Sandbox {
                runtime: RuntimeKind::Function,
                ..
            },
        ) = &command
        {
            self.pods
                .lock()
                .entry(sandbox.pod.clone())
                .or_insert_with(|| {
                    let ports = Arc::new(Ports::new(sandbox.address));
                    let mut node_files = NodeFiles::default();
                    node_files.open = OpenFiles::new(owner_of(sandbox));
                    let sandbox = Arc::new(sandbox.clone());
                    Arc::new(Pod {
                        sandbox,
                        queue: spawn_queue(&self.environment.threads, self.this.clone()),
                        ports,
                        node_files: Mutex::new(node_files),
                        containers: Mutex::default(),
                    })
                });
        }
        if let Some(other) = self.other_for(&command) {
            return other.command(command);
        }
        let pod = pod_of(&command).and_then(|pod| self.pod(pod));
        let queue = pod.as_ref().map_or(&self.queue, |pod| &pod.queue);
        // A queue's task lives as long as the queue.
        drop(queue.send(command));
    }

    fn open(&self, spec: StreamSpec) -> Connecting {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = &spec;
        match self.other_of(pod) {
            Some(other) => other.open(spec),
            None => self.open_port(&spec, None),
        }
    }

    fn open_resettable(&self, spec: StreamSpec, reset: ResetFlag) -> Connecting {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = &spec;
        match self.other_of(pod) {
            Some(other) => other.open_resettable(spec, reset),
            None => self.open_port(&spec, Some(reset)),
        }
    }

    fn serve(&self, spec: &StreamSpec, client: ByteStream) -> Result<Serving, ByteStream> {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = spec;
        match self.other_of(pod) {
            Some(other) => other.serve(spec, client),
            None => Err(client),
        }
    }

    fn responder(&self, spec: &StreamSpec) -> Option<Responder> {
        let (StreamSpec::Port { pod, .. } | StreamSpec::Datagrams { pod, .. }) = spec;
        self.other_of(pod)?.responder(spec)
    }

    fn is_busy(&self, pod: &Uid) -> bool {
        self.other_of(pod).is_some_and(|other| other.is_busy(pod))
    }

    fn session(&self, spec: SessionSpec) -> Opening {
        match self.other_of(&spec.pod) {
            Some(other) => other.session(spec),
            None => Box::pin(ready(self.open_session(&spec))),
        }
    }

    fn pods_with_fuse(&self) -> Vec<Uid> {
        let other = self.other.as_ref();
        other.map_or_default(|other| other.pods_with_fuse())
    }

    fn pause(&self, pod: &Uid) -> Pausing {
        if let Some(other) = self.other_of(pod) {
            return other.pause(pod);
        }
        let instances = self.pod(pod).as_deref().map(Pod::instances);
        let instances = instances.unwrap_or_default();
        Gate::pause(instances.iter().map(|it| Arc::clone(&it.gate)))
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let instances = self.instances();
            // Once the map is empty, no queued command can find its pod, so nothing else starts.
            self.pods.lock().clear();
            join_all(instances.iter().map(|instance| instance.remove())).await;
            if let Some(other) = &self.other {
                other.shutdown().await;
            }
        })
    }
}

impl Drop for FunctionRuntime {
    fn drop(&mut self) {
        for instance in self.instances() {
            instance.end(Exit::of(Exit::KILLED));
        }
    }
}

#[cfg(test)]
mod tests;
