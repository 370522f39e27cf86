//! The runtime itself: its threads, its dispatcher, and the image API.

pub(crate) mod check;
#[cfg(feature = "diagnostics")]
mod diagnostics;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Uid;
use coracle_api::annotations::interfaces::ImageImports;
use coracle_api::cluster::images::is_dev_image;
use coracle_base::Collect as _;
use coracle_disk::directories;
use coracle_images::{Fetcher, Image, ImageDetails, ImageStore, Importer, Incoming, Source};
use coracle_os::names::unique_prefix;
use coracle_os::task::{InlineGuard, spawn_blocking};
use coracle_runtime::budget::{Owner, Resource, share_of};
use coracle_runtime::{
    ByteStream, Connecting, ContainerId, FaultTarget, Gate, HttpUsage, ImageError, LOOKUPS_MAX,
    OpenError, Opening, Pausing, ResetFlag, Responder, Runtime, RuntimeCommand, RuntimeError,
    RuntimeEvent, RuntimeHost, Serving, SessionSpec, StreamSpec, canonical_image_name,
};
use coracle_sandbox::in_memory::{self, MemoryDir};
use coracle_sandbox::virtual_disk::NodeDisk;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::mpsc;

use crate::absent::absent;
use crate::calls::callee::{Candidate, LibraryContainer};
use crate::calls::run::Attempt;
use crate::compiler::binary::code_size;
use crate::cpu::lazy_pool::LazyPool;
use crate::cpu::placement::{Inline, Spawner};
use crate::cpu::shutdown;
use crate::cpu::slices::Slicing;
use crate::cpu::ticker::{Ticker, WITH_FILES_MAX};
use crate::error::Error;
use crate::exec::session;
use crate::interfaces::Interfaces;
use crate::interfaces::builtin;
use crate::network::{Arrival, Side, Visit};
#[cfg(feature = "diagnostics")]
use crate::observe::core_dump::CoreDumps;
use crate::options::{Placement, WasmOptions};
use crate::pod::PodWorker;
use crate::pod::probe;
use crate::pod::probe::Target;
use crate::pod::running::Running;
use crate::programs::engine::Engines;
use crate::programs::{Compiler, LARGE};
use crate::shared::{Imports, PullRequest, Shared, disk_use};
use crate::termination::TerminationRequest;

/// Threads for commands, connections and probes; guests have their own.
const IO_THREADS: usize = 2;
/// How long their blocking threads stay. With tokio's default, periodic work would keep one alive.
const IO_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// The blocking threads in each pool that no pod can take. They compile, and read and write the
/// node's own files.
const OWN_THREADS_MAX: u64 = 32;
/// The threads on which the node prepares, serves and removes the files of pods.
const FILE_THREADS_MAX: u64 = 64;
/// The threads of the built-in tools, such as the `tar` of `kubectl cp`.
const TOOL_THREADS_MAX: u64 = 64;
/// Each pool has a thread for every slot of the budgets, so work that has a slot never waits for
/// another namespace. Threads start on demand.
const BLOCKING_THREADS_MAX: usize =
    (OWN_THREADS_MAX + FILE_THREADS_MAX + TOOL_THREADS_MAX + LOOKUPS_MAX) as usize;
/// The upper limit on `max_instances`. The instances' reservations must fit in a process's 47-bit
/// address space.
const MAX_INSTANCES: u32 = 10_000;
/// The minimum and maximum size of a guest's stack, in bytes.
const STACK_BYTES_MIN: usize = 256 << 10;
const STACK_BYTES_MAX: usize = 256 << 20;
/// The pods' copies of images may take the disk's size divided by this.
const IMAGE_COPIES_DIVISOR: u64 = 2;
/// The pods' volumes in memory may take the memory for guests divided by this.
const MEMORY_VOLUMES_DIVISOR: u64 = 2;

