//! A node's budgets: how much of a resource there is, who holds it, and who gets it next.
//!
//! Code that uses a resource for a pod or a claim holds a [`Guard`], which charges the amount to
//! that [`Owner`]. Two rules keep one namespace from starving the others:
//!
//! - A namespace may hold three quarters of what the other namespaces leave free: 750 of 1,000 if
//!   it is alone. Only a last single unit can be taken whole.
//! - An amount that becomes free goes to the waiting namespace that holds the least. Namespaces
//!   that hold the same amount take turns.
//!
//! A budget never revokes a guard, because the resource is in use until the work has really
//! stopped. [`Owner::run`] stops the work when its owner ends. A budget does not limit the length
//! of its queue either. Each entry is a future, so the callers must limit how many they create.

mod bucket;
mod owner;
mod report;
mod spare;
mod state;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use parking_lot::Mutex;

pub use self::bucket::Bucket;
pub use self::owner::{Ended, Ending, Owner, OwnerName};
pub use self::report::{Budgets, Holder, Ledger, Report};
pub use self::spare::{Allowance, Borrower, Loan, LoanError, SpareMemory};
use self::state::{State, Ticket};

/// Returns how much one namespace may hold if the other namespaces leave `left` free.
///
/// So that a namespace cannot starve the others, that is three quarters, rounded down: 750 of
/// 1,000. If only one unit is left, the namespace may have it.
pub fn share_of(left: u64) -> u64 {
    let share = left - left.div_ceil(4);
    share.max(left.min(1))
}

/// Returns the smallest limit under which a single namespace may hold `share`. This is the inverse
/// of [`share_of`].
pub const fn limit_with_share(share: u64) -> u64 {
    share + share.div_ceil(3)
}

/// What a budget counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The name in errors and in `coracle status`, such as `pull slots`.
    pub name: &'static str,
    pub unit: Unit,
    /// The most that one owner may hold, even if its namespace has more room.
    owner_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Count,
    Bytes,
}

impl Resource {
    /// A resource that comes in pieces, such as slots or descriptors.
    pub const fn counted(name: &'static str) -> Self {
        Self {
            name,
            unit: Unit::Count,
            owner_max: u64::MAX,
        }
    }

    pub const fn bytes(name: &'static str) -> Self {
        Self {
            unit: Unit::Bytes,
            ..Self::counted(name)
        }
    }

    /// Also limits each owner, so that a pod leaves room for the others of its namespace.
    #[must_use]
    pub const fn with_owner_max(self, owner_max: u64) -> Self {
        Self { owner_max, ..self }
    }
}

impl Unit {
    /// Formats an amount, as in `3` or `1.5 MiB`.
    pub fn format(self, amount: u64) -> String {
        match self {
            Self::Count => amount.to_string(),
            Self::Bytes if amount < 1 << 20 => format!("{} KiB", amount.div_ceil(1 << 10)),
            Self::Bytes => format!("{:.1} MiB", amount as f64 / f64::from(1 << 20)),
        }
    }
}

/// A budget has no room for a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node's budget of {} has no room for {}: {owner} may have {} more, and {} of {} are in use",
    .resource.name,
    .resource.unit.format(*.wanted),
    .resource.unit.format(*.available),
    .resource.unit.format(*.used),
    .resource.unit.format(*.limit),
)]
pub struct Exhausted {
    pub resource: Resource,
    pub owner: Arc<OwnerName>,
    pub wanted: u64,
    /// How much more the owner was allowed to take.
    pub available: u64,
    /// The total that all owners hold.
    pub used: u64,
    pub limit: u64,
}

/// Why waiting for a budget has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TakeError {
    /// The request would not fit even if nothing was in use.
    #[error(transparent)]
    TooLarge(#[from] Exhausted),
    #[error(transparent)]
    Ended(#[from] Ended),
}

/// The supply of one resource. Its clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    is_mostly_free: AtomicBool,
}

impl Shared {
    /// Runs anything that changes the limit or the amounts.
    fn update<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let outcome = update(&mut state);
        self.is_mostly_free
            .store(state.is_mostly_free(), Ordering::Relaxed);
        outcome
    }
}

