//! Tracks a listener's open connections by client address, and chooses which one to evict for a new
//! client.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_sandbox::open_files::Permit;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::connection::Activity;

/// A connection is stalled when the server has sent it nothing for this long. Stalled connections
/// are closed only when another client needs a slot.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Identifies one connection of a listener.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotId {
    address: IpAddr,
    number: u64,
}

#[derive(Debug)]
struct Slot {
    activity: Arc<Activity>,
    task: AbortHandle,
    descriptor: Permit,
}

/// The connections that a listener serves.
#[derive(Debug)]
pub(super) struct Slots {
    total_max: usize,
    total: usize,
    next_number: u64,
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Slot>>,
}

impl Slots {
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
    pub(super) fn has_capacity(&self, address: IpAddr) -> bool {
        let share = self.total_max - self.total_max / 4;
        self.total < self.total_max && self.count_of(address) < share
    }

    /// Tries to find a slot for a client, evicting another connection if necessary.
    pub(super) fn evict(&mut self, address: IpAddr, now: Instant) -> bool {
        self.has_capacity(address) || self.close_one_for(address, now).is_some()
    }

    /// Tries to close a connection in favor of a client, and returns its descriptor.
    ///
    /// The candidate is the longest-idle connection of the busiest address. It is evicted if it is
    /// stalled, or if its address would still have as many connections as the client's.
    pub(super) fn close_one_for(&mut self, address: IpAddr, now: Instant) -> Option<Permit> {
        let limit = self
            .by_address
            .values()
            .map(BTreeMap::len)
            .max()
            .unwrap_or(0);
        let busiest = self
            .by_address
            .iter()
            .filter(|(_, slots)| slots.len() == limit);
        let candidates = busiest.flat_map(|(&address, slots)| {
            slots
                .iter()
                .map(move |(&number, slot)| (SlotId { address, number }, slot))
        });
        // Received bytes do not count, because a client can keep a half-sent request alive with one
        // byte at a time.
        let (id, slot) = candidates.min_by_key(|(_, slot)| slot.activity.last_sent())?;
        let is_stalled = now.saturating_duration_since(slot.activity.last_sent()) >= STALLED_AFTER;
        if !is_stalled && limit <= self.count_of(address) + 1 {
            return None;
        }
        tracing::debug!(from = %id.address, "a port is full, and a connection is closed for a new client");
        slot.task.abort();
        self.remove(id)
    }

    /// Assigns a slot to the task that `spawn` starts.
    pub(super) fn insert(
        &mut self,
        address: IpAddr,
        activity: Arc<Activity>,
        descriptor: Permit,
        spawn: impl FnOnce(SlotId) -> AbortHandle,
    ) {
        let number = self.next_number;
        self.next_number += 1;
        let task = spawn(SlotId { address, number });
        self.by_address.entry(address).or_default().insert(
            number,
            Slot {
                activity,
                task,
                descriptor,
            },
        );
        self.total += 1;
    }

    /// Frees a slot, and returns its descriptor. Does nothing if the connection was already evicted.
    pub(super) fn remove(&mut self, id: SlotId) -> Option<Permit> {
        let slots = self.by_address.get_mut(&id.address)?;
        let slot = slots.remove(&id.number)?;
        self.total -= 1;
        if slots.is_empty() {
            self.by_address.remove(&id.address);
        }
        Some(slot.descriptor)
    }
}