const FILE_THREADS: Resource = Resource::counted("file threads");
const TOOL_THREADS: Resource = Resource::counted("tool threads");
const IMAGE_COPIES: Resource = Resource::bytes("unpacked images");
const MEMORY_VOLUMES: Resource = Resource::bytes("volumes in memory");

/// The Wasm runtime.
///
/// It starts its own threads and needs no surrounding async runtime, unless it runs inline.
/// Dropping it terminates every guest. The runtime keeps its host alive, so a host should hold the
/// runtime through a weak reference, or neither will ever be dropped.
pub struct WasmRuntime {
    shared: Arc<Shared>,
    pods: Pods,
    running: Arc<Running>,
    /// The runtime's thread pools for I/O and services. `None` if it runs inline.
    threads: Option<[tokio::runtime::Runtime; 2]>,
    _inline_guard: Option<InlineGuard>,
    /// The temporary state directory, if any. It is owned here so that it is deleted with the
    /// runtime, not with the last task that uses it.
    temporary: Option<tempfile::TempDir>,
    /// Owned here for the same reason. `None` under virtual time, or without a state directory.
    memory_dir: Option<MemoryDir>,
}

/// The queues of the pods' workers. They can be unbounded because the agent waits for replies
/// before it sends more. Commands are boxed, because even an empty queue allocates space for 32 of
/// them.
type Pods = Arc<Mutex<BTreeMap<Uid, mpsc::UnboundedSender<Box<RuntimeCommand>>>>>;

impl fmt::Debug for WasmRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WasmRuntime")
            .field("shared", &self.shared)
            .finish_non_exhaustive()
    }
}

