//! The images of the process's nodes, for `coracle image` and `Cluster::import_image`.

#[cfg(feature = "wasm")]
mod stores;

use std::collections::BTreeSet;

use coracle_api::cluster::images::ClusterImage;
use coracle_api::{Reason, Status};
use coracle_base::Timestamp;
use coracle_engine::member_controller::ImportTimes;
pub use coracle_routes::types::{ImageDetails, ImageRecord};

#[cfg(feature = "wasm")]
use crate::image_copies::notes::FetchNotes;

/// A WebAssembly image that a cluster's nodes have from the start.
#[derive(Clone, Debug)]
pub struct Image {
    /// The name that pods use in `image`.
    pub name: String,
    /// The module or component, binary or text.
    pub bytes: std::sync::Arc<[u8]>,
}

/// The maximum size of an imported image, in bytes.
pub const IMAGE_BYTES_MAX: usize = 256 << 20;
/// The maximum size of a container image archive that is passed to Docker, in bytes.
pub const ARCHIVE_BYTES_MAX: u64 = 32 << 30;
/// The number of leading bytes needed to recognize an archive.
pub const ARCHIVE_HEAD_BYTES: usize = 262;
/// The magic numbers of gzip, bzip2, xz and zstd. Docker decompresses these formats itself.
const COMPRESSED: [&[u8]; 4] = [
    &[0x1f, 0x8b],
    b"BZh",
    &[0xfd, b'7', b'z', b'X', b'Z', 0],
    &[0x28, 0xb5, 0x2f, 0xfd],
];

/// Returns whether a file that starts with `head` is an archive like those of `docker save` and
/// skopeo.
pub fn is_archive(head: &[u8]) -> bool {
    head.get(257..ARCHIVE_HEAD_BYTES) == Some(b"ustar")
        || COMPRESSED.iter().any(|magic| head.starts_with(magic))
}

/// The cause in the status of an import whose bytes are unusable.
const INVALID_PROGRAM: &str = "InvalidProgram";

/// Returns whether an import failed because of its bytes, and not because of the node or the name.
pub fn is_invalid_program(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == INVALID_PROGRAM)
}

/// Returns whether a file is an archive without a WebAssembly image, which only Docker can load.
pub fn is_for_docker(file: &[u8]) -> bool {
    #[cfg(feature = "wasm")]
    if coracle_images::is_wasm_archive(file) {
        return false;
    }
    is_archive(file)
}

/// Merges the local images with the cluster's imported ones, which take precedence.
pub fn with_imported(
    mut local: Vec<ImageRecord>,
    imported: Vec<(String, ClusterImage)>,
) -> Vec<ImageRecord> {
    let names: BTreeSet<&str> = imported.iter().map(|(name, _)| name.as_str()).collect();
    local.retain(|record| {
        let name = coracle_runtime::canonical_image_name(&record.name).unwrap_or_default();
        !names.contains(name.as_str())
    });
    local.extend(imported.into_iter().map(|(_, image)| {
        ImageRecord {
            nodes: image.holders().map(str::to_owned).collect(),
            runtime: if image.version.architecture.is_some() {
                "docker"
            } else {
                "wasm"
            }
            .to_owned(),
            name: image.version.name,
            digest: image.version.digest,
            size: image.version.size,
            created: image.version.created.rfc3339(),
        }
    }));
    local.sort_by(|a, b| (&b.runtime, &a.name).cmp(&(&a.runtime, &b.name)));
    local
}

#[cfg(feature = "wasm")]
mod wasm {
    use std::collections::{BTreeMap, BTreeSet};
    use std::io;
    use std::path::PathBuf;
    use std::sync::{Arc, OnceLock};

    use bytes::Bytes;
    use coracle_images::{ImageStore, Received, Registries};
    use coracle_member_handle::{Error, ErrorKind};
    use coracle_runtime::{FaultTarget, RuntimeHost, canonical_image_name};
    use coracle_runtime_wasm::{Interface, NodeMemory, Placement, WasmOptions, WasmRuntime};
    use coracle_sandbox::virtual_disk::NodeDisk;
    use futures_util::stream::BoxStream;
    use futures_util::{Stream, TryStreamExt as _};
    use parking_lot::RwLock;

