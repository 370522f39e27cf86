//! The amounts and the queue of one budget, and the rules for sharing it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use super::{Exhausted, OwnerName, Report, Resource, share_of};

#[derive(Debug)]
pub(super) struct State {
    resource: Resource,
    pub(super) limit: u64,
    pub(super) used: u64,
    /// The namespaces that hold something or wait.
    namespaces: BTreeMap<Arc<str>, Namespace>,
    held: BTreeMap<Arc<OwnerName>, u64>,
    /// The waiting requests of each owner that has any.
    queues: BTreeMap<Arc<OwnerName>, BTreeMap<Ticket, Waiter>>,
    /// A counter that orders the arrivals of requests and the turns of namespaces.
    sequence: u64,
}

#[derive(Debug, Default)]
struct Namespace {
    held: u64,
    waiting: usize,
    /// The value of [`State::sequence`] when the namespace was last served.
    last_turn: u64,
    /// The total cost of its requests that were served after waiting.
    cost_served: u64,
}

/// A request's place among those of its namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    /// The request's cost, plus the namespace's `cost_served` when the request arrived. Lower ranks
    /// go first. Since `cost_served` only grows, new cheap requests eventually rank behind an old
    /// expensive one.
    rank: u64,
    arrival: u64,
}

#[derive(Debug)]
pub(super) struct Waiter {
    amount: u64,
    cost: u64,
    pub(super) waker: Waker,
}

/// Orders the requests that could be served. The smallest goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    held_by_namespace: u64,
    last_turn: u64,
    held_by_owner: u64,
    ticket: Ticket,
}

/// Clones the key only if it is new, because all threads of a pod share its reference count.
fn entry<'a, K: Ord + Clone, V: Default>(map: &'a mut BTreeMap<K, V>, key: &K) -> &'a mut V {
    if !map.contains_key(key) {
        map.insert(key.clone(), V::default());
    }
    map.get_mut(key).expect("the key is there")
}

