//! Searches for members on the local network using multicast DNS.

use std::net::SocketAddr;
use std::time::Duration;

use coracle_raft::MemberId;
use mdns_sd::{Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio::time::{sleep, timeout};

use super::{Network, POLL_INTERVAL, wait_for_missing_peer};

/// The service that members announce. The part before `_tcp` has at most 15 characters (RFC 6335).
const SERVICE: &str = "_coracle._tcp.local.";
/// The delay before retrying multicast DNS after an error, such as having no network.
const FAILED_WAIT: Duration = Duration::from_secs(10);

/// Announces this member and listens for the others while one of them is missing.
pub(super) async fn search(network: &Network, cluster: &str, listening: SocketAddr) {
    if listening.ip().is_loopback() {
        return;
    }
    loop {
        wait_for_missing_peer(network).await;
        match Announcement::begin(network.me, cluster, listening) {
            Ok(announcement) => {
                while !network.missing().is_empty() {
                    match timeout(POLL_INTERVAL, announcement.answers.recv_async()).await {
                        Ok(Ok(ServiceEvent::ServiceResolved(answer))) => {
                            announcement.take(network, &answer);
                        }
                        Ok(Err(_)) => break,
                        Ok(Ok(_)) | Err(_) => {}
                    }
                }
            }
            Err(error) => {
                tracing::info!(%error, "cannot discover members on the local network");
                sleep(FAILED_WAIT).await;
            }
        }
    }
}

/// This member's announcement on the local network, and the responses from others. Dropping it
/// withdraws the announcement.
struct Announcement {
    daemon: ServiceDaemon,
    answers: Receiver<ServiceEvent>,
    cluster: String,
}

impl Announcement {
    fn begin(me: MemberId, cluster: &str, listening: SocketAddr) -> mdns_sd::Result<Self> {
        let name = instance(me, cluster);
        let host = format!("coracle-{name}.local.");
        let auto = listening.ip().is_unspecified();
        let address = if auto {
            String::new()
        } else {
            listening.ip().to_string()
        };
        let properties: &[(&str, &str)] = &[];
        let mut service =
            ServiceInfo::new(SERVICE, &name, &host, address, listening.port(), properties)?;
        if auto {
            service = service.enable_addr_auto();
        }
        // The name contains the member's ID and cluster, so it is unique and needs no conflict
        // probing.
        service.set_requires_probe(false);
        let daemon = ServiceDaemon::new()?;
        let answers = daemon.browse(SERVICE)?;
        // Construct the value before the fallible calls below, so that `Drop` stops the daemon if
        // they fail.
        let announcement = Self {
            daemon,
            answers,
            cluster: cluster.to_owned(),
        };
        announcement.daemon.set_ip_check_interval(1)?;
        announcement.daemon.register(service)?;
        Ok(announcement)
    }

    fn take(&self, network: &Network, answer: &ResolvedService) {
        let Some(member) = member_of(answer.get_fullname(), &self.cluster) else {
            return;
        };
        let port = answer.get_port();
        let addresses = answer
            .get_addresses()
            .iter()
            .map(|address| SocketAddr::new(address.to_ip_addr(), port));
        network.add_hint(member, addresses.map(|address| address.to_string()));
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        // The daemon's thread sends the mDNS goodbye for this member, and exits.
        let _ = self.daemon.shutdown();
    }
}

/// The name of a member's announcement: its id and its cluster.
fn instance(member: MemberId, cluster: &str) -> String {
    format!("{}-{cluster}", member.0)
}

/// Returns the member that an announcement names, if it belongs to this cluster.
fn member_of(name: &str, cluster: &str) -> Option<MemberId> {
    let (id, other) = name
        .strip_suffix(SERVICE)?
        .strip_suffix('.')?
        .split_once('-')?;
    (other == cluster).then(|| id.parse().ok().map(MemberId))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_names_its_member_to_members_of_its_cluster_alone() {
        let name = format!("{}.{SERVICE}", instance(MemberId(3), "6b0a91"));
        assert_eq!(name, "3-6b0a91._coracle._tcp.local.");
        assert_eq!(member_of(&name, "6b0a91"), Some(MemberId(3)));
        assert_eq!(member_of(&name, "ffffff"), None);
        for strange in [
            "",
            "3",
            "-6b0a91._coracle._tcp.local.",
            "printer._ipp._tcp.local.",
            "x-6b0a91._coracle._tcp.local.",
        ] {
            assert_eq!(member_of(strange, "6b0a91"), None, "{strange}");
        }
    }
}