    use super::{
        Image, ImageDetails, ImageRecord, ImportTimes, Reason, Status, Timestamp, no_docker,
        no_store,
    };
    use crate::image_copies::store::Store;

    /// The `runtime` value in the records of WebAssembly images.
    const STORE: &str = "wasm";

    /// The image stores of the nodes that run WebAssembly, by node name. An import goes to all of
    /// them.
    #[derive(Debug, Default)]
    pub struct Images {
        runtimes: RwLock<BTreeMap<String, Arc<WasmRuntime>>>,
        #[cfg(feature = "docker")]
        docker: RwLock<BTreeMap<String, Arc<coracle_runtime_docker::DockerRuntime>>>,
        builtin: OnceLock<Vec<ImageRecord>>,
        /// The stores that nodes under virtual time keep while they are down.
        retained: RwLock<BTreeMap<String, Arc<ImageStore>>>,
        /// The guest memory of all nodes that use the system clock, since they share one machine.
        pub guest_memory: OnceLock<Arc<NodeMemory>>,
    }

    impl Images {
        pub fn set(&self, node: &str, runtime: Arc<WasmRuntime>, builtin: &[Image]) {
            // The built-in images are the same for every node.
            self.builtin
                .get_or_init(|| builtin.iter().map(builtin_record).collect());
            self.runtimes.write().insert(node.to_owned(), runtime);
        }

        /// Keeps a node's images for its next start. Without a data directory, they would be lost
        /// with its runtime.
        pub fn retain(&self, node: &str, store: Arc<ImageStore>) {
            self.retained.write().insert(node.to_owned(), store);
        }

        /// Returns what [`Self::retain`] has kept for a node.
        pub fn retained(&self, node: &str) -> Option<Arc<ImageStore>> {
            self.retained.read().get(node).cloned()
        }

        /// Lets go of what [`Self::retain`] has kept, because no node will start again.
        pub fn release(&self) {
            self.retained.write().clear();
        }

        /// Returns the retained stores of the nodes that are down. Imports and removals reach them
        /// directly, because no controller copies images under virtual time.
        fn of_stopped_nodes(&self) -> Vec<Arc<ImageStore>> {
            let mut retained = self.retained.read().clone();
            retained.retain(|node, _| self.of_node(node).is_none());
            retained.into_values().collect()
        }

        /// Stops the guests of a pod or a node at once. Returns `false` if the pod has no running
        /// WebAssembly container, or the node no runtime.
        pub fn crash(&self, target: &FaultTarget) -> bool {
            if let FaultTarget::Node(node) = target {
                let Some(runtime) = self.of_node(node) else {
                    return false;
                };
                runtime.halt();
                return true;
            }
            // A pod and its replacement with the same name may run on two nodes.
            let mut has_found = false;
            for runtime in self.all() {
                has_found |= runtime.crash_pod(target);
            }
            has_found
        }

        /// Registers the container runtime of a node.
        #[cfg(feature = "docker")]
        pub fn set_docker(&self, node: &str, runtime: Arc<coracle_runtime_docker::DockerRuntime>) {
            self.docker.write().insert(node.to_owned(), runtime);
        }

        /// Returns the directory of the Engine's images and containers, if known.
        #[cfg(feature = "docker")]
        pub fn docker_root(&self) -> Option<std::path::PathBuf> {
            self.docker.read().values().find_map(|docker| docker.root())
        }

        /// Lists the images in Docker's store, which the nodes of a process share. The list is
        /// empty if the Engine is unavailable.
        pub async fn list_containers(&self) -> Vec<ImageRecord> {
            #[cfg(feature = "docker")]
            {
                let docker = self.docker.read().values().next().cloned();
                let Some(docker) = docker else {
                    return Vec::new();
                };
                docker
                    .images()
                    .await
                    .unwrap_or_default()
                    .into_iter()
                    .map(docker_record)
                    .collect()
            }
            #[cfg(not(feature = "docker"))]
            Vec::new()
        }