impl Budget {
    /// Creates a budget that does not appear in any report. Use [`Budgets::of`] for one that does.
    pub fn new(resource: Resource, limit: u64) -> Self {
        let state = State::new(resource, limit);
        Self(Arc::new(Shared {
            is_mostly_free: state.is_mostly_free().into(),
            state: Mutex::new(state),
        }))
    }

    pub fn limit(&self) -> u64 {
        self.0.state.lock().limit
    }

    /// Changes the limit. If the new limit is below what is in use, the owners keep what they hold.
    pub fn set_limit(&self, limit: u64) {
        self.change(|state| state.limit = limit);
    }

    /// Takes an amount if the owner may have it now.
    pub fn try_take(&self, owner: &Owner, amount: u64) -> Result<Guard, Exhausted> {
        self.0.update(|state| state.try_add(owner.name(), amount))?;
        Ok(self.guard(owner, amount))
    }

    /// Joins the queue for an amount. Dropping the future leaves the queue.
    ///
    /// The requests of one owner are served in order. To avoid a deadlock, an owner must not wait
    /// here while it holds something that it releases only after the wait.
    pub fn take(&self, owner: &Owner, amount: u64) -> Taking {
        self.take_by_cost(owner, amount, 0)
    }

    /// Like [`Self::take`], but cheaper requests of the same namespace go first.
    ///
    /// An expensive request does not wait forever: later ones overtake it only until their costs
    /// add up to its own.
    pub fn take_by_cost(&self, owner: &Owner, amount: u64, cost: u64) -> Taking {
        let entered = self
            .0
            .update(|state| state.enter(owner.name(), amount, cost));
        let place = entered.map(|ticket| Place {
            guard: self.guard(owner, amount),
            ticket,
        });
        Taking {
            place: Some(place),
            ending: owner.ended(),
        }
    }

    /// Waits for a slot, and lets the caller report the wait.
    ///
    /// If the request has to queue, `on_queue` is called with
    /// [a description of the queue](Report::describe_queue), and again with `None` once the request
    /// is served.
    pub async fn slot(
        &self,
        owner: &Owner,
        cost: u64,
        on_queue: impl Fn(Option<String>),
    ) -> Result<Guard, TakeError> {
        let taking = self.take_by_cost(owner, 1, cost);
        if !taking.is_waiting() {
            return taking.await;
        }
        on_queue(Some(self.report().describe_queue()));
        let slot = taking.await?;
        on_queue(None);
        Ok(slot)
    }

    /// Waits for a slot even if the owner has ended, because cleaning up after it needs one too.
    ///
    /// # Panics
    ///
    /// Panics if the budget has no slots.
    pub async fn lasting_slot(&self, owner: &Owner) -> Guard {
        let lasting = owner.lasting();
        let slot = self.take(&lasting, 1).await;
        slot.expect("the budget has slots, and nobody can end this owner")
    }

    /// Waits for a [slot](Self::lasting_slot), and wraps `work` so that it holds the slot until it
    /// returns.
    ///
    /// This is for work that runs on another thread. If that thread blocks forever, it keeps
    /// counting against the budget, even after the caller has stopped waiting for it.
    pub async fn charged<T: 'static>(
        &self,
        owner: &Owner,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Box<dyn FnOnce() -> T + Send> {
        let slot = self.lasting_slot(owner).await;
        Box::new(move || {
            let _slot = slot;
            work()
        })
    }

    /// Counts an amount that is in use already, even if it exceeds the limit.
    pub fn record(&self, owner: &Owner, amount: u64) -> Guard {
        self.0.update(|state| state.add(owner.name(), amount));
        self.guard(owner, amount)
    }

    /// Returns how much more an owner may take now.
    pub fn available(&self, owner: &Owner) -> u64 {
        self.0.state.lock().available(owner.name())
    }

    pub fn held_by(&self, owner: &Owner) -> u64 {
        self.0.state.lock().held_by(owner.name())
    }

