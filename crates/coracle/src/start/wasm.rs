//! The start of the node that runs pods: its place in the cluster, its runtimes, and the agent, which goes on where it was.

use std::path::Path;
use std::sync::Arc;

use coracle_disk::DataDirectory;
use coracle_node::{Capacity, NodeAgent, NodeConfig, RuntimeFeature};
use coracle_runtime::{Runtime, RuntimeHost};
use coracle_runtime_wasm::{NodeMemory, Placement, WASMTIME_VERSION, WasmRuntime};
use tokio::sync::mpsc;

use super::machine::{describe_machine, machine_capacity};
use super::registration::register;
use super::supplies::{self, Meter};
use crate::key_values::KeyValues;
use crate::member::{Member, Process};
use crate::node::{Host, Joining, Keeper, News};
use crate::{ClusterClock, Error, ErrorKind, images};

/// A node's capacity under virtual time.
const VIRTUAL_CAPACITY: Capacity = Capacity { cpu_millis: 4_000, memory: 8 << 30, pods: 110 };

/// Makes the node that runs pods, and its Node object unless the cluster has it.
pub(super) async fn join(
    process: &Process,
    member: &mut Member,
    news: &mpsc::UnboundedSender<News>,
) -> Result<Joining, Error> {
    let (options, api) = (&process.settings, &Arc::clone(&member.api));
    let (directory, address) = (process.directory_of(member.id), process.node_address(member.id));
    let mut config = NodeConfig::new(process.name_of(member.id));
    config.service_account_tokens = true;
    #[cfg(target_os = "linux")]
    if options.host_network && process.privileged.ready().await.is_ok() {
        // Where the host's network leads there, containers ask the cluster's DNS.
        config.cluster_dns = coracle_network::dns::address(&api.replica.view()).into_iter().collect();
    }
    config.container_runtime_version = format!("wasmtime://{WASMTIME_VERSION}");
    let (placement, memory) = match options.clock {
        ClusterClock::System => {
            if let Some(address) = address {
                config.address = address;
            }
            config.capacity = options.capacity_or(machine_capacity);
            describe_machine(&mut config, options.data_dir.as_deref());
            for runtime in config.runtimes.values_mut() {
                runtime.features.insert(RuntimeFeature::HostPaths);
            }
            let limit = supplies::reserve(options, &mut config)?;
            let memory = process.images.guest_memory.get_or_init(|| Arc::new(NodeMemory::new(limit)));
            (Placement::Threads, Arc::clone(memory))
        }
        // Nothing of the machine's shows: runs are alike on any.
        ClusterClock::Virtual => {
            config.capacity = options.capacity_or(|| VIRTUAL_CAPACITY);
            let placement = Placement::Inline { wall: api.replica.now().wall, seed: api.fork_rng().next_u64() };
            (placement, Arc::new(NodeMemory::new(config.capacity.memory)))
        }
    };
    #[cfg(feature = "docker")]
    let range = super::docker::free_range(process, api, &config).await;
    #[cfg(not(feature = "docker"))]
    let range = None;
    config.labels.insert(api.node_role(member.id).into(), String::new());
    register(api, &mut config, range).await?;
    let host = Arc::new(Host {
        node: config.name.clone(),
        news: news.clone(),
        logs: Arc::clone(&process.logs),
        key_values: Arc::new(KeyValues::new(Arc::clone(&api.replica), Arc::clone(&api.options))),
        data_plane: Arc::downgrade(&api.data_plane),
    });
    let folder = directory.as_ref().map(DataDirectory::path);
    protect(process, folder, &mut config)?;
    if options.clock == ClusterClock::System {
        let (images, shutdown) = (Arc::clone(&process.images), api.replica.shutdown.clone());
        let (node, guests) = (config.name.clone(), Arc::clone(&memory));
        let meter =
            Meter { images, shutdown, node, folder: folder.map_or_else(std::env::temp_dir, Path::to_owned), guests };
        member.spawn("the measurement of the machine", meter.run(news.clone()));
    }
    let runtime = Making { process, folder, placement, memory, host }.runtimes(&mut config)?;
    let (keeper, checkpoint) = match directory {
        Some(directory) => {
            let (keeper, checkpoint) = Keeper::open(directory, &config.name);
            (Some(keeper), checkpoint)
        }
        None => (None, None),
    };
    config.checkpoints = keeper.is_some();
    let agent = NodeAgent::new(config, checkpoint, api.fork_rng());
    Ok(Joining { agent, runtime, keeper })
}

/// Names the paths that no pod may mount. All members of the process share the data directory, and `folder` is this member's part.
fn protect(process: &Process, folder: Option<&Path>, config: &mut NodeConfig) -> Result<(), Error> {
    let absolute = |path: &Path| {
        let failed = |source| Error::new(ErrorKind::Invalid, format!("cannot find {}", path.display())).because(source);
        std::path::absolute(path).map_err(failed)
    };
    let of_data = process.directory.iter().flat_map(|directory| [directory.path(), directory.sealer().path()]);
    let named = process.settings.key_dir.iter().chain(&process.settings.protected_paths).map(AsRef::as_ref);
    config.protected_paths = of_data.chain(named).map(absolute).collect::<Result<_, _>>()?;
    config.volumes_dir = folder.map(|folder| absolute(&folder.join(crate::claims::VOLUMES))).transpose()?;
    Ok(())
}

/// The inputs for creating a node's runtimes.
pub(super) struct Making<'a> {
    pub(super) process: &'a Process,
    /// The member's data directory.
    pub(super) folder: Option<&'a Path>,
    pub(super) placement: Placement,
    memory: Arc<NodeMemory>,
    pub(super) host: Arc<dyn RuntimeHost>,
}

impl Making<'_> {
    /// Starts the runtimes and describes them in the node's configuration.
    fn runtimes(self, config: &mut NodeConfig) -> Result<Arc<dyn Runtime>, Error> {
        #[cfg(feature = "docker")]
        if let Some(socket) = super::docker::socket(&self.process.settings) {
            return super::docker::beside_wasm(&self, config, socket);
        }
        let wasm = self.wasm(config, Arc::clone(&self.host))?;
        Ok(wasm)
    }

    /// Starts the runtime for WebAssembly.
    pub(super) fn wasm(&self, config: &mut NodeConfig, host: Arc<dyn RuntimeHost>) -> Result<Arc<WasmRuntime>, Error> {
        let (options, pods) = (&self.process.settings, config.capacity.pods);
        let (builtin, registries) = (options.images.clone(), options.registries.0.clone());
        let (placement, memory) = (self.placement.clone(), Arc::clone(&self.memory));
        let wasm = images::start_wasm(self.folder, pods, placement, memory, builtin, registries, host)?;
        self.process.images.set(&config.name, Arc::clone(&wasm), &options.images);
        if self.folder.is_none() {
            // The temporary folder has the pods' Secrets.
            config.protected_paths.push(wasm.state_dir().to_owned());
        }
        Ok(wasm)
    }
}