        /// Loads an archive into Docker's store and names its image.
        pub async fn load(
            &self,
            name: &str,
            archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
        ) -> Result<ImageRecord, Status> {
            #[cfg(feature = "docker")]
            {
                let docker = self.docker.read().values().next().cloned();
                let docker = docker.ok_or_else(|| no_docker(name))?;
                if self.is_built_in(name) {
                    return Err(built_in(name));
                }
                let loaded = docker
                    .load(name, Box::pin(archive))
                    .await
                    .map(docker_record)
                    .map_err(|error| Status::bad_request(error.to_string()))?;
                for runtime in self.all() {
                    // Nodes look for WebAssembly first, so an old module with this name would hide
                    // the new image.
                    runtime.remove(name).map_err(|error| refused(&error))?;
                }
                Ok(loaded)
            }
            #[cfg(not(feature = "docker"))]
            {
                let _ = archive;
                Err(no_docker(name))
            }
        }

        /// Removes a node that has stopped.
        pub(crate) fn forget(&self, node: &str) {
            #[cfg(feature = "docker")]
            self.docker.write().remove(node);
            self.runtimes.write().remove(node);
        }

        /// The runtime of a node of this process.
        pub fn of_node(&self, node: &str) -> Option<Arc<WasmRuntime>> {
            self.runtimes.read().get(node).cloned()
        }

        /// Returns the stores of a node of this process, in lookup order.
        pub fn stores(&self, node: &str) -> Vec<Arc<dyn Store>> {
            let wasm = self
                .of_node(node)
                .map(|runtime| Arc::new(super::stores::Wasm(runtime)) as Arc<dyn Store>);
            #[cfg(feature = "docker")]
            let docker = self.docker.read().get(node).cloned();
            #[cfg(not(feature = "docker"))]
            let docker: Option<Arc<super::stores::Wasm>> = None;
            wasm.into_iter()
                .chain(docker.map(|runtime| runtime as Arc<dyn Store>))
                .collect()
        }

        fn all(&self) -> Vec<Arc<WasmRuntime>> {
            self.runtimes.read().values().cloned().collect()
        }

        /// Returns the runtime of the first node. Fails if no node runs WebAssembly.
        pub fn runtime(&self) -> Result<Arc<WasmRuntime>, Status> {
            self.all().into_iter().next().ok_or_else(no_store)
        }

        /// Receives an upload. After a refusal, the rest is discarded, because a client that is still
        /// sending sees no response.
        pub async fn receive(
            &self,
            name: &str,
            size: Option<u64>,
            mut chunks: BoxStream<'_, Result<Bytes, Status>>,
        ) -> Result<Received, Status> {
            let mut incoming = self.runtime().map(|runtime| runtime.receive(name, size));
            while let Some(chunk) = chunks.try_next().await? {
                if let Ok(receiving) = &mut incoming
                    && let Err(error) = receiving.push(&chunk).await
                {
                    incoming = Err(refused(&error));
                }
            }
            incoming?.finish().await.map_err(|error| refused(&error))
        }

        /// Returns the size that the record of an import would have.
        pub fn measure(&self, name: &str, file: &[u8]) -> Result<u64, Status> {
            let size = self.runtime()?.images().measure(name, file);
            size.map_err(|error| refused(&error))
        }

        pub fn import(&self, name: &str, file: &Received) -> Result<ImageRecord, Status> {
            let mut imported = Err(no_store());
            for store in self.of_stopped_nodes() {
                let image = store.import(name, file.as_ref());
                imported = Ok(image.map(record).map_err(|error| refused(&error))?);
            }
            for runtime in self.all() {
                imported = Ok(runtime
                    .import_from(name, file.source())
                    .map(record)
                    .map_err(|error| refused(&error))?);
            }
            imported
        }

        pub fn list(&self) -> Result<Vec<ImageRecord>, Status> {
            let mut images: Vec<ImageRecord> =
                self.runtime()?.list().into_iter().map(record).collect();
            let canonical = |image: &ImageRecord| canonical_image_name(&image.name).ok();
            let stored: BTreeSet<String> = images.iter().filter_map(canonical).collect();
            let builtin = self.builtin.get().into_iter().flatten();
            // An imported image shadows a built-in image of the same name.
            let shown: Vec<ImageRecord> = builtin
                .filter(|image| canonical(image).is_none_or(|name| !stored.contains(&name)))
                .cloned()
                .collect();
            images.extend(shown);
            images.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(images)
        }

