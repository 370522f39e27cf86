//! Datagram channels and name lookups for guests, and the addresses that no pod may reach.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use coracle_api::Uid;
use coracle_runtime::{ByteStream, OpenError};
use futures_util::future::BoxFuture;

use super::datagrams::dial_datagrams;
use super::endpoints;
use super::names::Name;
use super::{End, Meant, PodPort, Protocol, ServicePort, Via, dial_pod, meaning, no_such_host, node_of, own_address};
use crate::DataPlane;

/// The addresses of cloud metadata services, besides the link-local ones.
const METADATA: [IpAddr; 3] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
];
/// Why a pod does not get there.
pub(super) const UNREACHABLE: &str = "it is the machine's own, and no pod's";

/// Normalizes an address. An IPv4-mapped address becomes IPv4, and the unspecified address means the pod itself.
pub(super) fn plain(address: IpAddr) -> IpAddr {
    let address = address.to_canonical();
    if address.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address }
}

/// Whether a pod may reach an outside address. That excludes the machine's loopback, and link-local addresses, where clouds serve
/// credentials.
pub(super) fn is_reachable(address: IpAddr) -> bool {
    let address = plain(address);
    let is_of_link = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !is_of_link && !METADATA.contains(&address)
}

/// Opens a stream for the datagrams that a guest sends from a port of its pod. Each datagram has its length in two bytes before it.
///
/// # Errors
///
/// When a policy forbids it, or nothing takes datagrams there.
pub fn datagrams_from_pod<'a>(
    plane: &'a Arc<DataPlane>,
    from: &'a Uid,
    port: u16,
    to: SocketAddr,
) -> BoxFuture<'a, Result<ByteStream, OpenError>> {
    Box::pin(async move {
        let to = SocketAddr::new(plain(to.ip()), to.port());
        let view = plane.view();
        if to.ip().is_loopback() {
            let own = PodPort::of(node_of(&view, from), from.clone(), to.port(), Protocol::Udp);
            return dial_pod(plane, &own.inside()).await;
        }
        let end = End::Pod(from.clone());
        let service = |service, via| {
            let (from, peer) = (end.clone(), from.to_string());
            Meant::Service(ServicePort { service, port: to.port(), protocol: Protocol::Udp, peer, via, from })
        };
        let meant = match endpoints::service_at(&view, to.ip()) {
            Some(key) => service(key, Via::Inside(node_of(&view, from))),
            None => match endpoints::service_outside(plane, &view, to.ip(), to.port(), Protocol::Udp) {
                Some(key) => service(key, Via::Anyhow),
                None => Meant::Address(to, end.clone()),
            },
        };
        let source = own_address(plane, &view, from).map(|address| SocketAddr::new(address, port));
        drop(view);
        Ok(dial_datagrams(plane, &meant, source).await?.0)
    })
}

/// Resolves a name for a guest: to a Service's address, a headless Service's ready pods, or the reachable addresses of an outside name.
///
/// # Errors
///
/// When the name has no address.
pub async fn resolve(plane: &DataPlane, from: &Uid, name: &str) -> Result<Vec<IpAddr>, OpenError> {
    let view = plane.view();
    let mut found = match meaning(&view, from, name) {
        Name::Address(address) => vec![address],
        Name::Service(key) => match endpoints::cluster_ip(&view, &key) {
            Some(address) => vec![address],
            None => endpoints::addresses(&view, &key),
        },
        Name::Endpoint(key, label) => {
            endpoints::of_label(&view, &key, &label, 0).into_iter().map(|endpoint| endpoint.address).collect()
        }
        Name::Outside(outside) => {
            drop(view);
            let addresses = tokio::net::lookup_host((outside.as_str(), 0)).await.map_err(|_| no_such_host(name))?;
            addresses.map(|address| address.ip()).filter(|address| is_reachable(*address)).collect()
        }
        Name::Unknown => Vec::new(),
    };
    found.dedup();
    if found.is_empty() { Err(no_such_host(name)) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_answers_to_the_machine_alone_is_not_reached_however_it_is_written() {
        for address in [
            "127.0.0.1",
            "127.1.2.3",
            "0.0.0.0",
            "::",
            "::1",
            "::ffff:127.0.0.1",
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "fe80::1",
            "fd00:ec2::254",
        ] {
            assert!(!is_reachable(address.parse().unwrap()), "{address}");
        }
        for address in ["10.0.0.1", "192.168.1.10", "93.184.216.34", "2001:db8::1", "fd00::1"] {
            assert!(is_reachable(address.parse().unwrap()), "{address}");
        }
    }
}
