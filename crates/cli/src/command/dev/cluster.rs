//! The cluster of `coracle dev`: the running one, or a temporary one inside this process.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail};
use coracle::{Cluster, Manifest};
use coracle_api::well_known::DEV_IMAGE_HOST;
use serde_json::json;
use tempfile::TempDir;

use super::Dev;
use crate::connection::{self, Connection};
use crate::image::ImageScope;
use crate::kubeconfig::{self, Entry, Owner};
use crate::member_options::{Docker, HostNetwork, Up};
use crate::program::images::untag_if_held;
use crate::terminal::{note, print_line};
use crate::{manifest, member};

/// The temporary cluster takes any free port.
const UP: [&str; 3] = ["--memory", "--listen=0", "--ingress-https=off"];
/// The range of node ports.
const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;
/// The ports for the temporary cluster's Ingress. The default, 80, needs root.
const INGRESS_PORTS: RangeInclusive<u16> = 8080..=8999;

pub(super) struct DevCluster {
    pub(super) connection: Connection,
    temporary: Option<Temporary>,
}

struct Temporary {
    cluster: Cluster,
    /// Holds the kubeconfig through which other commands reach the cluster.
    _directory: TempDir,
}

impl DevCluster {
    pub(super) async fn find_or_start(
        dev: &Dev,
        docker: Docker,
        network: HostNetwork,
    ) -> Result<Self> {
        let selector = &dev.selector;
        let is_named = selector.data_dir.is_some() || selector.kubeconfig.is_some();
        let selected = if is_named {
            Some(connection::select(selector).await?)
        } else {
            connection::select_known(selector).await?
        };
        if let Some(selected) = selected {
            let server = &selected.entry.server;
            if selected.connection.is_alive().await {
                selected.connection.check_is_current().await?;
                print_line(&format!("Using the cluster at {server}."));
                return Ok(Self {
                    connection: selected.connection,
                    temporary: None,
                });
            }
            if is_named {
                bail!("the cluster at {server} is not responding; start it with `coracle up -d`");
            }
            note(&format!("The cluster at {server} is not responding."));
        }
        Self::start(dev, docker, network).await
    }

    async fn start(dev: &Dev, docker: Docker, network: HostNetwork) -> Result<Self> {
        let mut options = temporary_options(dev)?;
        options.machine.docker = docker;
        options.network.host = network;
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        let cluster = member::start_in_memory(&options).await?;
        let address = cluster.address().context("the cluster has no address")?;
        let entry = Entry {
            server: format!("https://{address}"),
            ca_certificate: cluster.ca_certificate(),
            token: cluster.token(),
            servers: Vec::new(),
        };
        let path = directory.path().join("kubeconfig");
        kubeconfig::write(&kubeconfig::Files::one(&path), &entry, &Owner::new(None))?;
        print_line(&format!(
            "Started a temporary cluster. Other commands reach it with --kubeconfig {}",
            coracle::cli::shell_word(&path)
        ));
        if dev.workload.host.is_some() {
            let address = &options.network.ingress_http;
            print_line(&format!("Its Ingress gets the address {address}."));
        }
        let connection = Connection::in_process(&cluster);
        let name = dev.workload.namespace.on(&connection);
        if name != connection::DEFAULT_NAMESPACE {
            let namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            manifest::apply(&connection, &Manifest::from_objects([namespace])?).await?;
        }
        let temporary = Temporary {
            cluster,
            _directory: directory,
        };
        Ok(Self {
            connection,
            temporary: Some(temporary),
        })
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// The host at which the cluster's node ports are open.
    pub(super) fn host(&self) -> &str {
        if self.is_temporary() {
            "127.0.0.1"
        } else {
            self.connection.host()
        }
    }

    /// Returns a free node port for a temporary cluster, which would otherwise choose the same one
    /// as every other cluster on this machine.
    pub(super) fn node_port(&self) -> Option<u16> {
        self.temporary.as_ref()?;
        free_port(NODE_PORTS)
    }

    pub(super) async fn stop(self) {
        if let Some(temporary) = self.temporary {
            let images = ImageScope::Cluster
                .list(&self.connection)
                .await
                .unwrap_or_default();
            // A temporary cluster has nothing to save.
            let _ = temporary.cluster.shutdown().await;
            // Docker Engine outlives the cluster, and keeps an image while a container uses it.
            for image in images {
                if image.name.starts_with(DEV_IMAGE_HOST) {
                    untag_if_held(&image).await;
                }
            }
            print_line("The temporary cluster is gone.");
        }
    }
}

/// Returns the options of the temporary cluster.
fn temporary_options(dev: &Dev) -> Result<Up> {
    let mut options = Up::from_words(&UP)?;
    options.network.ingress_http = if dev.workload.host.is_some() {
        let port = free_port(INGRESS_PORTS).context("no port is free for the Ingress")?;
        format!("{}:{port}", Ipv4Addr::LOCALHOST)
    } else {
        "off".to_owned()
    };
    Ok(options)
}

fn free_port(mut ports: RangeInclusive<u16>) -> Option<u16> {
    ports.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use clap::Parser as _;

    use super::*;
    use crate::command::{Args, Command};

    #[test]
    fn the_ingress_of_a_temporary_cluster_needs_no_root() {
        let arguments = Args::parse_from(["coracle", "dev", "--host", "web.example.com"]);
        let Command::Dev(dev) = arguments.command else {
            unreachable!("the command is `dev`");
        };
        let options = temporary_options(&dev).unwrap();
        let address: SocketAddr = options.network.ingress_http.parse().unwrap();
        assert!(address.ip().is_loopback() && address.port() >= 1024);
    }
}
