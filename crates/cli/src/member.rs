//! Configures a member from its options, for `up`, `join`, `dev` and `simulate`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle::cli::CliOptions as _;
use coracle::{AuditOptions, Cluster};

use crate::kubeconfig::Files;
use crate::member_options::{Audit, Network, Up};
#[cfg(target_os = "linux")]
use crate::member_options::{Docker, HostNetwork};
#[cfg(target_os = "linux")]
use crate::terminal::note;
use crate::{connection, descriptions};

/// The default address of the API.
pub(crate) const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6443);

/// Translates the options into a builder.
pub(crate) fn configure(
    up: &Up,
    listen: SocketAddr,
    data_dir: Option<&Path>,
) -> Result<coracle::ClusterBuilder> {
    let mut builder = Cluster::builder()
        .listen(listen)
        .members(up.members)
        .nodes(up.machine.nodes)
        .fake_nodes(up.fake_nodes)
        .traces_from_env();
    builder = builder.max_pods(up.machine.max_pods).eviction_hard(
        up.machine
            .pressure
            .eviction_hard
            .clone()
            .unwrap_or_default(),
    );
    if let Some(bytes) = up.machine.pressure.reserved_memory {
        builder = builder.reserved_memory(bytes);
    }
    if let Some(bytes) = up.machine.guest_stack {
        builder = builder.guest_stack(bytes);
    }
    builder = builder.feature_level(up.feature_level);
    builder = with_spin(builder);
    if let Some(name) = &up.machine.name {
        builder = builder.name(name);
    }
    if let Some(grace) = up.node_grace {
        builder = builder.node_grace(Duration::from_secs(grace));
    }
    if let Some(toleration) = up.pod_toleration {
        builder = builder.pod_toleration(Duration::from_secs(toleration));
    }
    if let Some(deny) = up.deny_service_external_ips {
        builder = builder.deny_service_external_ips(deny);
    }
    if let Some(level) = up.pod_security {
        builder = builder.pod_security(level);
    }
    if let Some(bytes) = up.store_quota {
        builder = builder.store_quota(bytes);
    }
    if up.machine.lan {
        builder = builder.lan();
    }
    if let Some(directory) = data_dir {
        builder = builder.data_dir(directory);
        if let Some(key_dir) = connection::key_dir() {
            builder = builder.key_dir(key_dir);
        }
    }
    for path in credential_paths(up) {
        builder = builder.protect(path);
    }
    if let Ok(compiler) = coracle::ChildCompiler::init() {
        builder = builder.compiler(compiler);
    } else {
        tracing::warn!("this binary cannot start itself, so nothing can stop its compilations");
    }
    builder = with_containers(builder, up);
    let on_port = |port| SocketAddr::new(listen.ip(), port);
    if let Some(address) = Network::ingress(&up.network.ingress_http, on_port(80))? {
        builder = builder.ingress_http(address);
    }
    if let Some(address) = Network::ingress(&up.network.ingress_https, on_port(443))? {
        builder = builder.ingress_https(address);
    }
    if let Some((network, prefix)) = up.network.pod_range {
        builder = builder.pod_range(network, prefix);
    }
    if let Some(address) = up.network.dns {
        builder = builder.dns_address(address);
    }
    for resolver in &up.network.dns_upstream {
        builder = builder.dns_upstream(*resolver);
    }
    for name in &up.network.tls_san {
        builder = builder.tls_san(name);
    }
    if let Some(options) = audit(&up.audit)? {
        builder = builder.audit(options);
    }
    if up.allow_faults {
        builder = builder.allow_faults();
    }
    if let Some(file) = &up.machine.registries {
        builder = builder.registries(coracle::Registries::read(file)?);
    }
    for (name, bytes) in crate::BUILTIN_IMAGES {
        builder = builder.image(*name, *bytes);
    }
    Ok(builder.descriptions(descriptions::text))
}

/// Starts the cluster of `up --memory` in this process, and leaves the kubeconfig alone.
pub(crate) async fn start_in_memory(up: &Up) -> Result<Cluster> {
    Ok(configure(up, up.machine.listen.unwrap_or(LISTEN), None)?
        .start()
        .await?)
}

/// Lets the nodes run Spin applications, and components that use Spin's interfaces.
pub(crate) fn with_spin(builder: coracle::ClusterBuilder) -> coracle::ClusterBuilder {
    builder
        .interfaces(coracle_spin::interfaces())
        .application_format(coracle_spin::Spin)
}

/// Returns the paths where this user's clusters keep credentials or machine code, other than this
/// cluster's data directory.
fn credential_paths(up: &Up) -> impl Iterator<Item = PathBuf> {
    // Masking a single file in a container stops working when that file is replaced, so hide the
    // whole `.kube` directory.
    let widened = |file: PathBuf| {
        file.parent()
            .filter(|directory| directory.ends_with(".kube"))
            .map_or(file.clone(), Path::to_owned)
    };
    let kubeconfigs = [up.selector.kubeconfig.as_deref(), None]
        .into_iter()
        .filter_map(|named| Files::select(named).ok())
        .flat_map(|files| files.paths().to_vec())
        .map(widened)
        .collect::<Vec<_>>();
    let directories = [
        connection::default_data_dir().ok(),
        connection::key_dir(),
        crate::background::output_directory().ok(),
        crate::directories::code_cache(),
    ];
    kubeconfigs
        .into_iter()
        .chain(directories.into_iter().flatten())
}

/// Adds Docker Engine, the routes to pods and Services, and the preparation for a sleep.
#[cfg(target_os = "linux")]
fn with_containers(mut builder: coracle::ClusterBuilder, up: &Up) -> coracle::ClusterBuilder {
    builder = builder.prepare_for_sleep();
    if let Some(socket) = docker_socket(&up.machine.docker) {
        builder = builder.docker(socket);
    }
    if up.network.host == HostNetwork::Auto {
        builder = builder
            .host_network()
            .host_network_helper(["host-network-helper"]);
    }
    builder
}

#[cfg(not(target_os = "linux"))]
fn with_containers(builder: coracle::ClusterBuilder, _up: &Up) -> coracle::ClusterBuilder {
    builder
}

/// Returns the path of Docker Engine's socket, or `None` if containers are disabled.
#[cfg(target_os = "linux")]
pub(crate) fn docker_socket(docker: &Docker) -> Option<PathBuf> {
    match docker {
        Docker::Off => None,
        Docker::At(path) => Some(path.clone()),
        Docker::Auto => crate::docker::context::socket()
            .inspect_err(|error| note(&format!("Containers are off: {error}.")))
            .ok(),
    }
}

fn audit(audit: &Audit) -> Result<Option<AuditOptions>> {
    let Some(file) = &audit.file else {
        return Ok(None);
    };
    let mut options = AuditOptions::new(file);
    options.file_bytes = audit.maxsize.saturating_mul(1 << 20).max(1);
    options.older_files = audit.maxbackup;
    if let Some(policy) = &audit.policy {
        let text = coracle_os::input::read_text(policy)
            .with_context(|| format!("cannot read {}", policy.display()))?;
        options.policy = Some(text);
    }
    Ok(Some(options))
}