impl WasmRuntime {
    /// Opens the state directory and starts the threads. This reads files, but compiles nothing.
    pub fn new(options: WasmOptions, host: Arc<dyn RuntimeHost>) -> Result<Arc<Self>, Error> {
        let stack = usize::try_from(options.stack_bytes).ok();
        let stack = stack.filter(|bytes| (STACK_BYTES_MIN..=STACK_BYTES_MAX).contains(bytes));
        let stack = stack.ok_or(Error::Stack(options.stack_bytes))?;
        let interfaces = Interfaces::new(builtin::interfaces(), options.interfaces.clone())
            .map_err(Error::Interface)?;
        let virtual_dir = options.virtual_disk.as_ref().map(NodeDisk::directory);
        let given_dir = options.state_dir.as_deref().or(virtual_dir);
        let temporary = create_state_dir(given_dir)?;
        let temporary_dir = temporary.as_ref().map(tempfile::TempDir::path);
        let state = given_dir.or(temporary_dir);
        let scratch_dir = |name: &str| state.map(|dir| empty_dir(dir.join(name))).transpose();
        let images = match options.images.clone() {
            Some(images) => images,
            None => Arc::new(ImageStore::open(
                options.state_dir.as_ref().map(|dir| dir.join("images")),
                options.builtin_images.clone(),
            )?),
        };
        let compiled = options.state_dir.as_ref().map(|dir| dir.join("compiled"));
        if let Some(dir) = &compiled {
            directories::create_private_dir(dir).map_err(Error::io("create", dir))?;
        }
        let pods_dir = match &options.virtual_disk {
            Some(disk) => Some(disk.pods_dir()),
            None => state.map(|dir| dir.join("pods")),
        };
        if let Some(dir) = &pods_dir {
            directories::create_private_dir(dir).map_err(Error::io("create", dir))?;
        }
        let memory_dir = state
            .filter(|_| matches!(options.placement, Placement::Threads))
            .map(|dir| dir.join("memory"))
            .map(|dir| MemoryDir::temporary(dir.clone()).map_err(Error::io("create", &dir)))
            .transpose()?;
        // A full `tmpfs` would keep every new pod from getting its Secrets.
        let tmpfs = memory_dir.as_ref().and_then(|_| in_memory::root());
        let tmpfs_share = tmpfs.map_or(u64::MAX, |dir| share_of(disk_use(dir).capacity));
        let memory_volumes_max = tmpfs_share.min(options.memory.limit() / MEMORY_VOLUMES_DIVISOR);
        let unloaded_dir = scratch_dir("unloaded")?;
        let budgets = host.budgets();
        let disk = pods_dir.as_deref().map_or_default(disk_use);
        // The machine's disk must not decide what a node does under virtual time.
        let disk_bytes = match (&options.placement, disk.capacity) {
            (Placement::Inline { .. }, _) | (_, 0) => u64::MAX,
            (Placement::Threads, capacity) => capacity,
        };
        let copies_max = disk_bytes / IMAGE_COPIES_DIVISOR;
        let fetcher = match (options.registries.clone(), &options.placement) {
            (Some(registries), Placement::Threads) => {
                // Downloads in progress must be on the same file system as the images.
                let downloads = scratch_dir("fetching")?;
                // No pod could get a copy of a larger image.
                let files_max = share_of(copies_max);
                downloads.map(|dir| Fetcher::new(registries, dir).with_files_max(files_max))
            }
            _ => None,
        };
        let (slicing, inline) = match options.placement {
            Placement::Threads => (
                Slicing::Ticks(
                    Ticker::start(options.guest_threads.max(1)).map_err(Error::Threads)?,
                ),
                None,
            ),
            Placement::Inline { wall, seed } => {
                let mut inline = Inline::new(wall, seed);
                inline.shuffles_guests = options.shuffles_guests;
                inline.cpu_speed = options.cpu_speed;
                (Slicing::Fuel, Some(inline))
            }
        };
        let mut engines = Engines::new(
            options.max_instances.clamp(1, MAX_INSTANCES),
            stack,
            slicing.clone(),
            interfaces,
        );
        let mut inline_guard = None;
        if inline.is_some() {
            inline_guard = Some(InlineGuard::new(&current_runtime()?));
            engines.share_within_process();
        }
        let engines = Arc::new(engines);
        let instances = engines.instances();
        budgets.add_part(&instances);
        slicing.list_in(&budgets);
        let threads = match &inline {
            None => Some(threads(options.guest_threads).map_err(Error::Threads)?),
            Some(_) => None,
        };
        let [io, services] = if let Some(threads) = &threads {
            threads
                .each_ref()
                .map(|threads| Spawner::on(threads.handle()))
        } else {
            let beside = Spawner::beside(current_runtime()?);
            [beside.clone(), beside]
        };
        // Other guests get a pool of their own, so that a service's clients do not wait for them.
        let guests = threads
            .is_some()
            .then(|| guest_pool("coracle-guest", options.guest_threads));
        let guests = LazyPool::new(guests, services.clone());
        #[cfg(feature = "diagnostics")]
        let core_dumps = match &inline {
            None => scratch_dir("coredumps")?
                .map(|dir| CoreDumps::new(dir, disk_bytes, &budgets, Arc::clone(&options.memory))),
            Some(_) => None,
        };
        budgets.add(options.memory.clone());
        budgets.add(Arc::new(options.memory.spare.clone()));
        let shared = Arc::new(Shared {
            host,
            images: Arc::clone(&images),
            fetcher,
            pull_slots: coracle_images::pull_slots(&budgets),
            image_copies: budgets.of(IMAGE_COPIES, copies_max),
            memory_volumes: budgets.of(MEMORY_VOLUMES, memory_volumes_max),
            compiler: Arc::new(Compiler::new(
                compiled,
                unloaded_dir,
                images,
                engines,
                &options,
                &budgets,
            )),
            slicing,
            inline,
            services,
            guests,
            io: io.clone(),
            instances,
            file_threads: budgets.part(FILE_THREADS, FILE_THREADS_MAX),
            tool_threads: budgets.part(TOOL_THREADS, TOOL_THREADS_MAX),
            memory: options.memory,
            network: Arc::default(),
            symbolizer: Arc::default(),
            pods_dir,
            pods_dir_in_memory: memory_dir.as_ref().map(MemoryDir::pods),
            virtual_disk: options.virtual_disk,
            volumes: options.volumes,
            disk_usage: Mutex::default(),
            builtin_names: options.builtin_names,
            imports: Imports::default(),
            tracer: options.tracer,
            fuel_recorder: options.fuel_recorder,
            usage_observer: options.usage_observer,
            #[cfg(feature = "diagnostics")]
            core_dumps: core_dumps.map(Arc::new),
        });
        io.spawn(shared.compiler.unload_idle());
        Ok(Arc::new(Self {
            shared,
            pods: Pods::default(),
            running: Arc::default(),
            threads,
            _inline_guard: inline_guard,
            temporary,
            memory_dir,
        }))
    }

