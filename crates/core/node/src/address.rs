//! Allocates pod IP addresses from the node's range and from its overflow range.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use coracle_runtime::RuntimeKind;

/// Allocates from a range or half of one: the upper half for Wasm pods, the lower for containers.
/// Addresses are handed out round-robin, so a released address is not immediately reused for
/// another pod.
#[derive(Clone, Debug)]
pub(crate) struct AddressPool {
    first: u32,
    last: u32,
    cursor: u32,
    taken: BTreeSet<u32>,
}

impl AddressPool {
    /// Creates the pool for the upper half of a range, excluding the broadcast address.
    pub(crate) fn upper(network: Ipv4Addr, prefix: u8) -> Self {
        let (base, size) = base_and_size(network, prefix);
        Self::between(base + size / 2, base + size - 2)
    }

    /// Creates the pool for the lower half, excluding its network address, the bridge's address
    /// after that, its broadcast address, and the one before that, which the runtime uses to check
    /// the network. The pool is empty if the range has fewer than 16 addresses.
    pub(crate) fn lower(network: Ipv4Addr, prefix: u8) -> Self {
        let (base, size) = base_and_size(network, prefix);
        if size < 16 {
            Self::empty()
        } else {
            Self::between(base + 2, base + size / 2 - 3)
        }
    }

    /// Creates the pool for a whole range, excluding its network and broadcast addresses.
    fn whole(network: Ipv4Addr, prefix: u8) -> Self {
        let (base, size) = base_and_size(network, prefix);
        Self::between(base + 1, base + size - 2)
    }

    fn empty() -> Self {
        Self::between(1, 0)
    }

    fn between(first: u32, last: u32) -> Self {
        Self {
            first,
            last,
            cursor: first,
            taken: BTreeSet::new(),
        }
    }

    /// The number of addresses, whether they are free or not.
    fn size(&self) -> u32 {
        (self.last + 1).saturating_sub(self.first)
    }

    /// Allocates a free address, or returns `None` if the pool is exhausted.
    pub(crate) fn take(&mut self) -> Option<IpAddr> {
        let span = self.size();
        // Avoid scanning a full pool. It is still tried first for every pod that ends up with an
        // overflow address.
        if self.taken.len() >= span as usize {
            return None;
        }
        let free = (0..span)
            .map(|step| self.first + (self.cursor - self.first + step) % span)
            .find(|address| !self.taken.contains(address))?;
        self.taken.insert(free);
        self.cursor = if free == self.last {
            self.first
        } else {
            free + 1
        };
        Some(IpAddr::V4(Ipv4Addr::from(free)))
    }

    /// Claims a specific address. Returns whether it was in the range and free.
    pub(crate) fn claim(&mut self, address: IpAddr) -> bool {
        let IpAddr::V4(address) = address else {
            return false;
        };
        let address = u32::from(address);
        (self.first..=self.last).contains(&address) && self.taken.insert(address)
    }

    pub(crate) fn free(&mut self, address: IpAddr) {
        if let IpAddr::V4(address) = address {
            self.taken.remove(&u32::from(address));
        }
    }
}

/// Returns the first address of a range and the number of addresses in it.
fn base_and_size(network: Ipv4Addr, prefix: u8) -> (u32, u32) {
    assert!(
        (8..=30).contains(&prefix),
        "a pod range must have a prefix of 8 to 30 bits, not {prefix}"
    );
    let size = 1_u32 << (32 - u32::from(prefix));
    (u32::from(network) & !(size - 1), size)
}

/// The pools of a node, by runtime.
#[derive(Clone, Debug)]
pub(crate) struct Addresses {
    wasm: AddressPool,
    containers: AddressPool,
    /// The addresses for pods that find `wasm` exhausted.
    overflow: AddressPool,
}

impl Addresses {
    pub(crate) fn new(network: Ipv4Addr, prefix: u8) -> Self {
        Self {
            wasm: AddressPool::upper(network, prefix),
            containers: AddressPool::lower(network, prefix),
            overflow: AddressPool::empty(),
        }
    }

    pub(crate) fn set_overflow(&mut self, network: Ipv4Addr, prefix: u8) {
        self.overflow = AddressPool::whole(network, prefix);
    }

    /// The number of addresses for pods inside the process.
    pub(crate) fn in_process(&self) -> u32 {
        self.wasm.size() + self.overflow.size()
    }

    /// Allocates a free address from the pool for `runtime`.
    pub(crate) fn take(&mut self, runtime: RuntimeKind) -> Option<IpAddr> {
        match runtime {
            RuntimeKind::Wasm | RuntimeKind::Function => {
                self.wasm.take().or_else(|| self.overflow.take())
            }
            RuntimeKind::Container => self.containers.take(),
        }
    }

    /// Claims a specific address. Returns whether it was in the node's ranges and free.
    pub(crate) fn claim(&mut self, address: IpAddr) -> bool {
        self.wasm.claim(address) || self.containers.claim(address) || self.overflow.claim(address)
    }

    pub(crate) fn free(&mut self, address: IpAddr) {
        self.wasm.free(address);
        self.containers.free(address);
        self.overflow.free(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_allocated_round_robin() {
        let mut pool = AddressPool::upper(Ipv4Addr::new(10, 42, 1, 0), 29);
        let taken: Vec<String> = (0..3).map(|_| pool.take().unwrap().to_string()).collect();
        assert_eq!(taken, ["10.42.1.4", "10.42.1.5", "10.42.1.6"]);
        assert_eq!(pool.take(), None);
        pool.free("10.42.1.4".parse().unwrap());
        assert!(pool.claim("10.42.1.4".parse().unwrap()));
        assert!(!pool.claim("10.42.1.4".parse().unwrap()));
        assert!(!pool.claim("10.42.2.4".parse().unwrap()));
    }

    #[test]
    fn containers_have_the_lower_half_except_the_bridge_and_the_check() {
        let mut pool = Addresses::new(Ipv4Addr::new(10, 42, 1, 0), 28);
        let taken: Vec<String> = std::iter::from_fn(|| pool.take(RuntimeKind::Container))
            .map(|address| address.to_string())
            .collect();
        assert_eq!(taken, ["10.42.1.2", "10.42.1.3", "10.42.1.4", "10.42.1.5"]);
        assert_eq!(
            pool.take(RuntimeKind::Wasm).unwrap().to_string(),
            "10.42.1.8"
        );
        pool.free("10.42.1.4".parse().unwrap());
        assert!(pool.claim("10.42.1.4".parse().unwrap()));
        assert!(!pool.claim("10.42.1.1".parse().unwrap()));
    }
}