    /// Returns whether less than half of the limit is in use. This takes no lock.
    pub fn is_mostly_free(&self) -> bool {
        self.0.is_mostly_free.load(Ordering::Relaxed)
    }

    /// Returns what all owners hold.
    pub fn used(&self) -> u64 {
        self.0.state.lock().used
    }

    fn guard(&self, owner: &Owner, amount: u64) -> Guard {
        Guard {
            budget: self.clone(),
            owner: owner.clone(),
            amount,
        }
    }

    /// Makes a change that may leave room, and serves the requests that fit afterward.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let (outcome, served) = self.0.update(|state| (change(state), state.serve()));
        // The lock is free by now. A waker may run its task at once, and the task would lock the
        // budget again.
        for waker in served {
            waker.wake();
        }
        outcome
    }
}

impl Ledger for Budget {
    fn report(&self) -> Report {
        self.0.state.lock().report()
    }
}

/// An amount that an owner holds, until this is dropped.
#[derive(Debug)]
#[must_use = "dropping a guard releases its amount"]
pub struct Guard {
    budget: Budget,
    owner: Owner,
    amount: u64,
}

impl Guard {
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// Takes more, if the owner may have it now.
    pub fn try_grow(&mut self, amount: u64) -> Result<(), Exhausted> {
        let owner = self.owner.name();
        self.budget.0.update(|state| state.try_add(owner, amount))?;
        self.amount += amount;
        Ok(())
    }

    /// Adds an amount that is already in use, even if that exceeds the limit.
    pub fn overdraw(&mut self, amount: u64) {
        let owner = self.owner.name();
        self.budget.0.update(|state| state.add(owner, amount));
        self.amount += amount;
    }

    /// Releases whatever exceeds `amount`.
    pub fn shrink_to(&mut self, amount: u64) {
        let excess = self.amount.saturating_sub(amount);
        if excess > 0 {
            self.amount = amount;
            let owner = self.owner.name();
            self.budget.change(|state| state.remove(owner, excess));
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// A request for an amount. It resolves when it is served, or when its owner ends.
#[derive(Debug)]
#[must_use = "dropping the request leaves the queue"]
pub struct Taking {
    /// `None` once the future has resolved.
    place: Option<Result<Place, Exhausted>>,
    ending: Ending,
}

#[derive(Debug)]
struct Place {
    /// The guard for the requested amount. The budget counts that amount only once the request has
    /// been served.
    guard: Guard,
    /// `None` if the request was served at once.
    ticket: Option<Ticket>,
}

impl Taking {
    /// Returns whether the request is in the queue, so that its caller can say why it waits.
    pub fn is_waiting(&self) -> bool {
        let Some(Ok(Place { guard, ticket })) = &self.place else {
            return false;
        };
        let mut state = guard.budget.0.state.lock();
        ticket.is_some_and(|ticket| state.waiter(guard.owner.name(), ticket).is_some())
    }

    /// Leaves the queue, or releases the amount if the request has been served.
    fn leave(&mut self) {
        if let Some(Ok(Place { mut guard, ticket })) = self.place.take()
            && let Some(ticket) = ticket
        {
            let owner = guard.owner.name();
            let was_waiting = guard.budget.change(|state| state.leave(owner, ticket));
            if was_waiting {
                guard.amount = 0;
            }
        }
    }
}

impl Future for Taking {
    type Output = Result<Guard, TakeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(ended) = Pin::new(&mut self.ending).poll(context) {
            self.leave();
            return Poll::Ready(Err(ended.into()));
        }
        if let Some(Ok(Place { guard, ticket })) = &self.place
            && let Some(ticket) = *ticket
            && let Some(waiter) = guard
                .budget
                .0
                .state
                .lock()
                .waiter(guard.owner.name(), ticket)
        {
            waiter.waker.clone_from(context.waker());
            return Poll::Pending;
        }
        let place = self.place.take().expect("the future has not resolved yet");
        Poll::Ready(Ok(place?.guard))
    }
}

impl Drop for Taking {
    fn drop(&mut self) {
        self.leave();
    }
}