        /// Returns when each imported image was last stored on a node.
        pub fn import_times(&self) -> ImportTimes {
            let mut times = ImportTimes::new();
            for runtime in self.all() {
                for (name, time) in runtime.images().import_times() {
                    let latest = times.entry(name).or_insert(time);
                    *latest = time.max(*latest);
                }
            }
            times
        }

        /// Like [`Self::import_times`], for one canonical name.
        pub fn import_time(&self, name: &str) -> Option<Timestamp> {
            self.all()
                .into_iter()
                .filter_map(|runtime| runtime.images().import_time(name))
                .max()
        }

        pub fn inspect(&self, name: &str) -> Result<ImageDetails, Status> {
            details(name, self.runtime()?.inspect(name))
        }

        fn is_built_in(&self, name: &str) -> bool {
            self.builtin
                .get()
                .into_iter()
                .flatten()
                .any(|image| is_same(&image.name, name))
        }

        pub fn remove(&self, name: &str) -> Result<(), Status> {
            if self.all().is_empty() {
                return Err(no_store());
            }
            if self.remove_copies(name)? {
                Ok(())
            } else if self.is_built_in(name) {
                Err(built_in(name))
            } else {
                Err(not_found(name))
            }
        }

        /// Removes an imported or pulled image from every node, and returns whether any had it.
        pub fn remove_copies(&self, name: &str) -> Result<bool, Status> {
            let stopped = self.of_stopped_nodes();
            // Try every node, even after a failure.
            let outcome = self
                .all()
                .into_iter()
                .map(|runtime| runtime.remove(name))
                .chain(stopped.iter().map(|store| store.remove(name)))
                .reduce(|earlier, later| Ok(earlier? | later?));
            outcome
                .unwrap_or(Ok(false))
                .map_err(|error| refused(&error))
        }
    }

    pub(super) fn details(
        name: &str,
        found: Result<Option<coracle_images::ImageDetails>, coracle_images::Error>,
    ) -> Result<ImageDetails, Status> {
        let found = found.map_err(|error| refused(&error))?;
        let found = found.ok_or_else(|| not_found(name))?;
        let world = match &found.image.config.application {
            Some(_) => "an application",
            None => found.inspection.world(),
        };
        Ok(ImageDetails {
            manifest: found.image.manifest.clone(),
            record: record(found.image),
            world: world.to_owned(),
            routes: found.routes,
            exports: found.inspection.exports,
            imports: found.inspection.imports,
            missing_imports: found.missing_imports,
            compiled_size: found.compiled_size,
        })
    }

    fn built_in(name: &str) -> Status {
        Status::bad_request(format!("image {name:?} is built into the binary"))
    }

    fn not_found(name: &str) -> Status {
        Status::failure(
            404,
            Some(Reason::NotFound),
            format!("image {name:?} not found"),
        )
    }

    pub(super) fn removed(
        name: &str,
        result: Result<bool, coracle_images::Error>,
    ) -> Result<(), Status> {
        match result {
            Ok(true) => Ok(()),
            Ok(false) => Err(not_found(name)),
            Err(error) => Err(refused(&error)),
        }
    }

    pub(super) fn refused(error: &coracle_images::Error) -> Status {
        use coracle_images::Error::{NoMemory, NoSpace, NotWasm, TooLarge, Unsupported};

        if matches!(error, NoMemory { .. } | NoSpace { .. }) {
            return Status::failure(503, Some(Reason::ServiceUnavailable), describe(error));
        }
        let status = Status::bad_request(describe(error));
        if !matches!(error, NotWasm { .. } | TooLarge { .. } | Unsupported { .. }) {
            return status;
        }
        let cause = coracle_api::Cause {
            reason: super::INVALID_PROGRAM.to_owned(),
            ..Default::default()
        };
        status.with_details(coracle_api::StatusDetails {
            causes: vec![cause],
            ..Default::default()
        })
    }

