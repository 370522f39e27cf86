//! Answers to the cluster's name in multicast DNS.
//!
//! The leader answers, because a new one is elected within a second or two, and its announcement
//! replaces the old address in every cache. In a network without the leader, its followers answer.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_engine::MemberRecord;
use coracle_engine::membership::shared_address::holder;
use coracle_network::dns::MULTICAST_PORT;
use coracle_network::exposure::LocalNetwork;
use mdns_sd::{IfKind, ServiceDaemon, ServiceInfo};
use socket2::{Domain, Socket, Type};
use tokio::time::sleep;

use super::{Lan, POLL_INTERVAL, is_within};
use crate::presence;

/// mdns-sd publishes a host name only as part of a service.
const SERVICE: &str = "_coracle-api._tcp.local.";
/// The delay after an error.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Dropping it withdraws the name.
struct Responder {
    daemon: ServiceDaemon,
    addresses: Vec<IpAddr>,
    interfaces: Vec<Interface>,
}

/// An IPv4 address of the machine, and the interface that has it.
#[derive(PartialEq, Eq)]
struct Interface {
    address: IpAddr,
    /// An adapter that is plugged in again has its old name, and a new index.
    index: Option<u32>,
}

fn interfaces() -> Vec<Interface> {
    let all = presence::interfaces().into_iter();
    all.filter(|it| it.ip().is_ipv4() && it.is_oper_up())
        .map(|it| Interface {
            address: it.ip(),
            index: it.index,
        })
        .collect()
}

/// Returns whether a program has the port of multicast DNS and does not share it. mdns-sd would
/// start all the same, and receive no query.
fn is_port_taken() -> bool {
    let bind = || {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        socket.set_reuse_address(true)?;
        #[cfg(unix)]
        socket.set_reuse_port(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, MULTICAST_PORT)).into())
    };
    bind().is_err_and(|error: io::Error| error.kind() == io::ErrorKind::AddrInUse)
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
            // mdns-sd does not announce a fixed address on an interface that gets it later, as a
            // dock or a bridge does. So a change of the interfaces takes a new responder.
            let interfaces = interfaces();
            responder.take_if(|it| it.addresses != addresses || it.interfaces != interfaces);
            let must_start = responder.is_none() && !addresses.is_empty();
            let is_blocked = must_start && is_port_taken();
            self.is_name_blocked.store(is_blocked, Ordering::Relaxed);
            if must_start && !is_blocked {
                match self.respond_with(addresses, interfaces) {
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

    fn respond_with(
        &self,
        addresses: Vec<IpAddr>,
        interfaces: Vec<Interface>,
    ) -> mdns_sd::Result<Responder> {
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
            interfaces,
        };
        responder.daemon.disable_interface(IfKind::IPv6)?;
        responder.daemon.register(service)?;
        Ok(responder)
    }
}