    /// Returns the directory that holds the images and the pods' files. It is temporary unless the
    /// options specify one, and `None` if the machine has no writable temporary directory.
    pub fn state_dir(&self) -> Option<&Path> {
        self.shared.pods_dir.as_deref()?.parent()
    }

    /// Kills the running containers of a pod, whose guests execute no further instruction. Returns
    /// whether it had any. This applies only to an inline runtime.
    pub fn crash_pod(&self, target: &FaultTarget) -> bool {
        let mut has_found = false;
        for container in self.running.containers() {
            if let Some(pod) = &container.account.virtual_pod
                && pod.target == *target
            {
                pod.crash();
                container.end(TerminationRequest::Kill);
                has_found = true;
            }
        }
        has_found
    }

    /// Closes all ports and, if the runtime is inline, stops all its tasks and guests at once. No
    /// exit is reported, and the runtime is of no further use.
    pub fn halt(&self) {
        // A call may still find a container, and start a guest that the spawner does not know yet.
        for container in self.running.containers() {
            if let Some(pod) = &container.account.virtual_pod {
                pod.crash();
            }
        }
        self.shared.network.close();
        self.shared.io.end();
    }

    /// Imports an image into the store. `bytes` may be a module or component in binary or text
    /// format, or an archive of a WebAssembly image. The image can be used immediately, and a large
    /// command or service starts compiling right away.
    ///
    /// This blocks on disk I/O. It fails if the name is invalid, the bytes are not valid
    /// WebAssembly, they use a proposal that is not among the
    /// [`PROPOSALS`](coracle_images::PROPOSALS), or they exceed
    /// [`IMAGE_SIZE_MAX`](coracle_images::IMAGE_SIZE_MAX), and if the node cannot spare the memory
    /// for parsing them.
    pub fn import(&self, name: &str, bytes: &[u8]) -> Result<Image, coracle_images::Error> {
        self.import_from(name, bytes.into())
    }

    /// Like [`Self::import`], also for what [`Self::receive`] has put into a file.
    pub fn import_from(
        &self,
        name: &str,
        source: Source<'_>,
    ) -> Result<Image, coracle_images::Error> {
        let loan = self.shared.memory.spare.loan(&Owner::image(name));
        let on_readable = |image: &Image| {
            if self.threads.is_some() && (is_dev_image(name) || code_size(&source) >= LARGE) {
                self.shared.compile_ahead(image.clone());
            }
        };
        self.change_image(name, |images| {
            let import =
                |importer: Importer<'_>| images.import_with(name, source, importer, on_readable);
            self.shared.compiler.with_importer(&loan, import)
        })
    }

    /// Prepares to receive an image, whose sender may have announced its size.
    pub fn receive(&self, name: &str, size: Option<u64>) -> Incoming {
        let loan = self.shared.memory.spare.loan(&Owner::image(name));
        self.images().receive(name, size, loan)
    }

    /// Starts compiling an image that a container may soon need, unless it is compiled already or
    /// the store has no such name. Any error is reported when a container is created from it.
    pub fn compile_ahead(&self, name: &str) {
        if let Some(image) = self.images().find(name) {
            self.shared.compile_ahead(image);
        }
    }