    #[cfg(feature = "docker")]
    fn docker_record(image: coracle_runtime_docker::DockerImage) -> ImageRecord {
        let coracle_runtime_docker::DockerImage {
            name,
            id,
            size,
            created,
            ..
        } = image;
        // The image's author controls this date, so it must not be able to overflow.
        let created = Timestamp::from_nanos(created.saturating_mul(1_000_000_000)).rfc3339();
        ImageRecord {
            name,
            digest: id,
            size,
            created,
            runtime: "docker".into(),
            nodes: Vec::new(),
        }
    }

    fn builtin_record(image: &Image) -> ImageRecord {
        let digest = coracle_images::builtin_digest(&image.bytes);
        ImageRecord {
            name: image.name.clone(),
            digest,
            size: image.bytes.len() as u64,
            created: String::new(),
            runtime: STORE.into(),
            nodes: Vec::new(),
        }
    }

    /// Returns whether two names refer to the same image, however they are spelled.
    fn is_same(a: &str, b: &str) -> bool {
        let canonical = |name: &str| canonical_image_name(name).ok();
        a == b || canonical(a).is_some_and(|name| canonical(b) == Some(name))
    }

    pub(super) fn record(image: coracle_images::Image) -> ImageRecord {
        let digest = image.shown_digest().to_owned();
        let size = image.stored_size();
        let coracle_images::Image { name, created, .. } = image;
        let builtin = created == Timestamp::EPOCH;
        let created = if builtin {
            String::new()
        } else {
            created.rfc3339()
        };
        ImageRecord {
            name,
            digest,
            size,
            created,
            runtime: STORE.into(),
            nodes: Vec::new(),
        }
    }

    /// Formats an error and its causes on one line.
    fn describe(error: &dyn std::error::Error) -> String {
        let mut text = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            text.push_str(": ");
            text.push_str(&cause.to_string());
            source = cause.source();
        }
        text
    }

    /// The settings of a node's WebAssembly runtime.
    #[derive(Debug)]
    pub struct WasmSettings<'a> {
        /// The member's data directory, which holds the runtime's state.
        pub directory: Option<&'a coracle_disk::DataDirectory>,
        /// The directory for compiled code, if there is no data directory.
        pub code_cache: Option<PathBuf>,
        pub compiler: Option<coracle_runtime_wasm::ChildCompiler>,
        /// The node's pod capacity.
        pub pods: u32,
        /// The stack size of a guest, in bytes.
        pub stack: Option<u64>,
        pub placement: Placement,
        pub shuffles_guests: bool,
        pub cpu_speed: Option<std::num::NonZeroU32>,
        /// The store from the node's previous start, if it was retained.
        pub images: Option<Arc<ImageStore>>,
        pub virtual_disk: Option<NodeDisk>,
        /// The node's replicated volumes, if it can have any.
        pub volumes: Option<Arc<dyn coracle_volume::Volumes>>,
        pub memory: Arc<NodeMemory>,
        pub builtin: Vec<Image>,
        pub registries: Registries,
        pub interfaces: Vec<Interface>,
        pub formats: Vec<Arc<dyn coracle_runtime_wasm::ApplicationFormat>>,
        pub tracer: Option<Arc<dyn coracle_telemetry::Tracer>>,
        pub fuel_recorder: Arc<dyn coracle_runtime_wasm::FuelRecorder>,
        pub usage_observer: Option<coracle_runtime_wasm::UsageObserver>,
    }

    /// Starts a node's WebAssembly runtime.
    pub fn start(
        settings: WasmSettings<'_>,
        host: Arc<dyn RuntimeHost>,
    ) -> Result<Arc<WasmRuntime>, Error> {
        let WasmSettings {
            directory,
            code_cache,
            compiler,
            pods,
            stack,
            placement,
            shuffles_guests,
            cpu_speed,
            images,
            virtual_disk,
            volumes,
            memory,
            builtin,
            registries,
            interfaces,
            formats,
            tracer,
            fuel_recorder,
            usage_observer,
        } = settings;
        let mut options = WasmOptions::default();
        options.state_dir = directory.map(|directory| directory.path().join("wasm"));
        options.code_cache = code_cache;
        options.compiler = compiler;
        // Each pod may need one instance for its container and another for a request, probe or
        // session.
        options.max_instances = options.max_instances.max(pods.saturating_mul(2));
        options.stack_bytes = stack.unwrap_or(options.stack_bytes);
        options.placement = placement;
        options.volumes = volumes;
        options.shuffles_guests = shuffles_guests;
        options.cpu_speed = cpu_speed.unwrap_or(options.cpu_speed);
        options.images = images;
        options.virtual_disk = virtual_disk;
        options.memory = memory;
        options.registries = Some(registries);
        options.interfaces = interfaces;
        options.formats = formats;
        options.tracer = tracer;
        options.fuel_recorder = Some(fuel_recorder);
        options.usage_observer = usage_observer;
        options.builtin_names = builtin
            .iter()
            .filter_map(|image| canonical_image_name(&image.name).ok())
            .collect();
        if !builtin.is_empty() {
            options.builtin_images = Some(Arc::new(move |name: &str| find(&builtin, name)));
        }
        if let Some(directory) = directory
            && options.images.is_none()
        {
            let store = ImageStore::of_member(directory, options.builtin_images.clone());
            options.images = Some(Arc::new(store.map_err(|error| cannot_start(error.into()))?));
        }
        WasmRuntime::new(options, host).map_err(|source| match source {
            coracle_runtime_wasm::Error::Interface(error) => {
                Error::new(ErrorKind::Invalid, error.to_string())
            }
            coracle_runtime_wasm::Error::Stack(_) => {
                Error::new(ErrorKind::Invalid, source.to_string())
            }
            source => cannot_start(source),
        })
    }

    fn cannot_start(source: coracle_runtime_wasm::Error) -> Error {
        let message = "the WebAssembly runtime cannot be started";
        Error::new(ErrorKind::Runtime, message).because(source)
    }

    fn find(images: &[Image], name: &str) -> Option<Arc<[u8]>> {
        let canonical = |name: &str| canonical_image_name(name).ok();
        images
            .iter()
            .find(|image| canonical(&image.name).as_deref() == Some(name))
            .map(|image| Arc::clone(&image.bytes))
    }
}

