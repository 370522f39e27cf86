//! IPv4 address ranges for pods, Services and containers.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

/// An IPv4 CIDR range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Range {
    /// An address in the range. Bits after the prefix are ignored.
    pub network: Ipv4Addr,
    /// How many leading bits all addresses of the range share, 0 to 32.
    pub prefix: u8,
}

impl Range {
    /// Whether the range contains an address. Always `false` for IPv6.
    pub fn contains(self, address: IpAddr) -> bool {
        let IpAddr::V4(address) = address else {
            return false;
        };
        // A prefix of 0 would shift by 32 bits, which overflows.
        let mask = u32::MAX
            .checked_shl(32 - u32::from(self.prefix))
            .unwrap_or(0);
        u32::from(address) & mask == u32::from(self.network) & mask
    }
}

#[cfg(target_os = "linux")]
impl Range {
    /// Parses CIDR notation.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (network, prefix) = text.split_once('/')?;
        let prefix = prefix.parse().ok().filter(|prefix| *prefix <= 32)?;
        Some(Self {
            network: network.parse().ok()?,
            prefix,
        })
    }

    /// The lower half of a node's range: the addresses of its containers.
    pub(crate) fn lower_half(self) -> Self {
        Self {
            prefix: (self.prefix + 1).min(32),
            ..self
        }
    }

    /// Returns the first usable address, which the host has on the container bridge.
    pub(crate) fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.network) + 1)
    }
}

impl std::fmt::Display for Range {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_addresses_that_share_its_prefix() {
        let range = Range {
            network: Ipv4Addr::new(10, 42, 3, 0),
            prefix: 24,
        };
        let has = |address: &str| range.contains(address.parse().unwrap());
        assert!(has("10.42.3.0") && has("10.42.3.200"));
        assert!(!has("10.42.4.0") && !has("::ffff:10.42.3.1"));
        assert!(Range { prefix: 0, ..range }.contains("192.0.2.1".parse().unwrap()));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn ranges_are_read_and_halved() {
        assert_eq!(
            Range::parse("10.42.3.0/24")
                .unwrap()
                .lower_half()
                .to_string(),
            "10.42.3.0/25"
        );
        assert_eq!(
            Range::parse("10.42.3.0/24").unwrap().gateway().to_string(),
            "10.42.3.1"
        );
        assert_eq!(Range::parse("10.42.3.0/33"), None);
    }
}