    /// Runs a change to the image with this name. It then forgets the previous image's program, unless
    /// the store still has its digest, and reports any change in the imports.
    fn change_image<T>(&self, name: &str, change: impl FnOnce(&ImageStore) -> T) -> T {
        let images = self.images();
        let Ok(canonical) = canonical_image_name(name) else {
            // The store explains what is wrong with the name.
            return change(images);
        };
        let previous = images.find(&canonical);
        let outcome = change(images);
        if let Some(previous) = previous {
            self.shared.compiler.forget_if_orphan(&previous.digest);
        }
        self.shared.report_imports_of(canonical);
        outcome
    }

    /// Returns the host interfaces that the images import, or `None` if finding out needs disk I/O.
    /// [`RuntimeEvent::ImageImports`] reports them later.
    pub fn builtin_imports(&self) -> Option<ImageImports> {
        self.shared
            .images
            .named()
            .is_empty()
            .then(|| self.shared.image_imports())
    }

    /// Finds a running library container in a pod: the one with this name or, without a name, the
    /// pod's only library.
    ///
    /// # Errors
    ///
    /// Returns [`Attempt::Refused`] while no such container is running, and a permanent error if
    /// the choice is invalid or ambiguous.
    pub fn library<T>(
        &self,
        pod: &Uid,
        container: Option<&str>,
    ) -> Result<LibraryContainer, Attempt<T>> {
        let running = self.running.in_pod(pod);
        let candidates = running.iter().map(|it| Candidate {
            name: &it.container.id().container,
            library: it.library.as_ref(),
        });
        LibraryContainer::find(&self.shared, candidates.collect(), container)
    }

    /// Returns the current request counts of the running containers that have had an HTTP request.
    pub fn http_usage(&self) -> BTreeMap<ContainerId, HttpUsage> {
        let running = self.running.containers();
        let counts = running.iter().filter_map(|container| {
            let usage = container.observer().requests.usage()?;
            Some((container.id().clone(), usage))
        });
        counts.collect_map()
    }

    /// Returns whether an imported or built-in image has this name.
    pub fn has(&self, name: &str) -> bool {
        canonical_image_name(name).is_ok_and(|name| self.shared.images.find(&name).is_some())
    }

    /// The node's store, for reading. Changes go through [`Self::import`] and [`Self::remove`].
    pub fn images(&self) -> &Arc<ImageStore> {
        &self.shared.images
    }

    /// Lists the imported images by name, excluding built-in ones.
    pub fn list(&self) -> Vec<Image> {
        self.shared.images.list()
    }

    /// Returns the details of any image, including pulled and built-in ones, or `None` if no image
    /// has this name.
    pub fn inspect(&self, name: &str) -> Result<Option<ImageDetails>, coracle_images::Error> {
        self.shared.compiler.inspect(name)
    }

    /// Removes an image from the store, and returns whether it was there. Running containers are
    /// not affected, and the image's machine code stays for as long as there is room for it.
    pub fn remove(&self, name: &str) -> Result<bool, coracle_images::Error> {
        let canonical = canonical_image_name(name).ok();
        if let Some(image) = canonical.and_then(|name| self.images().find(&name)) {
            self.shared.compiler.keep_optimizing(&image);
        }
        self.change_image(name, |images| images.remove(name))
    }

    fn enter(&self, spec: &StreamSpec, arrival: Arrival) -> Option<Box<dyn Visit>> {
        let StreamSpec::Port { pod, port, from } = spec else {
            return None;
        };
        self.shared
            .network
            .enter(pod, *port, Side::of(*from), *from, arrival)
    }

    fn emit(&self, event: RuntimeEvent) {
        self.shared.host.event(event);
    }