#[cfg(not(feature = "wasm"))]
pub use bytes::Bytes as Received;
#[cfg(feature = "wasm")]
pub use coracle_images::Received;
#[cfg(feature = "wasm")]
pub use wasm::Images;
#[cfg(feature = "wasm")]
pub use wasm::{WasmSettings, start as start_wasm};

/// A stub for builds without a runtime, which have no store.
#[cfg(not(feature = "wasm"))]
#[derive(Debug, Default)]
pub struct Images;

#[cfg(not(feature = "wasm"))]
impl Images {
    pub(crate) fn forget(&self, _node: &str) {}

    pub fn release(&self) {}

    pub fn crash(&self, _target: &coracle_runtime::FaultTarget) -> bool {
        false
    }

    pub fn stores(
        &self,
        _node: &str,
    ) -> Vec<std::sync::Arc<dyn crate::image_copies::store::Store>> {
        Vec::new()
    }

    pub async fn list_containers(&self) -> Vec<ImageRecord> {
        Vec::new()
    }

    pub async fn load<A>(&self, name: &str, _archive: A) -> Result<ImageRecord, Status> {
        Err(no_docker(name))
    }

    pub async fn receive<C>(
        &self,
        _name: &str,
        _size: Option<u64>,
        _chunks: C,
    ) -> Result<Received, Status> {
        Err(no_store())
    }

    pub fn measure(&self, _name: &str, _file: &[u8]) -> Result<u64, Status> {
        Err(no_store())
    }

    pub fn import(&self, _name: &str, _file: &Received) -> Result<ImageRecord, Status> {
        Err(no_store())
    }

    pub fn list(&self) -> Result<Vec<ImageRecord>, Status> {
        Err(no_store())
    }

    pub fn inspect(&self, _name: &str) -> Result<ImageDetails, Status> {
        Err(no_store())
    }

    pub fn remove(&self, _name: &str) -> Result<(), Status> {
        Err(no_store())
    }

    pub fn remove_copies(&self, _name: &str) -> Result<bool, Status> {
        Ok(false)
    }

