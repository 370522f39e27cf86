//! A member's addresses and the certificates for them. The member checks them regularly, because laptops move.
//!
//! An address that changes gets a new certificate of the API server, and is written into the list of members.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_disk::DataDirectory;
use coracle_engine::MemberRecord;
use coracle_raft::MemberId;
use coracle_store::View;
use tokio::sync::watch;

use crate::Error;
use crate::member_file::MemberFile;
use crate::peers::Network;
use crate::replica::Replica;
use crate::tls::{Authority, ServerCertificate};

/// The interval between checks of the machine's addresses.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The most addresses that a member publishes.
const ADDRESSES_MAX: usize = 8;
/// An unassigned address (RFC 5737). The route to it reveals the machine's own source address.
const NOBODY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// A member's addresses and certificates.
pub(crate) struct Presence {
    id: MemberId,
    listening: SocketAddr,
    /// The address of the API server's own Service.
    service: IpAddr,
    addresses: Vec<IpAddr>,
    pub(crate) certificate: Arc<ServerCertificate>,
    network: Option<Arc<Network>>,
    /// The file that lists the known members for the next start.
    member_file: Option<(DataDirectory, MemberFile)>,
}

impl Presence {
    /// A member that listens at an address.
    pub(crate) fn new(
        authority: Authority,
        network: Option<Arc<Network>>,
        member_file: Option<(DataDirectory, MemberFile)>,
        id: MemberId,
        listening: SocketAddr,
        service_network: Ipv4Addr,
    ) -> Result<Self, Error> {
        let service = IpAddr::V4(Ipv4Addr::from(u32::from(service_network) + 1));
        let addresses = addresses(listening.ip());
        let certificate = ServerCertificate::new(authority, &names(&addresses, listening, service))?;
        Ok(Self { id, listening, service, addresses, certificate, network, member_file })
    }

    /// Keeps certificates and the list of members as the machine is, until the member stops.
    pub(crate) async fn keep(mut self, replica: Arc<Replica>, node_address: watch::Sender<Option<IpAddr>>) {
        loop {
            tokio::select! {
                () = tokio::time::sleep(LOOK_EVERY) => {}
                () = replica.shutdown.cancelled() => return,
            }
            let addresses = addresses(self.listening.ip());
            let moved = addresses != self.addresses;
            if moved || self.certificate.is_due(replica.now().wall) {
                self.addresses = addresses;
                self.renew();
                if moved {
                    node_address.send_replace(self.addresses.first().copied());
                }
            }
            if self.network.is_some() {
                self.tell(&replica).await;
                self.remember(&replica.view());
            }
        }
    }

    fn renew(&self) {
        let names = names(&self.addresses, self.listening, self.service);
        match self.certificate.renew(&names) {
            Ok(()) => tracing::info!(addresses = ?self.addresses, "the certificate was signed anew"),
            Err(error) => tracing::error!(%error, "the certificate cannot be signed anew"),
        }
    }

    /// Stores the member list beside the log, so that a waiting start can name the missing members.
    fn remember(&mut self, view: &View) {
        let Some((directory, member_file)) = &mut self.member_file else { return };
        let members = MemberRecord::all(view);
        if members.is_empty() || member_file.members == members {
            return;
        }
        member_file.members = members;
        if let Err(error) = member_file.write(directory) {
            tracing::warn!(%error, "cannot save the list of members beside the log");
        }
    }

    /// Writes changed addresses into the member list.
    async fn tell(&self, replica: &Replica) {
        let view = replica.view();
        let Some(mut record) = MemberRecord::find(&view, self.id) else { return };
        let addresses = told(&self.addresses, self.listening);
        if addresses.is_empty() || record.addresses == addresses {
            return;
        }
        tracing::info!(?addresses, "this member is reached at other addresses now");
        record.addresses = addresses;
        if let Some(transaction) = record.update(&view)
            && let Err(status) = replica.propose(transaction).await
        {
            tracing::debug!(error = status.message, "the list of members is not changed yet");
        }
    }
}

/// The addresses to publish, as `ADDRESS:PORT`.
pub(crate) fn told_of(listening: SocketAddr) -> Vec<String> {
    told(&addresses(listening.ip()), listening)
}

fn told(addresses: &[IpAddr], listening: SocketAddr) -> Vec<String> {
    addresses.iter().map(|address| SocketAddr::new(*address, listening.port()).to_string()).collect()
}

/// The addresses in the API server's certificate.
fn names(addresses: &[IpAddr], listening: SocketAddr, service: IpAddr) -> Vec<IpAddr> {
    let mut names = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), advertised(listening).ip(), service];
    names.extend(addresses);
    names.sort_unstable();
    names.dedup();
    names
}

/// The addresses that others reach a listening socket by, the likeliest first.
fn addresses(listening: IpAddr) -> Vec<IpAddr> {
    if !listening.is_unspecified() {
        return vec![listening];
    }
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.retain(|interface| !is_for_containers(&interface.name));
    let first = outgoing();
    // A bridge that leads outside has the address that packets leave from. Any other one joins containers or virtual machines of this machine.
    let leads_outside = |interface: &if_addrs::Interface| Some(interface.ip()) == first || !is_bridge(&interface.name);
    let is_usable = |address: &IpAddr| is_reachable(address) && (address.is_ipv4() || listening.is_ipv6());
    let (outside, inside): (Vec<_>, Vec<_>) = interfaces.iter().partition(|interface| leads_outside(interface));
    let of = |interfaces: Vec<&if_addrs::Interface>| -> Vec<IpAddr> {
        interfaces.into_iter().map(if_addrs::Interface::ip).filter(is_usable).collect()
    };
    let mut addresses = of(outside);
    if addresses.is_empty() {
        // The machine has bridges alone, and no way to elsewhere.
        addresses = of(inside);
    }
    addresses.sort_unstable();
    addresses.dedup();
    // The default source address comes first, then IPv4 before IPv6.
    addresses.sort_by_key(|address| (Some(*address) != first, address.is_ipv6()));
    addresses.truncate(ADDRESSES_MAX);
    addresses
}

/// Whether Docker Engine made an interface, for Coracle or for other users. No other machine reaches its address, which goes with the containers.
fn is_for_containers(interface: &str) -> bool {
    let has_id = |prefix, digits| {
        interface.strip_prefix(prefix).is_some_and(|id| id.len() == digits && id.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    interface.starts_with("docker") || has_id("coracle", 8) || has_id("br-", 12)
}

/// Whether an interface is a bridge. Linux reports that, and on macOS the name shows it.
fn is_bridge(interface: &str) -> bool {
    interface.starts_with("bridge") || Path::new("/sys/class/net").join(interface).join("bridge").exists()
}

fn is_reachable(address: &IpAddr) -> bool {
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !link_local
}

/// The address that packets to elsewhere come from. Nothing is sent.
fn outgoing() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(NOBODY).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// The address that clients on this machine reach a listening socket by.
pub(crate) fn advertised(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), address.port())
    } else {
        address
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_listens_at_one_address_tells_of_that_one() {
        let listening = SocketAddr::from(([127, 0, 0, 1], 7443));
        assert_eq!(told_of(listening), ["127.0.0.1:7443"]);
    }

    #[test]
    fn one_that_listens_everywhere_tells_of_no_loopback() {
        let listening = SocketAddr::from(([0, 0, 0, 0], 6443));
        assert!(told_of(listening).iter().all(|address| !address.starts_with("127.") && address.ends_with(":6443")));
    }
}
