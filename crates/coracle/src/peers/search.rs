//! The search for unreachable members. Laptops move, and a move may change every address.
//!
//! While a connection to a member is missing, this member asks in three ways. It uses multicast DNS on the local network (RFC 6762, RFC 6763),
//! the machine's resolver, and the members that it reaches. Every address that comes back is a hint: a connection counts only when the other side
//! shows the certificate of the missing member.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::MemberId;
use mdns_sd::{Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio::time::{sleep, timeout};

use super::Network;

/// The service that members announce. The part before `_tcp` has at most 15 characters (RFC 6335).
const SERVICE: &str = "_coracle._tcp.local.";
/// How often a member looks whether it misses another one.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How many looks in a row find a member missing before the search begins: a restart takes less.
const LOOKS: u32 = 3;
/// How often other members are asked, and the resolver.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long multicast DNS rests after an error, such as a machine without a network.
const FAILED_WAIT: Duration = Duration::from_secs(10);
/// How many members are asked at a time.
const ASKED_MAX: usize = 3;

/// Searches for missing members until this member stops. `listening` is the address that this member listens at: a member that listens on
/// loopback is not announced. `named` is the address of any member, `HOST:PORT`, where a user names one.
pub(crate) async fn search(network: Arc<Network>, cluster: String, listening: SocketAddr, named: Option<String>) {
    let searching = async {
        tokio::join!(
            by_multicast(&network, &cluster, listening),
            by_name(&network),
            by_asking(&network),
            at_address(&network, named),
        );
    };
    tokio::select! {
        () = searching => {}
        () = network.shutdown.cancelled() => {}
    }
}

/// Waits until a member is missing for longer than a restart takes.
async fn until_missing(network: &Network) {
    let mut looks = 0;
    while looks < LOOKS {
        sleep(LOOK_EVERY).await;
        looks = if network.missing().is_empty() { 0 } else { looks + 1 };
    }
}

async fn by_multicast(network: &Network, cluster: &str, listening: SocketAddr) {
    if listening.ip().is_loopback() {
        return;
    }
    loop {
        until_missing(network).await;
        match Announcement::begin(network.me, cluster, listening) {
            Ok(announcement) => {
                while !network.missing().is_empty() {
                    match timeout(LOOK_EVERY, announcement.answers.recv_async()).await {
                        Ok(Ok(ServiceEvent::ServiceResolved(answer))) => announcement.take(network, &answer),
                        Ok(Err(_)) => break,
                        Ok(Ok(_)) | Err(_) => {}
                    }
                }
            }
            Err(error) => {
                tracing::info!(%error, "members that moved cannot be looked for on the local network");
                sleep(FAILED_WAIT).await;
            }
        }
    }
}

/// This member's announcement on the local network, and the answers of others. It ends with the value.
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
        let address = if auto { String::new() } else { listening.ip().to_string() };
        let properties: &[(&str, &str)] = &[];
        let mut service = ServiceInfo::new(SERVICE, &name, &host, address, listening.port(), properties)?;
        if auto {
            service = service.enable_addr_auto();
        }
        // The name holds the member's id and its cluster, so no other machine has the name.
        service.set_requires_probe(false);
        let daemon = ServiceDaemon::new()?;
        let answers = daemon.browse(SERVICE)?;
        let announcement = Self { daemon, answers, cluster: cluster.to_owned() };
        announcement.daemon.set_ip_check_interval(1)?;
        announcement.daemon.register(service)?;
        Ok(announcement)
    }

    fn take(&self, network: &Network, answer: &ResolvedService) {
        let Some(member) = member_of(answer.get_fullname(), &self.cluster) else { return };
        let port = answer.get_port();
        let addresses = answer.get_addresses().iter().map(|address| SocketAddr::new(address.to_ip_addr(), port));
        network.heard(member, addresses.map(|address| address.to_string()));
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        // The daemon's thread says goodbye for this member, and ends.
        let _ = self.daemon.shutdown();
    }
}

/// The name of a member's announcement: its id and its cluster.
fn instance(member: MemberId, cluster: &str) -> String {
    format!("{}-{cluster}", member.0)
}

/// The member that an announcement names, if it is of this cluster.
fn member_of(name: &str, cluster: &str) -> Option<MemberId> {
    let (id, other) = name.strip_suffix(SERVICE)?.strip_suffix('.')?.split_once('-')?;
    (other == cluster).then(|| id.parse().ok().map(MemberId))?
}

/// Networks whose router knows machines by name need no multicast.
async fn by_name(network: &Network) {
    loop {
        until_missing(network).await;
        for (member, name, port) in network.missing().into_iter().filter_map(|member| network.roster.named(member)) {
            // The resolver has its own limit on time. One lookup at a time keeps its threads few.
            if let Ok(found) = tokio::net::lookup_host((name.as_str(), port)).await {
                network.heard(member, found.map(|address| address.to_string()));
            }
        }
        sleep(ASK_EVERY).await;
    }
}

async fn by_asking(network: &Network) {
    loop {
        until_missing(network).await;
        let missing = network.missing();
        for helper in network.reached().into_iter().take(ASKED_MAX) {
            for (member, addresses) in network.whereabouts(helper, &missing).await {
                network.heard(member, addresses.into_iter());
            }
        }
        sleep(ASK_EVERY).await;
    }
}

async fn at_address(network: &Arc<Network>, named: Option<String>) {
    let Some(address) = named.filter(|address| !address.is_empty()) else { return };
    while let Err(why) = network.meet(&address).await {
        tracing::info!(address, why, "no other member is found at the address that the user named");
        sleep(ASK_EVERY).await;
        if network.missing().is_empty() && !network.reached().is_empty() {
            return;
        }
    }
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
        for strange in
            ["", "3", "-6b0a91._coracle._tcp.local.", "printer._ipp._tcp.local.", "x-6b0a91._coracle._tcp.local."]
        {
            assert_eq!(member_of(strange, "6b0a91"), None, "{strange}");
        }
    }
}