    pub fn import_times(&self) -> ImportTimes {
        ImportTimes::new()
    }

    pub fn import_time(&self, _name: &str) -> Option<Timestamp> {
        None
    }
}

/// The image store of a data directory that no process is using.
#[derive(Debug)]
pub struct ImageDirectory {
    #[cfg(feature = "wasm")]
    store: coracle_images::ImageStore,
    #[cfg(feature = "wasm")]
    compiled: std::path::PathBuf,
    #[cfg(feature = "wasm")]
    notes: FetchNotes,
}

impl ImageDirectory {
    /// Opens the store of a cluster's data directory, and creates it if needed.
    ///
    /// # Errors
    ///
    /// Fails if the directory is unusable, or if this build has no runtime that stores images.
    #[cfg(feature = "wasm")]
    pub fn open(data_dir: &std::path::Path) -> Result<Self, coracle_member_handle::Error> {
        let directory = data_dir.join(coracle_disk::IMAGE_STORE);
        Self::new(
            data_dir,
            coracle_images::ImageStore::open(Some(directory), None),
        )
    }

    /// Like [`Self::open`], with the keys for images that hold secrets.
    pub fn with_keys(
        directory: &coracle_disk::DataDirectory,
    ) -> Result<Self, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Self::new(
            directory.path(),
            coracle_images::ImageStore::of_member(directory, None),
        );
        #[cfg(not(feature = "wasm"))]
        Self::open(directory.path())
    }

    #[cfg(feature = "wasm")]
    fn new(
        data_dir: &std::path::Path,
        opened: Result<coracle_images::ImageStore, coracle_images::Error>,
    ) -> Result<Self, coracle_member_handle::Error> {
        let failed = |source| {
            coracle_member_handle::Error::new(
                coracle_member_handle::ErrorKind::DataDirectory,
                "the images cannot be opened",
            )
            .because(source)
        };
        let store = opened.map_err(failed)?;
        Ok(Self {
            store,
            compiled: data_dir.join("wasm").join("compiled"),
            notes: FetchNotes::new(Some(data_dir)),
        })
    }

    /// Opens the store of a cluster's data directory.
    ///
    /// # Errors
    ///
    /// Always fails, because this build has no runtime that stores images.
    #[cfg(not(feature = "wasm"))]
    pub fn open(_data_dir: &std::path::Path) -> Result<Self, coracle_member_handle::Error> {
        Err(no_store().into())
    }

    /// Imports a WebAssembly module or component in binary or text format, or an OCI archive of
    /// one.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, the bytes are not WebAssembly, or a disk error occurs.
    pub fn import(
        &self,
        name: &str,
        bytes: &[u8],
    ) -> Result<ImageRecord, coracle_member_handle::Error> {
        if is_for_docker(bytes) {
            return Err(no_docker(name).into());
        }
        #[cfg(feature = "wasm")]
        {
            let imported = self.store.import(name, bytes);
            let image = imported.map_err(|error| wasm::refused(&error))?;
            // This is a user's import, even if the node has fetched the same contents before.
            let canonical = coracle_runtime::canonical_image_name(name).unwrap_or_default();
            self.notes.forget(&canonical).map_err(Status::internal)?;
            Ok(wasm::record(image))
        }
        #[cfg(not(feature = "wasm"))]
        {
            let _ = (name, bytes);
            Err(no_store().into())
        }
    }

    /// Imports an image from a backup, even if its program is invalid.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, the bytes are not WebAssembly, or a disk error occurs.
    pub fn restore(
        &self,
        name: &str,
        bytes: &[u8],
    ) -> Result<ImageRecord, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        {
            let restored = self.store.restore(name, bytes);
            let image = restored.map_err(|error| wasm::refused(&error))?;
            Ok(wasm::record(image))
        }
        #[cfg(not(feature = "wasm"))]
        self.import(name, bytes)
    }

    /// Returns the details of an image.
    ///
    /// # Errors
    ///
    /// Fails if no image has this name, or if it cannot be read.
    pub fn inspect(&self, name: &str) -> Result<ImageDetails, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Ok(wasm::details(
            name,
            self.store
                .inspect(name, Some(&self.compiled), |_| Vec::new()),
        )?);
        #[cfg(not(feature = "wasm"))]
        {
            let _ = name;
            Err(no_store().into())
        }
    }

    /// Lists the images by name.
    ///
    /// # Errors
    ///
    /// Fails if this build has no runtime that stores images.
    pub fn list(&self) -> Result<Vec<ImageRecord>, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Ok(self.store.list().into_iter().map(wasm::record).collect());
        #[cfg(not(feature = "wasm"))]
        Err(no_store().into())
    }

    /// Removes an image.
    ///
    /// # Errors
    ///
    /// Fails if no image has this name, or if a disk error occurs.
    pub fn remove(&self, name: &str) -> Result<(), coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Ok(wasm::removed(name, self.store.remove(name))?);
        #[cfg(not(feature = "wasm"))]
        {
            let _ = name;
            Err(no_store().into())
        }
    }
}

