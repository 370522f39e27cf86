//! Counts the connections of a pod's HTTP server by the client's address, so that one address
//! cannot take them all.
//!
//! Each port of a node has such a limit too, but a client can reach one pod through many ports and
//! nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::addresses::NODE;

/// The maximum number of connections from one address, out of a server's 1,024. This is higher than
/// the per-address limit of a single node port.
const PER_ADDRESS_MAX: u32 = 896;

/// The open connections of one server.
#[derive(Debug, Default)]
pub struct Clients(Mutex<BTreeMap<IpAddr, u32>>);

/// A guard that counts one connection until it is dropped.
#[derive(Debug)]
pub struct Counted {
    clients: Arc<Clients>,
    address: IpAddr,
}

impl Clients {
    /// Counts a connection, or returns `None` if its address is at the limit. The node itself is
    /// exempt, because it connects on behalf of all clients of an Ingress.
    pub fn enter(self: &Arc<Self>, from: Option<SocketAddr>) -> Option<Counted> {
        let address = from.map_or(NODE, |from| from.ip());
        let mut counts = self.0.lock();
        let count = counts.entry(address).or_default();
        if *count >= PER_ADDRESS_MAX && address != NODE {
            return None;
        }
        *count += 1;
        Some(Counted {
            clients: Arc::clone(self),
            address,
        })
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = self.clients.0.lock();
        if let Some(count) = counts.remove(&self.address).filter(|count| *count > 1) {
            counts.insert(self.address, count - 1);
        }
    }
}