    /// Sends a command to its pod's worker. The worker starts with the sandbox, and exits when the
    /// pod is gone.
    fn dispatch(&self, pod: Uid, command: RuntimeCommand) {
        // `RemoveSandbox` also starts a worker, because the pod's directory may exist without one.
        let starts = matches!(
            command,
            RuntimeCommand::CreateSandbox(_) | RuntimeCommand::RemoveSandbox(_)
        );
        let mut pods = self.pods.lock();
        match pods.entry(pod) {
            // A worker removes its queue under this same lock, so any queue in the map is still
            // being served.
            Entry::Occupied(queue) => drop(queue.get().send(Box::new(command))),
            Entry::Vacant(vacant) if starts => {
                let uid = vacant.key().clone();
                let (sender, receiver) = mpsc::unbounded_channel();
                let _ = sender.send(Box::new(command));
                vacant.insert(sender);
                let worker = PodWorker::new(
                    Arc::clone(&self.shared),
                    Arc::clone(&self.running),
                    uid.clone(),
                );
                self.shared
                    .io
                    .spawn(work(Arc::clone(&self.pods), uid, worker, receiver));
            }
            Entry::Vacant(_) => {
                drop(pods);
                if let Some(reply) = absent(command) {
                    self.emit(reply);
                }
            }
        }
    }
}

async fn work(
    pods: Pods,
    uid: Uid,
    mut worker: PodWorker,
    mut queue: mpsc::UnboundedReceiver<Box<RuntimeCommand>>,
) {
    let mut backlog = VecDeque::new();
    while let Some(command) = next_command(&mut backlog, &mut queue).await {
        let owner = worker.owner().clone();
        // Boxed, so that an idle pod does not reserve space for a command's future.
        let mut executing = Box::pin(worker.execute(*command));
        // A removal must not wait for the pull or the compilation of an earlier command.
        loop {
            tokio::select! {
                biased;
                () = &mut executing => break,
                Some(later) = queue.recv() => {
                    if matches!(*later, RuntimeCommand::RemoveSandbox(_)) {
                        owner.end();
                    }
                    backlog.push_back(later);
                }
            }
        }
        drop(executing);
        let mut pods = pods.lock();
        if worker.is_gone() && backlog.is_empty() && queue.is_empty() {
            pods.remove(&uid);
            return;
        }
    }
}

async fn next_command<T>(
    backlog: &mut VecDeque<T>,
    queue: &mut mpsc::UnboundedReceiver<T>,
) -> Option<T> {
    match backlog.pop_front() {
        Some(command) => Some(command),
        None => queue.recv().await,
    }
}

/// Returns the caller's tokio runtime, which must be a `current_thread` runtime.
fn current_runtime() -> Result<Handle, Error> {
    let handle = Handle::try_current().ok();
    handle
        .filter(|handle| handle.runtime_flavor() == RuntimeFlavor::CurrentThread)
        .ok_or(Error::NotInline)
}

