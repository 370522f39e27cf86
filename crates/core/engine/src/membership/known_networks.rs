//! The local networks in which a member serves the cluster's ports.

use serde::{Deserialize, Serialize};

/// How many networks a member remembers.
const NETWORKS_MAX: usize = 64;

/// What tells one local network from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkId {
    /// The addresses, in CIDR notation. Many networks have the same ones.
    pub range: String,
    /// The hardware address of the router, if there is one and it answers.
    pub router: Option<String>,
}

/// The networks that a member has accepted, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownNetworks(Vec<NetworkId>);

impl KnownNetworks {
    /// Whether a network is known. A home network stays known while its router is off.
    pub fn contains(&self, seen: &NetworkId) -> bool {
        let mut alike = self.0.iter().filter(|known| known.range == seen.range);
        alike.any(|known| known == seen || known.router.is_none() || seen.router.is_none())
    }

    /// Adds a network, or the router of a known one.
    pub fn insert(&mut self, seen: &NetworkId) {
        if self.0.contains(seen) || (seen.router.is_none() && self.contains(seen)) {
            return;
        }
        self.0
            .retain(|known| known.range != seen.range || known.router.is_some());
        if self.0.len() >= NETWORKS_MAX {
            self.0.remove(0);
        }
        self.0.push(seen.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_with_the_same_addresses_and_another_router_is_unknown() {
        let with = |router: Option<&str>| NetworkId {
            range: "192.168.1.0/24".into(),
            router: router.map(str::to_owned),
        };
        let mut known = KnownNetworks::default();
        assert!(!known.contains(&with(None)));
        for router in [None, Some("home"), None] {
            known.insert(&with(router));
        }
        assert!(known.contains(&with(Some("home"))));
        assert!(known.contains(&with(None)));
        assert!(!known.contains(&with(Some("cafe"))));
    }
}
