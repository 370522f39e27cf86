//! The address at which clients reach a cluster's Services.

use anyhow::{Context as _, Result};
use coracle::Applied;
use coracle_api::typed::Service;
use coracle_routes::table::{GetAddress, TrustNetwork};
use coracle_routes::types::{ClusterAddress, Member};

use super::object::Object;
use crate::args::ClusterSelector;
use crate::connection::{self, Connection};
use crate::terminal::print_line;

/// Asks for the cluster's name and shared address. If the request fails, the result has neither.
pub(super) async fn of(connection: &Connection) -> ClusterAddress {
    connection
        .call(GetAddress, &(), &())
        .await
        .unwrap_or_default()
}

/// The full members serve the API on different ports, so no URL reaches it on all of them.
#[derive(Debug, thiserror::Error)]
#[error(
    "the members listen on different ports, so the API has no fixed port at {host}; \
     give all of them the same port with `--listen`"
)]
pub(super) struct DifferentPorts {
    host: String,
}

/// Returns the URL of the API at a host that may lead to any full member, as the shared address and
/// the cluster's name do.
pub(super) fn server_at(host: &str, members: &[Member]) -> Result<String, DifferentPorts> {
    let servers = super::members::servers(members);
    let mut ports = servers.iter().filter_map(|it| it.rsplit(':').next());
    match ports.next() {
        Some(port) if ports.all(|other| other == port) => Ok(format!("https://{host}:{port}")),
        _ => Err(DifferentPorts { host: host.into() }),
    }
}

/// Prints where the Services of a manifest are, if the cluster has a shared address or a name.
pub(super) async fn print_applied(connection: &Connection, applied: &[Applied]) {
    let services: Vec<_> = applied.iter().filter(|it| it.kind == "Service").collect();
    if services.is_empty() {
        return;
    }
    let cluster = of(connection).await;
    let Some(host) = cluster.address.or(cluster.name) else {
        return;
    };
    for Applied {
        namespace, name, ..
    } in services
    {
        // The objects have been applied, even if this user may not read them.
        if let Some(namespace) = namespace
            && let Ok(object) = Object::new("Service", namespace, name)
            && let Ok(Some(service)) = object.find(connection).await
        {
            for port in Service(&service).outside_ports() {
                print_line(&format!("Service {name}: {host}:{port}"));
            }
        }
    }
}

/// `coracle members trust-network`. It must never reach a member on another machine.
pub(super) async fn trust_network(selector: &ClusterSelector) -> Result<()> {
    let data_dir = match &selector.data_dir {
        Some(directory) => directory.clone(),
        None => connection::default_data_dir()?,
    };
    let entry = connection::entry_of(&data_dir)?.with_context(|| {
        format!(
            "no member is running on {}; `--data-dir` selects another directory",
            data_dir.display()
        )
    })?;
    let trusted = Connection::to_one(&entry)?
        .call(TrustNetwork, &(), &())
        .await?;
    if trusted.ranges.is_empty() {
        print_line("This machine is in no unknown network.");
    }
    for range in trusted.ranges {
        print_line(&format!(
            "This machine now serves its node ports and its Ingress in {range}."
        ));
    }
    Ok(())
}
