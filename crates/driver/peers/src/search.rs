//! The search for unreachable members. Laptops move, and a move may change every address.
//!
//! While a member is unreachable, this member searches in three ways: multicast DNS on the local
//! network (RFC 6762, RFC 6763), the machine's resolver, and the members that it can still reach.
//! Every address found is only a hint. A connection counts only if the peer presents the missing
//! member's certificate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::MemberId;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use super::Network;

#[cfg(feature = "daemon")]
mod multicast;

/// How often a member checks whether any peer is unreachable.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive checks must find a member missing before the search starts. A restart takes
/// less time than this.
const POLLS: u32 = 3;
/// How often the other members and the resolver are queried.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How many members are asked at a time.
const QUERIED_MAX: usize = 3;

/// Searches for missing members until this member stops.
///
/// `listening` is this member's listen address. A member that listens on loopback is not announced.
/// `named` is the `HOST:PORT` address of any member, if the user gave one.
pub fn search(
    network: Arc<Network>,
    cluster: String,
    listening: SocketAddr,
    named: Option<String>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        #[cfg(feature = "daemon")]
        let by_multicast = multicast::search(&network, &cluster, listening);
        // Without the feature no member listens, so none can be announced.
        #[cfg(not(feature = "daemon"))]
        let by_multicast = async move { drop((cluster, listening)) };
        let searching = async {
            tokio::join!(
                by_multicast,
                by_name(&network, listening.port()),
                query_peers(&network),
                at_address(&network, named),
            );
        };
        tokio::select! {
            () = searching => {}
            () = network.shutdown.cancelled() => {}
        }
    })
}

/// Waits until a member has been missing for longer than a restart takes.
async fn wait_for_missing_peer(network: &Network) {
    let mut looks = 0;
    while looks < POLLS {
        sleep(POLL_INTERVAL).await;
        looks = if network.missing().is_empty() {
            0
        } else {
            looks + 1
        };
    }
}

/// Looks up missing members by host name. This works without multicast if the network's router
/// resolves machine names.
async fn by_name(network: &Network, own_port: u16) {
    loop {
        wait_for_missing_peer(network).await;
        // The resolver has its own timeout. Doing one lookup at a time limits the number of blocked
        // threads.
        for member in network.missing() {
            look_up(network, member, own_port).await;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Records the addresses that the resolver has for a member's name.
pub(super) async fn look_up(network: &Network, member: MemberId, own_port: u16) {
    let Some((_, name, port)) = network.peer_table.named(member) else {
        return;
    };
    let Ok(found) = tokio::net::lookup_host((name.as_str(), port)).await else {
        return;
    };
    // Two machines may have the same host name, which each resolves to its own loopback address.
    let is_own = |address: &SocketAddr| address.ip().is_loopback() && port == own_port;
    let others = found.filter(|address| !is_own(address));
    network.add_hint(member, others.map(|address| address.to_string()));
}

async fn query_peers(network: &Network) {
    loop {
        wait_for_missing_peer(network).await;
        let missing = network.missing();
        for helper in network
            .reached()
            .into_iter()
            .filter(|member| network.peer_table.is_full(*member))
            .take(QUERIED_MAX)
        {
            for (member, addresses) in network.whereabouts(helper, &missing).await {
                network.add_hint(member, addresses.into_iter());
            }
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn at_address(network: &Network, named: Option<String>) {
    let Some(address) = named.filter(|address| !address.is_empty()) else {
        return;
    };
    while let Err(error) = network.discover(&address).await {
        tracing::info!(
            address,
            %error,
            "no other member is found at the address that the user named"
        );
        sleep(PROBE_INTERVAL).await;
        if network.missing().is_empty() && !network.reached().is_empty() {
            return;
        }
    }
}
