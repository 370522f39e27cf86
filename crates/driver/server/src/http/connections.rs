//! Counts a member's connections, and keeps a reserve for administrators and other members.
//!
//! The server learns who a client is only after accepting its connection. So a connection that
//! exceeds the limits goes into the reserve, and keeps its slot once it is known to belong to an
//! administrator or a member. Until then, a newer connection may displace it.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_base::LookupMap;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::limits::Limits;

/// The size of the reserve. Six other members and a few kubectl commands need far fewer
/// connections.
const RESERVE_MAX: usize = 64;

/// The open connections of one listener.
#[derive(Debug)]
pub(super) struct Connections {
    total_max: usize,
    per_address_max: usize,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    total: usize,
    by_address: LookupMap<IpAddr, usize>,
    /// The connections in the reserve, oldest first.
    reserve: VecDeque<Arc<Reserved>>,
}

/// A connection in the reserve.
#[derive(Debug, Default)]
pub(super) struct Reserved {
    is_kept: AtomicBool,
    displaced: CancellationToken,
}

/// A guard that counts one connection until it is dropped.
pub(super) struct ConnectionGuard {
    connections: Arc<Connections>,
    address: IpAddr,
    /// `None` if the connection is within the limits.
    pub(super) reserved: Option<Arc<Reserved>>,
}

impl Connections {
    /// `descriptors` is the process's file descriptor limit. Clients get a quarter of it, because
    /// the reserve, the log and guests need descriptors too.
    pub(super) fn new(limits: &Limits, descriptors: Option<u64>) -> Arc<Self> {
        let total_max =
            (limits.connections as u64).min(descriptors.unwrap_or(u64::MAX) / 4) as usize;
        // Scale the per-address limit proportionally, so that it stays below the total.
        let share = limits.connections_per_address.saturating_mul(total_max) / limits.connections;
        let per_address_max = share.max(1);
        Arc::new(Self {
            total_max,
            per_address_max,
            open: Mutex::default(),
        })
    }

    /// Counts a new connection. Returns `None` if the reserve is full of administrators and
    /// members.
    pub(super) fn enter(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionGuard> {
        let mut open = self.open.lock();
        let mut reserved = None;
        if open.total < self.total_max
            && open
                .by_address
                .get(&address)
                .is_none_or(|&n| n < self.per_address_max)
        {
            open.total += 1;
            *open.by_address.entry(address).or_default() += 1;
        } else {
            if open.reserve.len() >= RESERVE_MAX {
                let oldest = open
                    .reserve
                    .iter()
                    .position(|other| !other.is_kept.load(Ordering::Relaxed))?;
                open.reserve.remove(oldest)?.displaced.cancel();
            }
            open.reserve
                .push_back(Arc::clone(reserved.insert(Arc::default())));
        }
        Some(ConnectionGuard {
            connections: Arc::clone(self),
            address,
            reserved,
        })
    }
}

impl Reserved {
    /// Prevents newer connections from displacing this one.
    pub(super) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }
}

impl ConnectionGuard {
    /// Completes when a newer connection has displaced this one from the reserve.
    pub(super) async fn displaced(&self) {
        match &self.reserved {
            Some(reserved) => reserved.displaced.cancelled().await,
            None => std::future::pending().await,
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut open = self.connections.open.lock();
        if let Some(reserved) = &self.reserved {
            return open.reserve.retain(|other| !Arc::ptr_eq(other, reserved));
        }
        open.total -= 1;
        if let Some(count) = open
            .by_address
            .remove(&self.address)
            .filter(|&count| count > 1)
        {
            open.by_address.insert(self.address, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::FutureExt as _;

    use super::*;

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[test]
    fn connections_beyond_the_limit_of_an_address_enter_the_reserve() {
        let connections = Connections::new(
            &Limits {
                connections_per_address: 2,
                ..Limits::default()
            },
            None,
        );
        let is_ordinary = |address| connections.enter(address).unwrap().reserved.is_none();
        let open = [
            connections.enter(HERE).unwrap(),
            connections.enter(HERE).unwrap(),
        ];
        assert!(!is_ordinary(HERE));
        assert!(is_ordinary(IpAddr::V4(Ipv4Addr::BROADCAST)));
        drop(open);
        assert!(is_ordinary(HERE));
        let open = connections.open.lock();
        assert!(open.total == 0 && open.by_address.is_empty() && open.reserve.is_empty());
    }

    #[test]
    fn one_address_leaves_room_for_others_where_descriptors_are_few() {
        let connections = Connections::new(&Limits::default(), Some(1_024));
        assert_eq!(
            (connections.total_max, connections.per_address_max),
            (256, 192)
        );
    }

    #[test]
    fn a_new_connection_displaces_the_oldest_of_the_reserve_that_is_not_kept() {
        let connections = Connections::new(&Limits::default(), Some(4));
        let open: Vec<_> = (0..=RESERVE_MAX)
            .map(|_| connections.enter(HERE).unwrap())
            .collect();
        let keep = |counted: &ConnectionGuard| counted.reserved.as_ref().unwrap().keep();
        keep(&open[1]);
        let newest = connections.enter(HERE).unwrap();
        let displaced: Vec<_> = (0..open.len())
            .filter(|&at| open[at].displaced().now_or_never().is_some())
            .collect();
        assert_eq!(displaced, [2]);
        open[1..].iter().chain([&newest]).for_each(keep);
        assert!(connections.enter(HERE).is_none());
    }
}
