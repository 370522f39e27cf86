//! Overflow addresses, which pods inside a node's process get once its pod CIDR is used up.
//!
//! The overflow range is an enlarged copy of the cluster's pod range, so a node's part of it
//! follows from the node's pod CIDR. Pod CIDRs are unique and never change, so these addresses are
//! unique too, and nothing has to allocate or store them.

use std::net::{IpAddr, Ipv4Addr};

/// The overflow range is 250.0.0.0/7. RFC 1112 reserves these addresses, and fake nodes use only
/// those below.
pub const NETWORK: Ipv4Addr = Ipv4Addr::new(250, 0, 0, 0);
pub const PREFIX: u8 = 7;
/// The longest prefix of a pod CIDR that gets overflow addresses. The API server does not reserve
/// smaller ranges, so they may overlap those of other nodes.
const NODE_PREFIX_MAX: u8 = 24;
/// A node uses at most a /16 of its part of the overflow range. That is more addresses than it can
/// have pods.
const USED_PREFIX_MIN: u8 = 16;

/// Whether an address is in the overflow range.
pub fn contains(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if offset_in(NETWORK, PREFIX, address).is_some())
}

/// The mapping between a cluster's pod range and the overflow range.
#[derive(Clone, Copy, Debug)]
pub struct Overflow {
    /// The first address of the cluster's pod range.
    pub pod_network: Ipv4Addr,
    /// The prefix length of that range, which is at least 8.
    pub pod_prefix: u8,
}

impl Overflow {
    /// Returns the overflow addresses of the node with this pod CIDR, as a network and a prefix
    /// length. A node has none if its pod CIDR is not a part of the cluster's range.
    pub fn of_node(self, network: Ipv4Addr, prefix: u8) -> Option<(Ipv4Addr, u8)> {
        let offset = offset_in(self.pod_network, self.pod_prefix, network)?;
        let is_reserved = (self.pod_prefix..=NODE_PREFIX_MAX).contains(&prefix)
            && offset.trailing_zeros() + u32::from(prefix) >= u32::BITS;
        is_reserved.then(|| {
            let first = NETWORK.to_bits() + (offset << self.shift());
            let prefix = USED_PREFIX_MIN.max(prefix - self.shift());
            (Ipv4Addr::from_bits(first), prefix)
        })
    }

    /// Maps an overflow address into the pod CIDR of its node. Any other address is unchanged.
    pub fn to_pod_range(self, address: IpAddr) -> IpAddr {
        let IpAddr::V4(own) = address else {
            return address;
        };
        offset_in(NETWORK, PREFIX, own).map_or(address, |offset| {
            Ipv4Addr::from_bits(self.pod_network.to_bits() + (offset >> self.shift())).into()
        })
    }

    /// How many more bits of address the overflow range has than the pod range.
    fn shift(self) -> u8 {
        self.pod_prefix.saturating_sub(PREFIX)
    }
}

/// Returns the position of an address in a range, or `None` if it is outside.
fn offset_in(network: Ipv4Addr, prefix: u8, address: Ipv4Addr) -> Option<u32> {
    let offset = address.to_bits().checked_sub(network.to_bits())?;
    (offset.leading_zeros() >= u32::from(prefix)).then_some(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(range: &str) -> (Ipv4Addr, u8) {
        let (network, prefix) = range.split_once('/').unwrap();
        (network.parse().unwrap(), prefix.parse().unwrap())
    }

    fn cluster(range: &str) -> Overflow {
        let (pod_network, pod_prefix) = parse(range);
        Overflow {
            pod_network,
            pod_prefix,
        }
    }

    #[test]
    fn a_pod_cidr_determines_the_overflow_addresses_of_its_node() {
        for (range, node, expected) in [
            ("10.42.0.0/16", "10.42.0.0/24", "250.0.0.0/16"),
            ("10.42.0.0/16", "10.42.1.0/24", "250.2.0.0/16"),
            ("10.42.0.0/16", "10.42.255.0/24", "251.254.0.0/16"),
            ("10.42.0.0/16", "10.42.0.0/16", "250.0.0.0/16"),
            ("10.64.0.0/12", "10.64.1.0/24", "250.0.32.0/19"),
            ("11.0.0.0/8", "11.255.255.0/24", "251.255.254.0/23"),
        ] {
            let (network, prefix) = parse(node);
            let found = cluster(range).of_node(network, prefix);
            assert_eq!(found, Some(parse(expected)), "{node} in {range}");
        }
    }

    #[test]
    fn a_pod_cidr_that_the_cluster_does_not_reserve_has_no_overflow_addresses() {
        for node in [
            "10.41.0.0/24",
            "10.43.0.0/24",
            "10.42.1.0/25",
            "10.42.1.0/23",
            "10.42.0.0/15",
        ] {
            let (network, prefix) = parse(node);
            let found = cluster("10.42.0.0/16").of_node(network, prefix);
            assert_eq!(found, None, "{node}");
        }
    }

    #[test]
    fn an_overflow_address_maps_into_the_pod_cidr_of_its_node() {
        for (address, expected) in [
            ("250.2.0.1", "10.42.1.0"),
            ("250.2.255.254", "10.42.1.127"),
            ("251.255.255.255", "10.42.255.255"),
            ("252.0.0.0", "252.0.0.0"),
            ("10.42.0.7", "10.42.0.7"),
        ] {
            let found = cluster("10.42.0.0/16").to_pod_range(address.parse().unwrap());
            assert_eq!(found.to_string(), expected);
        }
    }
}
