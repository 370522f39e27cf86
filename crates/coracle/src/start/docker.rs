//! The start of a node that runs containers on Docker Engine beside WebAssembly.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::resources::NODES;
#[cfg(target_os = "linux")]
use coracle_network::host_network::{Helpers, Starting};
use coracle_node::{NodeConfig, RuntimeInfo};
use coracle_runtime::{Runtime, RuntimeKind};
use coracle_runtime_docker::{DockerOptions, DockerRuntime};
#[cfg(target_os = "linux")]
use coracle_runtime_docker::{HelperOptions, start_helper};

use super::range;
use super::real_node::Making;
use crate::api_server::ApiServer;
#[cfg(target_os = "linux")]
use crate::identity::Identity;
use crate::member::Process;
use crate::node::{Known, Part, Runtimes};
use crate::{ClusterBuilder, ClusterClock, Error, ErrorKind};

/// The most processes and threads of a container, which contains a fork bomb.
const PROCESSES_MAX: u32 = 4_096;

/// The Engine's socket, where containers are wanted; no Engine knows virtual time.
pub(super) fn socket(options: &ClusterBuilder) -> Option<&Path> {
    options.docker.as_deref().filter(|_| options.clock == ClusterClock::System)
}

/// Starts helpers on the Engine that change the host's network.
#[cfg(target_os = "linux")]
#[derive(Debug)]
struct OnEngine(HelperOptions);

#[cfg(target_os = "linux")]
impl Helpers for OnEngine {
    fn start(&self) -> Starting {
        Box::pin(start_helper(self.0.clone()))
    }
}

/// The launcher of host network helpers, if the program can act as one and an Engine is configured.
#[cfg(target_os = "linux")]
pub(super) fn helpers(options: &ClusterBuilder, identity: &Identity) -> Option<Box<dyn Helpers>> {
    let arguments = options.host_network_helper.clone()?;
    let socket = socket(options)?.to_owned();
    Some(Box::new(OnEngine(HelperOptions { socket, cluster: identity.short_name(), arguments })))
}

/// A range for the pods of a new node that the Engine has free; `None` for a node that the cluster has already.
pub(super) async fn free_range(process: &Process, api: &ApiServer, config: &NodeConfig) -> Option<(Ipv4Addr, u8)> {
    let socket = socket(&process.settings)?;
    let view = api.replica.view();
    if view.object(&ObjectKey::new(NODES, "", &config.name)).is_some() {
        return None;
    }
    let mut docker = options(process, config, socket);
    docker.state_dir.clone_from(&process.settings.data_dir);
    range::reserve(&view, &api.options, docker, config.capacity.pods).await
}

/// Starts both runtimes, and records the Engine's features in the node's configuration.
pub(super) fn beside_wasm(
    making: &Making<'_>,
    config: &mut NodeConfig,
    socket: &Path,
) -> Result<Arc<dyn Runtime>, Error> {
    let known = Arc::new(Known::new(Arc::clone(&making.host)));
    let part = |runtime| Arc::new(Part { runtime, host: Arc::clone(&making.host), known: Arc::clone(&known) });
    let wasm = making.wasm(config, part(RuntimeKind::Wasm))?;
    let mut docker = options(making.process, config, socket);
    docker.state_dir = making.folder.map(|folder| folder.join("docker"));
    let docker = DockerRuntime::new(docker, part(RuntimeKind::Container))
        .map_err(|source| Error::new(ErrorKind::Runtime, "the container runtime cannot be started").because(source))?;
    making.process.images.set_docker(&config.name, Arc::clone(&docker));
    if making.folder.is_none() {
        config.protected_paths.push(docker.state_dir().to_owned());
    }
    config.runtimes.insert(RuntimeKind::Container, RuntimeInfo::docker());
    config.processes_max = Some(PROCESSES_MAX);
    Ok(Arc::new(Runtimes::new(wasm, docker, known)))
}

fn options(process: &Process, config: &NodeConfig, socket: &Path) -> DockerOptions {
    let mut options = DockerOptions::new(process.identity.short_name(), &config.name, config.pod_range);
    socket.clone_into(&mut options.socket);
    options
}