/// Returns the error for a container archive when Docker is unavailable.
fn no_docker(name: &str) -> Status {
    Status::bad_request(format!(
        "the file for image {name:?} is an archive of container images, which needs a cluster with Docker Engine"
    ))
}

fn no_store() -> Status {
    Status::failure(
        503,
        Some(Reason::ServiceUnavailable),
        "this process has no node that stores images",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_distinguished_from_webassembly_by_its_magic_bytes() {
        let mut tar = vec![0; 512];
        tar[..13].copy_from_slice(b"manifest.json");
        tar[257..262].copy_from_slice(b"ustar");
        assert!(is_archive(&tar) && is_archive(&[0x1f, 0x8b, 8, 0]));
        assert!(!is_archive(b"\0asm\x01\0\0\0") && !is_archive(b"(module)") && !is_archive(b""));
    }

    #[cfg(feature = "wasm")]
    mod removal {
        use std::path::Path;
        use std::sync::Arc;

        use coracle_api::Uid;
        use coracle_runtime::{
            Connecting, ContainerId, Destination, LogStream, Resolving, RuntimeEvent, TestHost,
        };
        use coracle_runtime_wasm::{WasmOptions, WasmRuntime};

        use super::Images;

        #[derive(Debug)]
        struct NoPods;

        impl TestHost for NoPods {
            fn event(&self, _: RuntimeEvent) {}

            fn log(&self, _: &ContainerId, _: LogStream, _: &[u8]) {}

            fn connect(&self, _: &Uid, _: Destination) -> Connecting {
                unreachable!("no pod runs")
            }

            fn resolve(&self, _: &Uid, _: &str) -> Resolving {
                unreachable!("no pod runs")
            }
        }

        /// Adds a node whose state is in a subdirectory with its name.
        fn add_node(images: &Images, directory: &Path, node: &str) {
            let mut options = WasmOptions::default();
            options.state_dir = Some(directory.join(node));
            options.registries = None;
            options.guest_threads = 1;
            let runtime = WasmRuntime::new(options, Arc::new(NoPods)).unwrap();
            images.set(node, runtime, &[]);
        }

        #[test]
        fn a_removal_fails_if_any_node_cannot_remove_the_image() {
            let directory = tempfile::tempdir().unwrap();
            let images = Images::default();
            add_node(&images, directory.path(), "a");
            add_node(&images, directory.path(), "b");
            images
                .import("web", &bytes::Bytes::from_static(b"(module)").into())
                .unwrap();
            // A directory in its place keeps the first node from writing its index.
            let index = directory.path().join("a/images/index.json");
            std::fs::remove_file(&index).unwrap();
            std::fs::create_dir(&index).unwrap();
            let refusal = images.remove("web").unwrap_err();
            assert!(refusal.message.contains("index.json"), "{refusal:?}");
        }

        #[test]
        fn a_removal_succeeds_if_only_some_nodes_have_the_image() {
            let directory = tempfile::tempdir().unwrap();
            let images = Images::default();
            add_node(&images, directory.path(), "a");
            images
                .import("web", &bytes::Bytes::from_static(b"(module)").into())
                .unwrap();
            add_node(&images, directory.path(), "b");
            images.remove("web").unwrap();
            assert_eq!(images.remove("web").unwrap_err().code, 404);
        }
    }
}