/// Prepares a directory for files that last only as long as the runtime. Anything that a previous
/// process left there is deleted.
fn empty_dir(dir: PathBuf) -> Result<PathBuf, Error> {
    // Empty the directory rather than recreate it, which could fail on a full disk.
    directories::create_private_dir(&dir).map_err(Error::io("create", &dir))?;
    let remove = |entry: std::fs::DirEntry| {
        if entry.file_type()?.is_dir() {
            return directories::remove_dir(&entry.path());
        }
        match std::fs::remove_file(entry.path()) {
            // An earlier runtime of this process may still be deleting its files.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    };
    let emptied = std::fs::read_dir(&dir)
        .and_then(|mut entries| entries.try_for_each(|entry| remove(entry?)));
    emptied.map_err(Error::io("empty", &dir))?;
    Ok(dir)
}

/// Creates the given state directory. Without one, returns a temporary directory if the machine
/// allows any.
fn create_state_dir(dir: Option<&Path>) -> Result<Option<tempfile::TempDir>, Error> {
    if let Some(dir) = dir {
        directories::create_private_dir(dir).map_err(Error::io("create", dir))?;
        return Ok(None);
    }
    match tempfile::TempDir::with_prefix(unique_prefix("coracle")) {
        Ok(temporary) => Ok(Some(temporary)),
        Err(error) if coracle_os::disk::is_unwritable(&error) => {
            tracing::warn!(%error, "no temporary directory: pods get no files and pull no images");
            Ok(None)
        }
        Err(error) => Err(Error::io("create a directory in", std::env::temp_dir())(
            error,
        )),
    }
}

/// Starts the thread pools for IO and for services.
fn threads(guest_threads: usize) -> std::io::Result<[tokio::runtime::Runtime; 2]> {
    let io = Builder::new_multi_thread()
        .worker_threads(IO_THREADS)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(IO_KEEP_ALIVE)
        .thread_name("coracle-wasm")
        .enable_all()
        .build()?;
    Ok([io, guest_pool("coracle-service", guest_threads).build()?])
}

fn guest_pool(name: &str, threads: usize) -> Builder {
    let mut pool = Builder::new_multi_thread();
    pool.worker_threads(threads.max(1))
        // A guest with files has its own thread.
        .max_blocking_threads(WITH_FILES_MAX + BLOCKING_THREADS_MAX)
        .thread_name(name)
        .enable_all();
    pool
}

impl Runtime for WasmRuntime {
    fn command(&self, command: RuntimeCommand) {
        match command {
            // Wasm containers do not outlive their process, so none exist from an earlier run.
            RuntimeCommand::ListExisting => self.emit(RuntimeEvent::Existing(Vec::new())),
            RuntimeCommand::PullImage {
                pull,
                owner,
                image,
                policy,
                logins,
                ..
            } => {
                let shared = Arc::clone(&self.shared);
                self.shared.io.spawn(async move {
                    let request = PullRequest {
                        pull,
                        owner,
                        image: image.clone(),
                        policy,
                        logins,
                    };
                    // Pull in a separate task: a registry is untrusted input, and the node must get
                    // a reply even if the pull panics.
                    let pulling = Arc::clone(&shared);
                    let pulled =
                        coracle_os::task::spawn(async move { pulling.pull(request).await }).await;
                    let result = pulled.unwrap_or_else(|error| {
                        Err(ImageError::Pull(format!("the pull failed: {error}")))
                    });
                    shared.host.event(RuntimeEvent::ImageReady {
                        pull,
                        image,
                        result,
                    });
                });
            }
            RuntimeCommand::ListImages => {
                self.shared.report_imports();
                let shared = Arc::clone(&self.shared);
                self.shared.io.spawn_blocking(move || {
                    let (disk, images) = shared.stored();
                    shared.host.event(RuntimeEvent::Images { disk, images });
                });
            }
            RuntimeCommand::RemoveImage(id) => {
                let shared = Arc::clone(&self.shared);
                self.shared.io.spawn_blocking(move || {
                    let result = shared.remove_image(&id).map_err(RuntimeError::new);
                    shared.host.event(RuntimeEvent::ImageRemoved { id, result });
                });
            }
            RuntimeCommand::RemoveCoreDumps => {
                #[cfg(feature = "diagnostics")]
                self.remove_core_dumps_of(None);
            }
            RuntimeCommand::MeasureStorage(pod) => {
                let used = self
                    .shared
                    .disk_usage
                    .lock()
                    .get(&pod)
                    .map_or_default(|usage| usage.ephemeral());
                self.emit(RuntimeEvent::StorageMeasured { pod, used });
            }
            RuntimeCommand::MeasureClaims { pod, directories } => {
                // A pod of another runtime has no usage counters here, so its claims are measured
                // by walking them.
                let usage = self
                    .shared
                    .disk_usage
                    .lock()
                    .get(&pod)
                    .cloned()
                    .unwrap_or_default();
                let host = Arc::clone(&self.shared.host);
                let measure = move || {
                    let used = usage.claims(&directories);
                    host.event(RuntimeEvent::ClaimsMeasured { pod, used });
                };
                let threads = self.shared.file_threads.clone();
                self.shared.io.spawn(async move {
                    // A namespace must not escape eviction by using up its own threads.
                    let owner = Owner::new("runtime", "", "wasm");
                    spawn_blocking(threads.charged(&owner, measure).await);
                });
            }
            RuntimeCommand::Stats => {
                // The node asks with each heartbeat, so the dumps need no timer of their own.
                #[cfg(feature = "diagnostics")]
                if let Some(core_dumps) = &self.shared.core_dumps {
                    core_dumps.expire();
                }
                let running = self.running.containers();
                let usage = running.iter().map(|it| (it.id().to_string(), it.usage()));
                self.emit(RuntimeEvent::Stats(usage.collect_map()));
            }
            RuntimeCommand::Probe {
                id,
                container,
                address,
                action,
                timeout_millis,
            } => {
                let shared = Arc::clone(&self.shared);
                let running = Arc::clone(&self.running);
                let target = Target {
                    pod: container.pod,
                    container: container.container,
                    address,
                };
                self.shared.io.spawn(async move {
                    let timeout = Duration::from_millis(timeout_millis);
                    let result = probe::probe(&shared, &running, target, action, timeout).await;
                    shared.host.event(RuntimeEvent::Probed { id, result });
                });
            }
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
        self.shared.network.open_stream(spec, None)
    }

    fn open_resettable(&self, spec: StreamSpec, reset: ResetFlag) -> Connecting {
        self.shared.network.open_stream(spec, Some(reset))
    }

    fn serve(&self, spec: &StreamSpec, client: ByteStream) -> Result<Serving, ByteStream> {
        match self.enter(spec, Arrival::Stream) {
            Some(visit) => Ok(visit.serve(client)),
            None => Err(client),
        }
    }

    fn responder(&self, spec: &StreamSpec) -> Option<Responder> {
        Some(self.enter(spec, Arrival::Request)?.into_responder())
    }

    fn is_busy(&self, pod: &Uid) -> bool {
        let containers = self.running.in_pod(pod);
        containers
            .iter()
            .any(|it| !it.container.account.busy_instances.is_empty())
    }

    fn pause(&self, pod: &Uid) -> Pausing {
        let containers = self.running.in_pod(pod);
        Gate::pause(
            containers
                .iter()
                .map(|it| Arc::clone(&it.container.account.gate)),
        )
    }

    fn session(&self, spec: SessionSpec) -> Opening {
        let shared = Arc::clone(&self.shared);
        let running = Arc::clone(&self.running);
        let io = self.shared.io.clone();
        // Opening spawns tasks, which belong to this runtime regardless of the caller.
        Box::pin(async move {
            let open = async move {
                session::open(
                    &shared,
                    running.container(&spec.pod, &spec.container),
                    &spec,
                )
            };
            let opened = io.spawn(open).await;
            opened.unwrap_or_else(|error| {
                Err(OpenError::other(format!("the runtime failed: {error}")))
            })
        })
    }
}

impl Drop for WasmRuntime {
    fn drop(&mut self) {
        self.halt();
        self.shared.slicing.close();
        // Dropping a tokio runtime normally waits for its threads, and panics in an async context.
        if let Some([io, services]) = self.threads.take() {
            let mut pools = vec![services];
            pools.extend(self.shared.guests.take());
            shutdown::after_guests(pools, self.shared.slicing.clone(), shutdown::TIMEOUT);
            io.shutdown_background();
        }
        drop(self.memory_dir.take());
        if let Some(Err(error)) = self.temporary.take().map(tempfile::TempDir::close) {
            tracing::warn!(%error, "cannot remove a temporary directory");
        }
    }
}
