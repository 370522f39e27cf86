//! The addresses and ephemeral ports of a pod on the virtual network. None of them is the operating
//! system's.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

/// The ephemeral ports, in Linux's range.
pub const EPHEMERAL: std::ops::RangeInclusive<u16> = 32_768..=60_999;
/// The source of a client without a cluster address: the node itself, for probes.
pub(crate) const NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));

/// Which of a pod's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The pod's address in the cluster.
    Own,
    /// 127.0.0.1 and ::1.
    Loopback,
}

impl Side {
    /// The side at which a client arrives.
    pub fn of(from: Option<SocketAddr>) -> Self {
        if from.is_some_and(|from| from.ip().is_loopback()) {
            Self::Loopback
        } else {
            Self::Own
        }
    }
}

/// The addresses of one pod.
#[derive(Debug)]
pub struct PodAddresses {
    /// The pod's address in the cluster.
    pub address: IpAddr,
    /// The next ephemeral port to try.
    next: AtomicU16,
}

impl PodAddresses {
    /// For a new pod with this address.
    pub fn new(address: IpAddr) -> Self {
        Self {
            address,
            next: AtomicU16::new(*EPHEMERAL.start()),
        }
    }

    /// A port that was not given for a while.
    pub fn ephemeral(&self) -> u16 {
        let turn = |port: u16| {
            if port >= *EPHEMERAL.end() {
                *EPHEMERAL.start()
            } else {
                port + 1
            }
        };
        // Both are the same closure's; an update that always succeeds.
        self.next
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |port| {
                Some(turn(port))
            })
            .unwrap_or_else(|port| port)
    }

    /// The side of the pod that an address is, if it is one of its own.
    pub fn side(&self, address: IpAddr) -> Option<Side> {
        let address = address.to_canonical();
        match address {
            _ if address.is_loopback() => Some(Side::Loopback),
            _ if address == self.address => Some(Side::Own),
            _ => None,
        }
    }

    /// The address of a side, in the family of the calling socket.
    pub fn address_at(&self, side: Side, is_v6: bool) -> IpAddr {
        match (side, is_v6) {
            (Side::Own, _) => self.address,
            (Side::Loopback, false) => Ipv4Addr::LOCALHOST.into(),
            (Side::Loopback, true) => Ipv6Addr::LOCALHOST.into(),
        }
    }

    /// The client's address as the guest sees it: an address without a port is given one.
    pub fn named(&self, from: Option<SocketAddr>) -> SocketAddr {
        let mut from = from.unwrap_or((NODE, 0).into());
        if from.port() == 0 {
            from.set_port(self.ephemeral());
        }
        from
    }
}
