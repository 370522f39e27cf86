//! The requests and the warnings about the shared address and unknown networks.

use std::net::Ipv4Addr;

use coracle_api::resources::NODES;
use coracle_api::typed::Node;
use coracle_api::well_known::HOST_NETWORK_CONDITION;
use coracle_api::{ObjectKey, Status};
use coracle_engine::Published as _;
use coracle_engine::membership::shared_address::holder;
use coracle_network::dns::MULTICAST_PORT;
use coracle_peers::lan::{LanReport, Obstacle};
use coracle_routes::types::{ClusterAddress, TrustedNetworks};
use coracle_why::{Member, Role};

use crate::api_server::ApiServer;

impl ApiServer {
    pub(crate) fn cluster_address(&self) -> ClusterAddress {
        let view = self.replica.local_view();
        let name = self.peers.lan.get().and_then(|lan| lan.name());
        let holder = holder(&view).filter(|_| self.replica.quorum_loss().is_none());
        let mut cluster = ClusterAddress::default();
        cluster.name = name.map(str::to_owned);
        cluster.address = view.settings().shared_address().map(|it| it.to_string());
        cluster.holder = holder.map(|member| member.0);
        cluster
    }

    /// Refuses a new shared address unless it is free, and this member could hold it.
    pub(crate) async fn check_shared_address(&self, address: Ipv4Addr) -> Result<(), Status> {
        self.replica.read().await?;
        if self.replica.view().settings().shared_address() == Some(address) {
            return Ok(());
        }
        // A member that is switched off answers no probe.
        let members = self.data_plane.api.member_addresses();
        let checked = match self.peers.lan.get() {
            None => Err(Obstacle::NotListening),
            Some(_) if members.iter().any(|it| it.ip() == address) => Err(Obstacle::InUse),
            Some(lan) => lan.check_address(address).await,
        };
        checked.map_err(|obstacle| {
            Status::bad_request(cannot_hold(&self.data_plane.node, address, obstacle))
        })
    }

    pub(crate) fn trust_networks(&self) -> Result<TrustedNetworks, Status> {
        let opened = match self.peers.lan.get() {
            Some(lan) => lan.trust_networks().map_err(Status::internal)?,
            None => Vec::new(),
        };
        let ranges = opened.iter().map(|it| it.range.to_string()).collect();
        Ok(TrustedNetworks { ranges })
    }

    pub(crate) fn lan_report(&self) -> Option<LanReport> {
        self.peers.lan.get().map(|lan| lan.report())
    }

    /// Warns of closed ports, of a name that nobody answers to, and of a shared address that no
    /// second member could take over.
    pub(crate) fn lan_warnings(
        &self,
        members: &[Member],
        reports: &[Option<LanReport>],
    ) -> Vec<String> {
        let address = self.replica.view().settings().shared_address();
        let mut warnings = Vec::new();
        let mut obstacles = Vec::new();
        let mut candidates = 0;
        for (Member { name, role, .. }, report) in members.iter().zip(reports) {
            let Some(report) = report else { continue };
            if let Some(range) = report.closed {
                let exception = if self.has_host_network(name) {
                    ""
                } else {
                    ", except for any hostPort, which needs the host network"
                };
                warnings.push(format!(
                    "{name} is in the unknown network {range}, so it has closed the cluster's ports there{exception}. \
                     To open them, run on {name}: coracle members trust-network"
                ));
            }
            if report.is_name_blocked {
                warnings.push(format!(
                    "{name} cannot answer to the cluster's name under .local, because UDP port {MULTICAST_PORT} is taken there. \
                     Stop the program that has it, or give `--dns` another port."
                ));
            }
            match address.zip(report.obstacle) {
                Some((address, obstacle)) => {
                    obstacles.push(cannot_hold(name, address, obstacle) + ".");
                }
                None => candidates += usize::from(*role != Role::Worker),
            }
        }
        if candidates < 2 {
            warnings.append(&mut obstacles);
        }
        warnings
    }

    fn has_host_network(&self, node: &str) -> bool {
        let key = ObjectKey::new(NODES, "", node);
        let node = self.replica.local_view().typed::<serde_json::Value>(&key);
        node.is_some_and(|node| {
            let conditions = Node(&node).status().conditions();
            conditions.of_type(HOST_NETWORK_CONDITION).is_true()
        })
    }
}

fn cannot_hold(member: &str, address: Ipv4Addr, obstacle: Obstacle) -> String {
    format!("{member} cannot hold {address}: {obstacle}")
}
