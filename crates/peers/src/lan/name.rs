//! Answers to the cluster's name in multicast DNS.
//!
//! The leader answers, because a new one is elected within a second or two, and its announcement
//! replaces the old address in every cache. In a network without the leader, its followers answer.

use std::net::IpAddr;
use std::time::Duration;

use coracle_engine::MemberRecord;
use coracle_engine::membership::shared_address::holder;
use coracle_network::exposure::LocalNetwork;
use mdns_sd::{IfKind, ServiceDaemon, ServiceInfo};
use tokio::time::sleep;

use super::{Lan, POLL_INTERVAL, is_within};

/// mdns-sd publishes a host name only as part of a service.
const SERVICE: &str = "_coracle-api._tcp.local.";
/// The delay after an error.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Dropping it withdraws the name.
struct Responder {
    daemon: ServiceDaemon,
    addresses: Vec<IpAddr>,
}

impl Drop for Responder {
    fn drop(&mut self) {
        let _ = self.daemon.shutdown();
    }
}

impl Lan {
    pub(super) async fn answer_to_name(&self) {
        // A worker serves neither the API nor Ingresses.
        if self.replica.is_worker {
            return;
        }
        let mut responder: Option<Responder> = None;
        let mut leads = self.replica.leads.clone();
        while !self.leaving.is_cancelled() {
            let addresses = self.addresses_of_name();
            responder.take_if(|responder| responder.addresses != addresses);
            if responder.is_none() && !addresses.is_empty() {
                match self.respond_with(addresses) {
                    Ok(started) => responder = Some(started),
                    Err(error) => {
                        tracing::warn!(%error, "cannot answer to the name {}", self.name);
                        sleep(RETRY_AFTER).await;
                    }
                }
            }
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                Ok(()) = leads.changed() => {}
            }
        }
    }

    /// Returns one address for each network in which this member answers.
    fn addresses_of_name(&self) -> Vec<IpAddr> {
        if self.name().is_none() {
            return Vec::new();
        }
        let (Some(leader), _) = self.replica.leader_and_voters() else {
            return Vec::new();
        };
        let view = self.replica.view();
        let mut networks = self.open.lock().clone();
        if leader != self.network.me {
            let record = MemberRecord::find(&view, leader);
            let Some(leader) = record.filter(|_| self.network.reaches(leader)) else {
                return Vec::new();
            };
            networks.retain(|network| !leader.addresses.iter().any(|it| is_within(network, it)));
        }
        // Browsers cache an answer for a minute, and the shared address outlives this machine.
        let shared = holder(&view).and(self.shared_address()).map(IpAddr::V4);
        let address_in = |network: &LocalNetwork| {
            let shared = shared.filter(|shared| network.range.contains(*shared));
            shared.or(network.own.first().copied())
        };
        networks.iter().filter_map(address_in).collect()
    }

    fn respond_with(&self, addresses: Vec<IpAddr>) -> mdns_sd::Result<Responder> {
        let instance = self.name.trim_end_matches(".local");
        let host = format!("{}.", self.name);
        let port = self.listening.port();
        let properties: &[(&str, &str)] = &[];
        let mut service =
            ServiceInfo::new(SERVICE, instance, &host, &addresses[..], port, properties)?;
        service.set_host_ttl(ServiceInfo::MIN_TTL)?;
        // A probe could find the previous leader, and would then choose another name.
        service.set_requires_probe(false);
        let responder = Responder {
            daemon: ServiceDaemon::new()?,
            addresses,
        };
        responder.daemon.disable_interface(IfKind::IPv6)?;
        responder.daemon.register(service)?;
        Ok(responder)
    }
}
