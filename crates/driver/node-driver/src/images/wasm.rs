//! The image stores of the process's running nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle_api::Status;
use coracle_base::Timestamp;
use coracle_engine::member_controller::ImportTimes;
use coracle_images::{ImageStore, Received};
use coracle_runtime::{FaultTarget, canonical_image_name};
use coracle_runtime_wasm::{NodeMemory, WasmRuntime};
use futures_util::stream::BoxStream;
use futures_util::{Stream, TryStreamExt as _};
use parking_lot::RwLock;

#[cfg(feature = "docker")]
use super::responses::docker_record;
use super::responses::{built_in, builtin_record, details, not_found, record, refused};
use super::{Image, ImageDetails, ImageRecord, no_docker, no_store};
use crate::image_copies::store::Store;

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
        let mut images: Vec<ImageRecord> = self.runtime()?.list().into_iter().map(record).collect();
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

/// Returns whether two names refer to the same image, however they are spelled.
fn is_same(a: &str, b: &str) -> bool {
    let canonical = |name: &str| canonical_image_name(name).ok();
    a == b || canonical(a).is_some_and(|name| canonical(b) == Some(name))
}

#[cfg(test)]
mod tests {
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
