//! Starts a node that runs containers on Docker Engine alongside WebAssembly.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::resources::{NODES, PODS};
use coracle_credentials::identity::Identity;
use coracle_member_handle::replica::Replica;
use coracle_member_handle::{Error, ErrorKind};
use coracle_network::Range;
use coracle_network::host_network::{ContainerCheck, Helpers, SourceNat, Starting};
use coracle_node::{NodeConfig, RuntimeFeature, RuntimeInfo};
use coracle_node_driver::node::{Part, Runtimes, SharedState};
use coracle_runtime::{ByteStream, Runtime, RuntimeError, RuntimeKind, Sandbox};
use coracle_runtime_docker::{
    Connector, DockerOptions, DockerRuntime, HelperOptions, NetworkCheck, check_fuse, start_helper,
};
use coracle_server::api_server::ApiServer;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, TryStreamExt as _};

use super::range;
use super::real_node::RuntimeBuilder;
use crate::config::{ClusterClock, ClusterConfig};
use crate::member::Process;

/// The maximum number of processes and threads per container, as a defense against fork bombs.
const PROCESSES_MAX: u32 = 4_096;

/// Returns the Docker Engine socket if containers are enabled. Docker cannot follow virtual time,
/// so it is disabled there.
pub(super) fn socket(options: &ClusterConfig) -> Option<&Path> {
    options
        .docker
        .as_deref()
        .filter(|_| options.clock == ClusterClock::System)
}

/// Starts helper containers that change the host's network.
#[derive(Debug)]
struct DockerHelpers(HelperOptions);

impl Helpers for DockerHelpers {
    fn start(&self) -> Starting {
        let starting = start_helper(self.0.clone());
        Box::pin(async move { starting.await.map_err(Into::into) })
    }
}

#[derive(Debug)]
struct NatConnector(Arc<SourceNat>);

impl Connector for NatConnector {
    fn connect(
        &self,
        client: Ipv4Addr,
        to: SocketAddrV4,
    ) -> BoxFuture<'static, std::io::Result<ByteStream>> {
        Box::pin(Arc::clone(&self.0).connect(client, to))
    }
}

#[derive(Debug)]
struct HelperCheck {
    check: ContainerCheck,
    arguments: Option<Vec<String>>,
    replica: Arc<Replica>,
    bridge: Range,
}

impl NetworkCheck for HelperCheck {
    fn helper_arguments(&self) -> Option<&[String]> {
        self.arguments.as_deref()
    }

    fn protect<'a>(&'a self, pod: &'a Sandbox) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let key = ObjectKey::new(PODS, &pod.namespace, &pod.name);
            let view = self.replica.local_view();
            let protected = self.check.protect(&view, &key, self.bridge).await;
            protected.map_err(RuntimeError::new)
        })
    }

    fn verdicts(
        &self,
        helper: Option<ByteStream>,
        address: Ipv4Addr,
    ) -> BoxStream<'static, Result<(), RuntimeError>> {
        let verdicts = self.check.clone().verdicts(helper, address);
        Box::pin(verdicts.map_err(RuntimeError::new))
    }
}

/// Returns the launcher for host network helpers, if this binary can act as a helper and Docker
/// Engine is configured.
pub(super) fn helpers(options: &ClusterConfig, identity: &Identity) -> Option<Box<dyn Helpers>> {
    let arguments = options.host_network_helper.clone()?;
    let socket = socket(options)?.to_owned();
    Some(Box::new(DockerHelpers(HelperOptions {
        socket,
        cluster: identity.short_name(),
        arguments,
    })))
}

/// Reserves a pod range for a new node that is free on Docker Engine. Returns `None` if the node
/// already exists in the cluster.
pub(super) async fn free_range(
    process: &Process,
    api: &ApiServer,
    config: &NodeConfig,
) -> Option<(Ipv4Addr, u8)> {
    let socket = socket(&process.settings)?;
    let view = api.replica().local_view();
    if view
        .object(&ObjectKey::new(NODES, "", &config.name))
        .is_some()
    {
        return None;
    }
    let mut docker = options(process, config, socket);
    docker.state_dir.clone_from(&process.settings.data_dir);
    range::reserve(&view, api.options(), docker, config.capacity.pods).await
}

/// Starts both runtimes, and records Docker Engine's features in the node's configuration.
pub(super) fn beside_wasm(
    builder: &RuntimeBuilder<'_>,
    config: &mut NodeConfig,
    socket: &Path,
) -> Result<Arc<dyn Runtime>, Error> {
    let known = Arc::new(SharedState::new(Arc::clone(&builder.host)));
    let part = |runtime| {
        Arc::new(Part {
            runtime,
            host: Arc::clone(&builder.host),
            known: Arc::clone(&known),
        })
    };
    let wasm = builder.wasm(config, part(RuntimeKind::Wasm))?;
    let mut docker = options(builder.process, config, socket);
    docker.state_dir = builder
        .directory
        .map(|directory| directory.path().join("docker"));
    docker.volumes.clone_from(&builder.volumes);
    docker.registries = builder.process.settings.registries.0.clone();
    if builder.process.settings.host_network {
        let nat = SourceNat::new(Arc::clone(&builder.process.privileged), docker.subnet().1);
        docker.connector = Some(Arc::new(NatConnector(nat)));
        docker.check = Some(Arc::new(HelperCheck {
            check: ContainerCheck {
                privileged: Arc::clone(&builder.process.privileged),
                dns: config.cluster_dns.first().copied(),
                unfiltered: Arc::default(),
            },
            arguments: builder.process.settings.host_network_helper.clone(),
            replica: Arc::clone(builder.api.replica()),
            bridge: Range {
                network: docker.pod_range.0,
                prefix: docker.pod_range.1 + 1,
            },
        }));
    }
    let docker = DockerRuntime::new(docker, part(RuntimeKind::Container)).map_err(|source| {
        Error::new(
            ErrorKind::Runtime,
            "the container runtime cannot be started",
        )
        .because(source)
    })?;
    builder
        .process
        .images
        .set_docker(&config.name, Arc::clone(&docker));
    // Without a data directory, the runtime's state is not covered by the paths that are already
    // protected.
    if builder.directory.is_none() {
        config.protected_paths.push(docker.state_dir().to_owned());
    }
    let mut info = RuntimeInfo::docker();
    // The runtime reports this too, but restored pods must not find the feature missing meanwhile.
    if builder.volumes.is_some() && check_fuse().is_ok() {
        info.features.insert(RuntimeFeature::ReplicatedVolumes);
    }
    config.runtimes.insert(RuntimeKind::Container, info);
    config.processes_max = Some(PROCESSES_MAX);
    Ok(Arc::new(Runtimes::new(wasm, docker, known)))
}

fn options(process: &Process, config: &NodeConfig, socket: &Path) -> DockerOptions {
    let mut options = DockerOptions::new(
        process.keyring.identity().short_name(),
        &config.name,
        config.pod_range,
    );
    socket.clone_into(&mut options.socket);
    options
}
