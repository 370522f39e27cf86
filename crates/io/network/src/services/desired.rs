//! Computes which host ports the Services in a view need, and the target of each. This module does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::resources::SERVICES;
use coracle_base::{Collect as _, OrderBy as _};
use coracle_store::View;

use crate::dialer::{Protocol, Service};
use crate::reserved::ReservedPorts;

/// A port of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostPort {
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) protocol: Protocol,
}

/// Why a port is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// A service's node port: the allocator gives each to one service only.
    NodePort,
    /// A health check port, which tells load balancers whether the node has local endpoints.
    Health,
    /// A service of type LoadBalancer.
    LoadBalancer,
    /// One of a service's external addresses is this machine's.
    ExternalAddress,
}

impl Purpose {
    /// The name in messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::NodePort => "node port",
            Self::Health => "health check node port",
            Self::LoadBalancer => "load balancer port",
            Self::ExternalAddress => "external port",
        }
    }
}

/// The target of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PortTarget {
    pub(super) service: ObjectKey,
    /// The service's port.
    pub(super) port: u16,
    pub(super) purpose: Purpose,
    /// The allowed source ranges. An empty list allows every client.
    pub(super) sources: Arc<[String]>,
}

/// The ports to open, and those that Services cannot have.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DesiredPorts {
    pub(super) host_ports: BTreeMap<HostPort, PortTarget>,
    /// Each conflict's port, the losing Service and the port's owner. The owner is `None` for a
    /// reserved port.
    pub(super) conflicts: Vec<(HostPort, PortTarget, Option<ObjectKey>)>,
    /// The Services that lack some of their ports because of the machine's port limit.
    pub(super) over_limit: BTreeSet<ObjectKey>,
}

impl DesiredPorts {
    /// Replaces wildcard ports for UDP and port 53 with a port on each of the machine's addresses.
    ///
    /// A wildcard socket may reply to a datagram from the wrong address. It also cannot share port
    /// 53 with the machine's resolver.
    pub(super) fn on_each_address(mut self, own: &BTreeSet<IpAddr>, port_limit: usize) -> Self {
        let splits = |host_port: &HostPort, _: &mut PortTarget| {
            host_port.address.is_unspecified()
                && (host_port.protocol == Protocol::Udp || host_port.port == crate::dns::PORT)
        };
        for (host_port, behind) in self.host_ports.extract_if(.., splits).collect::<Vec<_>>() {
            for &address in own
                .iter()
                .filter(|own| own.is_ipv4() || host_port.address.is_ipv6())
            {
                if self.host_ports.len() < port_limit {
                    self.host_ports
                        .entry(HostPort {
                            address,
                            ..host_port
                        })
                        .or_insert_with(|| behind.clone());
                } else {
                    self.over_limit.insert(behind.service.clone());
                }
            }
        }
        self
    }
}

/// The ports that all Services want, given the node-port address and the machine's addresses. At
/// most `port_limit` ports are included.
pub(super) fn desired(
    view: &View,
    address: IpAddr,
    own: &BTreeSet<IpAddr>,
    reserved: &ReservedPorts,
    port_limit: usize,
) -> DesiredPorts {
    let mut wishes = Vec::new();
    for object in view.list(&SERVICES, None) {
        if object.metadata().deletion_timestamp.is_some() {
            continue;
        }
        let Some(service) = view.decode::<Service>(object) else {
            continue;
        };
        // Timestamps are in whole seconds. On a tie, prefer the Service that already has a load
        // balancer address.
        let age = (
            object.metadata().creation_timestamp,
            !service.is_balanced(),
            object.key().clone(),
        );
        let of_service = requested_ports(object.key(), &service, address, own);
        wishes.extend(
            of_service
                .into_iter()
                .map(|(host_port, behind)| ((behind.purpose, age.clone()), host_port, behind)),
        );
    }
    // Allocated node ports take precedence. The other ports go to the oldest Service.
    wishes.order_by(|(a, ..), (b, ..)| a.cmp(b));
    let mut desired = DesiredPorts::default();
    for (_, host_port, behind) in wishes {
        match desired.host_ports.get(&host_port) {
            None if reserved.has(host_port.port, host_port.protocol) => {
                desired.conflicts.push((host_port, behind, None));
            }
            None if desired.host_ports.len() >= port_limit => {
                desired.over_limit.insert(behind.service);
            }
            None => drop(desired.host_ports.insert(host_port, behind)),
            Some(owner) if owner.service == behind.service => {}
            Some(owner) => desired
                .conflicts
                .push((host_port, behind, Some(owner.service.clone()))),
        }
    }
    desired
}

fn requested_ports(
    key: &ObjectKey,
    service: &Service,
    address: IpAddr,
    own: &BTreeSet<IpAddr>,
) -> Vec<(HostPort, PortTarget)> {
    let spec = &service.spec;
    let mut wishes = Vec::new();
    let ranges: Arc<[String]> = spec
        .load_balancer_source_ranges
        .as_deref()
        .unwrap_or_default()
        .into();
    let externals: BTreeSet<&IpAddr> = spec.external_ips.iter().flatten().collect_set();
    let mut wish = |address, port, protocol, behind, purpose| {
        let sources = match purpose {
            Purpose::LoadBalancer => Arc::clone(&ranges),
            _ => Arc::default(),
        };
        wishes.push((
            HostPort {
                address,
                port,
                protocol,
            },
            PortTarget {
                service: key.clone(),
                port: behind,
                purpose,
                sources,
            },
        ));
    };
    // A `loadBalancerClass` hands the Service to another implementation.
    let is_balanced = spec.kind == "LoadBalancer" && spec.load_balancer_class.is_none();
    for port in spec.ports.iter().flatten() {
        let (Some(number), Some(protocol)) = (port.port, port.protocol()) else {
            continue;
        };
        if let Some(node_port) = port.node_port.filter(|node_port| *node_port != 0) {
            wish(address, node_port, protocol, number, Purpose::NodePort);
        }
        if is_balanced {
            wish(address, number, protocol, number, Purpose::LoadBalancer);
        }
        for &external in &externals {
            // If node ports are restricted to one address, external IPs are restricted to it too.
            if own.contains(external) && (address.is_unspecified() || address == *external) {
                wish(
                    *external,
                    number,
                    protocol,
                    number,
                    Purpose::ExternalAddress,
                );
            }
        }
    }
    if let Some(port) = spec.health_check_node_port.filter(|port| *port != 0)
        && spec.external_traffic_policy.as_deref() == Some("Local")
    {
        wish(address, port, Protocol::Tcp, 0, Purpose::Health);
    }
    wishes
}

#[cfg(test)]
mod tests;
