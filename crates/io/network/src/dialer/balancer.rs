//! Round-robin load balancing and session affinity for a Service's endpoints.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::{ObjectKey, Revision};
use coracle_store::View;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::endpoints::{self, Candidates, Endpoint, Unroutable};
use super::{Protocol, ServicePort, Via};

/// The maximum number of Services with a round-robin position. Exceeding it resets all positions.
const TURNS_MAX: usize = 10_000;
/// The maximum number of session affinity entries. At the limit, expired entries are dropped, or
/// all of them if none has expired.
const CLIENTS_MAX: usize = 65_536;
/// The maximum number of cached endpoints. Exceeding it clears the cache, as does any change in the
/// cluster.
const KNOWN_MAX: usize = 16_384;

/// A member's load-balancing state: each Service's next endpoint, and the clients with session
/// affinity.
#[derive(Debug, Default)]
pub struct Balancer {
    /// By the hash of the Service's key. Nothing tells the balancer that a Service is gone, and
    /// thousands of stale names would each keep a page of the heap in use.
    positions: Mutex<HashMap<u64, usize>>,
    clients: Mutex<BTreeMap<(ObjectKey, String), Affinity>>,
    known: Mutex<Known>,
}

/// A cache of candidates for one revision. It pays off because a proxy looks them up for every
/// request, and a host for every call.
#[derive(Debug, Default)]
struct Known {
    revision: Revision,
    ports: BTreeMap<(ObjectKey, u16, Protocol), Vec<(Via, Candidates)>>,
    endpoints: usize,
}

/// A client's session affinity: its endpoint and the expiry time.
#[derive(Clone, Copy, Debug)]
struct Affinity {
    address: IpAddr,
    until: Instant,
}

/// The endpoints that one connection has yet to try. Most take the first, so none is copied before
/// its turn.
#[derive(Debug, Default)]
pub(super) struct Order {
    endpoints: Arc<[Endpoint]>,
    /// These wrap around at the end of the endpoints.
    indexes: Range<usize>,
}

impl Iterator for Order {
    type Item = Endpoint;

    fn next(&mut self) -> Option<Endpoint> {
        let index = self.indexes.next()? % self.endpoints.len();
        Some(self.endpoints[index].clone())
    }
}

impl Balancer {
    /// Returns the endpoints that a connection may try, from the cache if possible.
    pub(super) fn candidates(
        &self,
        view: &View,
        to: &ServicePort,
    ) -> Result<Candidates, Unroutable> {
        let key = (to.service.clone(), to.port, to.protocol);
        let known = self.known.lock();
        let ways = known
            .ports
            .get(&key)
            .filter(|_| known.revision == view.revision());
        if let Some((_, candidates)) = ways.into_iter().flatten().find(|(via, _)| *via == to.via) {
            return Ok(candidates.clone());
        }
        // Release the lock so that other connections need not wait while this one reads the slices.
        drop(known);
        let candidates = endpoints::candidates(view, to)?;
        let mut known = self.known.lock();
        if known.revision != view.revision() || known.endpoints >= KNOWN_MAX {
            *known = Known {
                revision: view.revision(),
                ..Known::default()
            };
        }
        known.endpoints += candidates.endpoints.len();
        known
            .ports
            .entry(key)
            .or_default()
            .push((to.via.clone(), candidates.clone()));
        Ok(candidates)
    }

    /// Orders the endpoints for a connection. The client's affinity endpoint comes first, or else
    /// the next in round-robin order.
    pub(super) fn order(&self, to: &ServicePort, candidates: Candidates, now: Instant) -> Order {
        let Candidates {
            endpoints,
            affinity,
        } = candidates;
        let stay = affinity
            .and_then(|_| self.stay(to))
            .filter(|stay| stay.until > now);
        let first = if let Some(at) = stay.and_then(|stay| {
            endpoints
                .iter()
                .position(|endpoint| endpoint.address == stay.address)
        }) {
            at
        } else if let count @ 2.. = endpoints.len() {
            self.next(&to.service) % count
        } else {
            0
        };
        let indexes = first..first + endpoints.len();
        Order { endpoints, indexes }
    }

    /// Records a connection, and renews the client's session affinity if the Service uses it.
    pub(super) fn connected(
        &self,
        to: &ServicePort,
        endpoint: &Endpoint,
        affinity: Option<Duration>,
        now: Instant,
    ) {
        let Some(affinity) = affinity else { return };
        let key = (to.service.clone(), to.peer.clone());
        let mut clients = self.clients.lock();
        if clients.len() >= CLIENTS_MAX && !clients.contains_key(&key) {
            clients.retain(|_, stay| stay.until > now);
            if clients.len() >= CLIENTS_MAX {
                clients.clear();
            }
        }
        clients.insert(
            key,
            Affinity {
                address: endpoint.address,
                until: now + affinity,
            },
        );
    }

    fn stay(&self, to: &ServicePort) -> Option<Affinity> {
        let clients = self.clients.lock();
        clients.get(&(to.service.clone(), to.peer.clone())).copied()
    }

    fn next(&self, service: &ObjectKey) -> usize {
        let mut positions = self.positions.lock();
        let hash = positions.hasher().hash_one(service);
        if positions.len() >= TURNS_MAX && !positions.contains_key(&hash) {
            positions.clear();
        }
        let turn = positions.entry(hash).or_default();
        *turn = turn.wrapping_add(1);
        *turn
    }
}
