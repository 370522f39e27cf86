//! Chooses a pod range for a new node that runs containers. The range must be free on the machine's
//! Docker Engine.
//!
//! The cluster normally assigns ranges, but two clusters on one Docker Engine would both start with
//! the same one. So a node requests a range that neither Docker nor another node of its cluster is
//! using.

use std::net::Ipv4Addr;

use coracle_apiserver::ServerOptions;
use coracle_network::{Range, host_network};
use coracle_runtime_docker::DockerOptions;
use coracle_store::View;
use sha2::{Digest as _, Sha256};

use super::registration::{is_free, prefix_for};

/// Reserves a range on Docker Engine for a new node with room for `pods` pods.
pub(super) async fn reserve(
    view: &View,
    server: &ServerOptions,
    docker: DockerOptions,
    pods: u32,
) -> Option<(Ipv4Addr, u8)> {
    let seed = format!("{} {}", docker.cluster, docker.node);
    // A bridge inside the range of a hotspot or a VPN would take over some of its addresses.
    let routed = host_network::routed_parts(crate::data_plane::ranges(server).0).await;
    let is_routed = |&(network, prefix): &(Ipv4Addr, u8)| {
        let own = Range { network, prefix };
        routed
            .iter()
            .any(|other| other.contains(network.into()) || own.contains(other.network.into()))
    };
    let free = ranges(server, &seed, pods).filter(is_free(view));
    let (last, first): (Vec<_>, Vec<_>) = free.partition(is_routed);
    coracle_runtime_docker::reserve(docker, [first, last].concat()).await
}

/// Iterates over all of the cluster's ranges, starting at a position derived from `seed`. A stopped
/// cluster holds no reservation in Docker, so spreading clusters out makes it likely that its range
/// is still free when it returns.
fn ranges(
    server: &ServerOptions,
    seed: &str,
    pods: u32,
) -> impl Iterator<Item = (Ipv4Addr, u8)> + use<> {
    // If the cluster's range is too small, the node takes all of it.
    let prefix = prefix_for(server.ranges.pod_prefix, pods).unwrap_or(server.ranges.pod_prefix);
    let count = 1_u32 << (prefix - server.ranges.pod_prefix);
    let digest = Sha256::digest(seed.as_bytes());
    let first = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]) % count;
    let network = u32::from(server.ranges.pod_network);
    let step = 1_u32 << (32 - prefix);
    (0..count).map(move |index| {
        (
            Ipv4Addr::from(network + ((first + index) % count) * step),
            prefix,
        )
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_range_is_tried_once_and_two_clusters_begin_with_different_ones() {
        let server = ServerOptions::default();
        let all: Vec<_> = ranges(&server, "c1 laptop", 110).collect();
        assert_eq!(
            (all.len(), all.iter().collect::<BTreeSet<_>>().len()),
            (256, 256)
        );
        assert!(
            all.iter()
                .all(|(network, prefix)| network.octets()[..2] == [10, 42] && *prefix == 24)
        );
        assert_eq!(
            ranges(&server, "c1 laptop", 110).next(),
            all.first().copied()
        );
        assert_ne!(
            ranges(&server, "c2 laptop", 110).next(),
            all.first().copied()
        );
    }

    #[test]
    fn a_node_of_many_pods_has_addresses_for_as_many_of_each_kind() {
        let server = ServerOptions::default();
        let all: BTreeSet<_> = ranges(&server, "c1 laptop", 10_000)
            .map(|(at, prefix)| format!("{at}/{prefix}"))
            .collect();
        assert_eq!(
            all,
            BTreeSet::from(["10.42.0.0/17".to_owned(), "10.42.128.0/17".to_owned()])
        );
    }
}
