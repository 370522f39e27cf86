//! Tracks a listener's open connections by client address, and chooses which one to evict for a new
//! client.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::connection::LastSent;

/// A connection is stalled when the server has sent it nothing for this long. Stalled connections
/// are closed only when another client needs a slot.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Identifies one connection of a listener.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlaceId {
    address: IpAddr,
    number: u64,
}

#[derive(Debug)]
struct Place {
    last_sent: Arc<LastSent>,
    task: AbortHandle,
}

/// The connections that a listener serves.
#[derive(Debug)]
pub(super) struct Places {
    total_max: usize,
    total: usize,
    next_number: u64,
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Place>>,
}

impl Places {
    pub(super) fn new(total_max: usize) -> Self {
        Self {
            total_max,
            total: 0,
            next_number: 0,
            by_address: BTreeMap::new(),
        }
    }

    fn count_of(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, BTreeMap::len)
    }

    /// Whether a slot is free for this client. The per-address limit also leaves capacity for other
    /// clients at a pod behind the listener.
    pub(super) fn has_room(&self, address: IpAddr) -> bool {
        let share = self.total_max - self.total_max / 4;
        self.total < self.total_max && self.count_of(address) < share
    }

    /// Tries to find a slot for a client, evicting another connection if necessary.
    ///
    /// The candidate is the longest-idle connection of the busiest address. It is evicted if it is
    /// stalled, or if its address would still have as many connections as the client's.
    pub(super) fn make_room(&mut self, address: IpAddr, now: Instant) -> bool {
        if self.has_room(address) {
            return true;
        }
        let most = self
            .by_address
            .values()
            .map(BTreeMap::len)
            .max()
            .unwrap_or(0);
        let busiest = self
            .by_address
            .iter()
            .filter(|(_, places)| places.len() == most);
        let candidates = busiest.flat_map(|(&address, places)| {
            places
                .iter()
                .map(move |(&number, place)| (PlaceId { address, number }, place))
        });
        let Some((id, place)) = candidates.min_by_key(|(_, place)| place.last_sent.at()) else {
            return false;
        };
        let is_stalled = now.saturating_duration_since(place.last_sent.at()) >= STALLED_AFTER;
        if !is_stalled && most <= self.count_of(address) + 1 {
            return false;
        }
        tracing::debug!(from = %id.address, "a port is full, and a connection is closed for a new client");
        place.task.abort();
        self.remove(id);
        true
    }

    /// Assigns a slot to the task that `spawn` starts.
    pub(super) fn insert(
        &mut self,
        address: IpAddr,
        last_sent: Arc<LastSent>,
        spawn: impl FnOnce(PlaceId) -> AbortHandle,
    ) {
        let number = self.next_number;
        self.next_number += 1;
        let task = spawn(PlaceId { address, number });
        self.by_address
            .entry(address)
            .or_default()
            .insert(number, Place { last_sent, task });
        self.total += 1;
    }

    /// Frees a slot. Does nothing if the connection was already evicted.
    pub(super) fn remove(&mut self, id: PlaceId) {
        let Some(places) = self.by_address.get_mut(&id.address) else {
            return;
        };
        if places.remove(&id.number).is_some() {
            self.total -= 1;
        }
        if places.is_empty() {
            self.by_address.remove(&id.address);
        }
    }
}
