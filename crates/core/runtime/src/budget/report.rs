//! The list of a process's budgets, and what each says about its holders.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Weak};

use coracle_base::OrderBy as _;
use parking_lot::Mutex;

use super::{Budget, OwnerName, Resource, Shared, SpareMemory};

/// How many namespaces the description of a queue names.
const NAMED_MAX: usize = 3;

/// Anything that can report how much of a resource each owner holds.
///
/// Most ledgers are a [`Budget`]. The guests' memory has its own kind of ledger, because a guest
/// can be killed to make room, whereas a budget never takes anything back.
pub trait Ledger: Debug + Send + Sync {
    fn report(&self) -> Report;
}

/// The state of one budget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub resource: Resource,
    pub limit: u64,
    pub used: u64,
    /// The number of requests in the queue.
    pub waiting: usize,
    /// The owners that hold some of the resource, with the largest amount first.
    pub holders: Vec<Holder>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub owner: Arc<OwnerName>,
    pub amount: u64,
}

impl Report {
    /// Adds up the amounts of each owner, for a resource without a queue.
    pub fn new(
        resource: Resource,
        limit: u64,
        amounts: impl IntoIterator<Item = (Arc<OwnerName>, u64)>,
    ) -> Self {
        let holders: Vec<Holder> = largest_first(amounts)
            .into_iter()
            .map(|(owner, amount)| Holder { owner, amount })
            .collect();
        Self {
            resource,
            limit,
            used: holders.iter().map(|holder| holder.amount).sum(),
            waiting: 0,
            holders,
        }
    }

    /// Describes the queue and who holds the resource, as in
    /// `the node's pull slots (6): namespace shop holds 4`.
    ///
    /// The text names no pods, because its reader may not be allowed to list the pods of other
    /// namespaces.
    pub fn describe_queue(&self) -> String {
        let Resource { name, unit, .. } = self.resource;
        let mut text = format!("the node's {name} ({})", unit.format(self.limit));
        let amounts = self.holders.iter();
        let amounts = amounts.map(|holder| (&*holder.owner.namespace, holder.amount));
        let mut separator = ':';
        for (namespace, amount) in largest_first(amounts).into_iter().take(NAMED_MAX) {
            let amount = unit.format(amount);
            let _ = match namespace {
                "" => write!(text, "{separator} the cluster itself holds {amount}"),
                _ => write!(text, "{separator} namespace {namespace} holds {amount}"),
            };
            separator = ',';
        }
        text
    }
}

/// Sums the amounts by key, and returns the sums that are not zero, largest first.
fn largest_first<K: Ord>(amounts: impl IntoIterator<Item = (K, u64)>) -> Vec<(K, u64)> {
    let mut sums = BTreeMap::<K, u64>::new();
    for (key, amount) in amounts {
        *sums.entry(key).or_default() += amount;
    }
    let mut sums: Vec<_> = sums.into_iter().filter(|(_, sum)| *sum > 0).collect();
    sums.order_by_key(|(_, sum)| Reverse(*sum));
    sums
}

/// The budgets that the nodes of one process share. Its clones are the same list.
#[derive(Clone, Debug, Default)]
pub struct Budgets(Arc<Mutex<Listed>>);

/// The contents of [`Budgets`]. Each map is keyed by the resource's name.
#[derive(Debug, Default)]
struct Listed {
    budgets: BTreeMap<&'static str, Budget>,
    ledgers: BTreeMap<&'static str, Arc<dyn Ledger>>,
    parts: BTreeMap<&'static str, Arc<Parts>>,
    spare_memory: SpareMemory,
}

/// The budgets of a resource that each node has separately. They are reported as one sum.
#[derive(Debug)]
struct Parts {
    resource: Resource,
    states: Mutex<Vec<Weak<Shared>>>,
}

impl Ledger for Parts {
    fn report(&self) -> Report {
        let states = self.states.lock();
        let live = states.iter().filter_map(Weak::upgrade);
        let reports: Vec<Report> = live.map(|part| part.state.lock().report()).collect();
        let limit = reports.iter().map(|report| report.limit).sum();
        let waiting = reports.iter().map(|report| report.waiting).sum();
        let holders = reports.into_iter().flat_map(|report| report.holders);
        let amounts = holders.map(|holder| (holder.owner, holder.amount));
        Report {
            waiting,
            ..Report::new(self.resource, limit, amounts)
        }
    }
}

impl Budgets {
    /// Returns the budget of a resource. The first call creates it with this limit.
    pub fn of(&self, resource: Resource, limit: u64) -> Budget {
        let mut listed = self.0.lock();
        let new = || Budget::new(resource, limit);
        let budget = listed.budgets.entry(resource.name).or_insert_with(new);
        let budget = budget.clone();
        listed
            .ledgers
            .insert(resource.name, Arc::new(budget.clone()));
        budget
    }

    /// Lists a budget that belongs to one node, for as long as it exists. The report has the sum
    /// of all nodes.
    pub fn add_part(&self, budget: &Budget) {
        let resource = budget.report().resource;
        let new = || {
            let states = Mutex::default();
            Arc::new(Parts { resource, states })
        };
        let mut listed = self.0.lock();
        let parts = Arc::clone(listed.parts.entry(resource.name).or_insert_with(new));
        listed.ledgers.insert(resource.name, parts.clone());
        let mut states = parts.states.lock();
        states.retain(|state| state.strong_count() > 0);
        states.push(Arc::downgrade(&budget.0));
    }

    /// Creates a budget for one node, and [lists it](Self::add_part).
    pub fn part(&self, resource: Resource, limit: u64) -> Budget {
        let budget = Budget::new(resource, limit);
        self.add_part(&budget);
        budget
    }

    /// Lists a ledger that was created elsewhere, in place of any other of the same resource.
    pub fn add(&self, ledger: Arc<dyn Ledger>) {
        let name = ledger.report().resource.name;
        self.0.lock().ledgers.insert(name, ledger);
    }

    /// Returns the process's spare memory. The ledger of the guests' memory sets its limit, and
    /// adds it to this list.
    pub fn spare_memory(&self) -> SpareMemory {
        self.0.lock().spare_memory.clone()
    }

    /// Returns the state of each budget, ordered by name.
    pub fn report(&self) -> Vec<Report> {
        let ledgers: Vec<_> = self.0.lock().ledgers.values().cloned().collect();
        ledgers.iter().map(|ledger| ledger.report()).collect()
    }
}