impl State {
    pub(super) fn new(resource: Resource, limit: u64) -> Self {
        Self {
            resource,
            limit,
            used: 0,
            namespaces: BTreeMap::new(),
            held: BTreeMap::new(),
            queues: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub(super) fn available(&self, owner: &OwnerName) -> u64 {
        let namespace = self.namespaces.get(&owner.namespace);
        let held = namespace.map_or(0, |namespace| namespace.held);
        let for_namespace = self.room_beside(held);
        let for_owner = self.resource.owner_max.saturating_sub(self.held_by(owner));
        for_namespace.min(for_owner)
    }

    pub(super) fn is_mostly_free(&self) -> bool {
        self.used < self.limit / 2
    }

    /// Returns how much more a namespace may take if it holds this amount.
    fn room_beside(&self, held: u64) -> u64 {
        let left = self.limit.saturating_sub(self.used - held);
        share_of(left).saturating_sub(held)
    }

    pub(super) fn held_by(&self, owner: &OwnerName) -> u64 {
        self.held.get(owner).copied().unwrap_or(0)
    }

    fn namespace(&mut self, owner: &OwnerName) -> &mut Namespace {
        entry(&mut self.namespaces, &owner.namespace)
    }

    fn next_in_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn exhausted(&self, owner: &Arc<OwnerName>, wanted: u64) -> Exhausted {
        Exhausted {
            resource: self.resource,
            owner: Arc::clone(owner),
            wanted,
            available: self.available(owner),
            used: self.used,
            limit: self.limit,
        }
    }

    pub(super) fn try_add(&mut self, owner: &Arc<OwnerName>, amount: u64) -> Result<(), Exhausted> {
        if amount > self.available(owner) {
            return Err(self.exhausted(owner, amount));
        }
        self.add(owner, amount);
        Ok(())
    }

    pub(super) fn add(&mut self, owner: &Arc<OwnerName>, amount: u64) {
        if amount == 0 {
            return;
        }
        self.used += amount;
        *entry(&mut self.held, owner) += amount;
        let turn = self.next_in_sequence();
        let namespace = self.namespace(owner);
        namespace.held += amount;
        namespace.last_turn = turn;
    }

    pub(super) fn remove(&mut self, owner: &Arc<OwnerName>, amount: u64) {
        self.used -= amount;
        let held = entry(&mut self.held, owner);
        *held -= amount;
        if *held == 0 {
            self.held.remove(owner);
        }
        self.namespace(owner).held -= amount;
        self.forget_if_idle(owner);
    }

    fn forget_if_idle(&mut self, owner: &OwnerName) {
        let namespace = self.namespace(owner);
        if namespace.held == 0 && namespace.waiting == 0 {
            self.namespaces.remove(&owner.namespace);
        }
    }

    /// Serves a request at once and returns `None`, or queues it.
    pub(super) fn enter(
        &mut self,
        owner: &Arc<OwnerName>,
        amount: u64,
        cost: u64,
    ) -> Result<Option<Ticket>, Exhausted> {
        if amount > share_of(self.limit).min(self.resource.owner_max) {
            return Err(self.exhausted(owner, amount));
        }
        let is_next = amount == 0 || !self.queues.contains_key(owner);
        if is_next && self.try_add(owner, amount).is_ok() {
            return Ok(None);
        }
        let arrival = self.next_in_sequence();
        let namespace = self.namespace(owner);
        namespace.waiting += 1;
        let ticket = Ticket {
            rank: namespace.cost_served.saturating_add(cost),
            arrival,
        };
        let waiter = Waiter {
            amount,
            cost,
            waker: Waker::noop().clone(),
        };
        let queue = self.queues.entry(Arc::clone(owner)).or_default();
        queue.insert(ticket, waiter);
        Ok(Some(ticket))
    }

    /// Returns a request that has not been served yet.
    pub(super) fn waiter(&mut self, owner: &OwnerName, ticket: Ticket) -> Option<&mut Waiter> {
        self.queues.get_mut(owner)?.get_mut(&ticket)
    }

    /// Removes a request from the queue. Returns `false` if it has been served.
    pub(super) fn leave(&mut self, owner: &OwnerName, ticket: Ticket) -> bool {
        let was_waiting = self.dequeue(owner, ticket).is_some();
        self.forget_if_idle(owner);
        was_waiting
    }

    fn dequeue(&mut self, owner: &OwnerName, ticket: Ticket) -> Option<Waiter> {
        let queue = self.queues.get_mut(owner)?;
        let waiter = queue.remove(&ticket)?;
        if queue.is_empty() {
            self.queues.remove(owner);
        }
        self.namespace(owner).waiting -= 1;
        Some(waiter)
    }

    /// Serves requests until none fits, and returns their wakers.
    pub(super) fn serve(&mut self) -> Vec<Waker> {
        let mut served = Vec::new();
        while let Some((owner, ticket)) = self.next()
            && let Some(waiter) = self.dequeue(&owner, ticket)
        {
            self.add(&owner, waiter.amount);
            let namespace = self.namespace(&owner);
            namespace.cost_served = namespace.cost_served.saturating_add(waiter.cost);
            served.push(waiter.waker);
        }
        served
    }

    /// Chooses the next request to serve, from the first request of each owner. A request that does
    /// not fit is skipped, so that it does not block other owners.
    fn next(&self) -> Option<(Arc<OwnerName>, Ticket)> {
        if self.queues.is_empty() {
            return None;
        }
        // Skip the namespaces that have no room. Such a namespace may have a long queue, and
        // scanning it would slow down every release in the other namespaces.
        let with_room = self
            .namespaces
            .iter()
            .filter(|(_, namespace)| namespace.waiting > 0 && self.room_beside(namespace.held) > 0);
        let queues = with_room.flat_map(|(name, _)| {
            let first = OwnerName {
                namespace: Arc::clone(name),
                kind: "",
                name: String::new(),
            };
            let from_first = self.queues.range::<OwnerName, _>(first..);
            from_first.take_while(move |(owner, _)| owner.namespace == *name)
        });
        let candidates = queues.filter_map(|(owner, queue)| {
            let (ticket, waiter) = queue.first_key_value()?;
            let namespace = self.namespaces.get(&owner.namespace)?;
            let precedence = Precedence {
                held_by_namespace: namespace.held,
                last_turn: namespace.last_turn,
                held_by_owner: self.held_by(owner),
                ticket: *ticket,
            };
            (waiter.amount <= self.available(owner)).then_some((precedence, owner))
        });
        let (precedence, owner) = candidates.min()?;
        Some((Arc::clone(owner), precedence.ticket))
    }

    pub(super) fn report(&self) -> Report {
        let held = self.held.iter();
        let held = held.map(|(owner, amount)| (Arc::clone(owner), *amount));
        Report {
            waiting: self.queues.values().map(BTreeMap::len).sum(),
            ..Report::new(self.resource, self.limit, held)
        }
    }
}
