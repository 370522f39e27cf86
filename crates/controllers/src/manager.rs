//! Runs all controllers: it takes changes and returns actions, and never has two reconciles of one
//! key in flight.
//!
//! The engine executes the actions and reports their results to the manager. A lasting refusal gets
//! an Event, and the key is retried.
//!
//! A controller that panics on one object loses that object and nothing else. The object gets an
//! Event, and the controller tries again as after a failure, with a back-off. State stays sound,
//! because a reconcile changes only its controller's state for that key, which the manager drops
//! ([`Controller::forget`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::EVENTS;
use coracle_api::{GroupResource, Object, ObjectKey, Response};
use coracle_base::{Backoff, Instant, Now, caught};
use coracle_store::{Change, Sweep, View};

use crate::controller::OnUpdate;
use crate::object::warning;
use crate::queue::{Queue, QueueStatistics, Slot};
use crate::{Action, ActionResult, Context, Controller, Failure, PodIndex, Refusals, Verb, Watch};

/// How many actions of one key are taken at a time: a step that turns them into requests stays
/// under a millisecond.
pub(crate) const ACTIONS_MAX: usize = 100;
/// How many objects of a resync are looked at in one call, for the same reason.
const OBJECTS_PER_SLICE: usize = 256;
/// The waits after failures: the values of client-go's controller rate limiter.
const BACKOFF: Backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
const BACKOFF_INITIAL: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1000);
/// The longest back-off of a key that has other work besides its refused actions.
const BUSY_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The id of one reconcile's actions until they are finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkId(pub u64);

/// The actions of one reconcile.
#[derive(Clone, Debug, PartialEq)]
pub struct Work {
    /// The caller passes it to [`Manager::finished`].
    pub id: WorkId,
    /// The controller's name: the user is `system:controller:<name>`.
    pub controller: &'static str,
    /// The actions, for an [`crate::Execution`]; never empty.
    pub actions: Vec<Action>,
}

#[derive(Debug)]
struct InFlight {
    slot: Slot,
    attempts: Vec<(Verb, ObjectKey)>,
    /// There was more to do than was taken.
    cut: bool,
}

/// The controllers, their queue and their keys in flight.
#[derive(Debug)]
pub struct Manager {
    controllers: Vec<Box<dyn Controller>>,
    watches: Vec<(usize, Watch)>,
    /// For each resource, the indexes of its `watches`, computed at its first change.
    interested: BTreeMap<GroupResource, Arc<[usize]>>,
    /// The remainder of a resync.
    sweep: Sweep,
    pods: PodIndex,
    queue: Queue,
    in_flight: BTreeMap<WorkId, InFlight>,
    /// Keys whose actions are not finished, and whether they changed meanwhile.
    busy: BTreeMap<Slot, bool>,
    /// The refusals of each key, until it has nothing left to do.
    refusals: BTreeMap<Slot, Refusals>,
    /// Lasting refusals, which [`Self::next`] turns into Events.
    unreported: Vec<(Slot, Failure)>,
    next_id: u64,
    /// Objects that a watch (its place in `watches`) panicked on: the watch is asked about them
    /// again.
    unheard: Queue,
    /// Events about panics and refusals, which go out with the next work. No key waits for them.
    faults: Vec<Work>,
    /// The latest time that the manager was told.
    now: Instant,
}

impl Manager {
    /// A manager of these controllers with an empty queue. Call [`Self::resync`] first.
    pub fn new(controllers: Vec<Box<dyn Controller>>) -> Self {
        let watches = controllers
            .iter()
            .enumerate()
            .flat_map(|(index, controller)| {
                controller
                    .watches()
                    .into_iter()
                    .map(move |watch| (index, watch))
            })
            .collect();
        Self {
            controllers,
            watches,
            interested: BTreeMap::new(),
            sweep: Sweep::default(),
            pods: PodIndex::default(),
            queue: Queue::default(),
            in_flight: BTreeMap::new(),
            busy: BTreeMap::new(),
            refusals: BTreeMap::new(),
            unreported: Vec::new(),
            next_id: 0,
            unheard: Queue::default(),
            faults: Vec::new(),
            now: Instant::ZERO,
        }
    }

    /// Takes note of a change; `view` is a state that has it.
    pub fn observe(&mut self, view: &View, change: &Change) {
        self.pods.follow(view);
        match (&change.old, &change.new) {
            (Some(old), Some(new)) => self.wake_for_update(view, old, new),
            (Some(old), None) => {
                for controller in &mut self.controllers {
                    controller.deleted(view, old);
                }
                self.wake(view, old);
            }
            (None, Some(new)) => self.wake(view, new),
            (None, None) => {}
        }
    }

    /// Queues every object, as a new leader must. [`Self::next`] visits them one slice at a time.
    pub fn resync(&mut self, view: &View) {
        let wanted = |resource: &GroupResource| {
            self.watches
                .iter()
                .any(|(_, watch)| watch.on.includes(resource))
        };
        self.sweep = Sweep::of(view.resources().into_iter().filter(wanted));
    }

    /// Whether [`Self::next`] has slices of a resync left.
    pub fn is_resyncing(&self) -> bool {
        !self.pods.is_complete() || !self.sweep.is_over()
    }

    /// The machine slept, or its clock was set: everything is reconciled anew, with deadlines from
    /// the stored objects.
    pub fn clock_jumped(&mut self, view: &View, now: Now) {
        for controller in &mut self.controllers {
            controller.clock_jumped(now);
        }
        self.resync(view);
    }

    /// Takes a node's heartbeat.
    pub fn heartbeat(&mut self, node: &str, now: Now) {
        for controller in &mut self.controllers {
            controller.heartbeat(node, now);
        }
    }

    /// Reconciles at most `budget` keys that are due and returns their actions.
    pub fn next(&mut self, view: &View, now: Now, budget: usize) -> Vec<Work> {
        self.now = now.mono;
        self.pods.follow(view);
        self.pods.load(view, OBJECTS_PER_SLICE);
        if !self.pods.is_complete() {
            // A workload would replace the pods that the index still lacks.
            return Vec::new();
        }
        for object in self.sweep.next(view, OBJECTS_PER_SLICE) {
            self.wake(view, object);
        }
        self.ask_again(view, budget);
        for (slot, failure) in std::mem::take(&mut self.unreported) {
            self.report(view, &slot, &failure);
        }
        let mut works = Vec::new();
        for _ in 0..budget {
            let Some(slot) = self.queue.pop(now.mono) else {
                break;
            };
            if let Some(changed) = self.busy.get_mut(&slot) {
                *changed = true;
                continue;
            }
            works.extend(self.reconcile(view, now, slot));
        }
        works.append(&mut self.faults);
        works
    }

    /// The action at `index` of `id` was answered. The controller hears only of the answers to its
    /// reads.
    pub fn answered(&mut self, id: WorkId, index: usize, response: &Response) {
        if let Some(InFlight { slot, attempts, .. }) = self.in_flight.get(&id)
            && matches!(attempts.get(index), Some((Verb::Get, _)))
        {
            for key in self.controllers[slot.0].fetched(&slot.1, index, response) {
                self.queue.add((slot.0, key));
            }
            self.busy.insert(slot.clone(), true);
        }
    }

    /// Takes the results of the actions of `id`, in their order. The manager ignores an unknown id,
    /// such as that of an earlier leader.
    pub fn finished(&mut self, now: Now, id: WorkId, results: Vec<ActionResult>) {
        self.now = now.mono;
        let Some(InFlight {
            slot,
            attempts,
            cut,
        }) = self.in_flight.remove(&id)
        else {
            return;
        };
        let changed = self.busy.remove(&slot).unwrap_or(false);
        let mut written = Vec::new();
        let mut failures = Vec::new();
        for ((verb, target), result) in attempts
            .into_iter()
            .zip(results)
            .filter(|((verb, _), _)| verb.is_write())
        {
            match result {
                Some(Ok(())) => written.push(target),
                Some(Err(status)) => failures.push(Failure {
                    verb,
                    target,
                    status,
                }),
                None => {}
            }
        }
        if failures.is_empty() {
            if let Some(refusals) = self.refusals.get_mut(&slot) {
                refusals.note(&written, failures);
            }
            self.queue.forget_failures(&slot);
            if changed || cut {
                self.queue.add(slot);
            }
            return;
        }
        // One Event stands for all refusals of a verb on a resource.
        let mut kinds = BTreeSet::new();
        let news = failures
            .iter()
            .filter(|one| one.is_lasting() && kinds.insert((one.verb, &one.target.resource)));
        self.unreported
            .extend(news.map(|failure| (slot.clone(), failure.clone())));
        // A newly refused object goes last next time, which may make room for another.
        if self
            .refusals
            .entry(slot.clone())
            .or_default()
            .note(&written, failures)
            || changed
        {
            self.queue.add_at(slot.clone(), now.mono + BUSY_BACKOFF_MAX);
        }
        self.queue.add_after_failure(slot, BACKOFF, now.mono);
    }

    /// When to call [`Self::next`]; [`Instant::ZERO`] means at once.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if self.is_resyncing() || !self.faults.is_empty() || !self.unreported.is_empty() {
            return Some(Instant::ZERO);
        }
        [self.queue.next_wakeup(), self.unheard.next_wakeup()]
            .into_iter()
            .flatten()
            .min()
    }

    /// The figures of each controller's queue, by its name.
    pub fn statistics(&self) -> Vec<(&'static str, QueueStatistics)> {
        self.controllers
            .iter()
            .enumerate()
            .map(|(index, one)| (one.name(), self.queue.statistics(index)))
            .collect()
    }

    /// The places in `watches` of a resource's watches.
    fn watches_of(&mut self, resource: &GroupResource) -> Arc<[usize]> {
        if let Some(known) = self.interested.get(resource) {
            return Arc::clone(known);
        }
        let watches = self
            .watches
            .iter()
            .enumerate()
            .filter(|(_, (_, watch))| watch.on.includes(resource));
        let places: Arc<[usize]> = watches.map(|(at, _)| at).collect();
        self.interested
            .insert(resource.clone(), Arc::clone(&places));
        places
    }

    /// Asks the watches about an object.
    fn wake(&mut self, view: &View, object: &Object) {
        for &at in &*self.watches_of(&object.key().resource) {
            self.ask(view, at, object);
        }
    }

    /// Asks each watch about the states that it needs.
    fn wake_for_update(&mut self, view: &View, old: &Object, new: &Object) {
        let metadata_differs = old.metadata() != new.metadata();
        for &at in &*self.watches_of(&new.key().resource) {
            let needs_old = match self.watches[at].1.on_update {
                OnUpdate::BothIf(differ) if !differ(old, new) => continue,
                OnUpdate::Both | OnUpdate::BothIf(_) => true,
                OnUpdate::EachMetadata => metadata_differs,
                OnUpdate::New => false,
            };
            if needs_old {
                self.ask(view, at, old);
            }
            self.ask(view, at, new);
        }
    }

    /// Asks one watch for an object's keys. Returns false if the watch panicked.
    fn ask(&mut self, view: &View, at: usize, object: &Object) -> bool {
        let (index, watch) = &self.watches[at];
        match caught(|| (watch.keys)(view, object)) {
            Ok(keys) => {
                for key in keys {
                    self.queue.add((*index, key));
                }
                true
            }
            Err(panic) => {
                let index = *index;
                let key = object.key().clone();
                self.say_panicked(view, index, &key, &panic);
                self.unheard.add_after_failure((at, key), BACKOFF, self.now);
                false
            }
        }
    }

    /// Asks again about the objects on which a watch panicked: the object or the view may have
    /// changed since.
    fn ask_again(&mut self, view: &View, budget: usize) {
        for _ in 0..budget {
            let Some((at, key)) = self.unheard.pop(self.now) else {
                return;
            };
            if view
                .object(&key)
                .is_none_or(|object| self.ask(view, at, object))
            {
                self.unheard.forget_failures(&(at, key));
            }
        }
    }

    /// Tells of a panic in the log, and by an Event on the object. The text of the panic may quote
    /// other objects, so only the log has it.
    fn say_panicked(&mut self, view: &View, index: usize, key: &ObjectKey, panic: &str) {
        let name = self.controllers[index].name();
        tracing::error!(controller = name, %key, panic, "a controller panicked on an object, and will try again");
        let Some(object) = view.object(key) else {
            return;
        };
        let message = format!(
            "{name} panicked on this object because of a bug, and will try again. \
             The log of the cluster's leader says more"
        );

        let id = self.new_id();
        self.faults.push(Work {
            id,
            controller: name,
            actions: vec![warning(object, "ControllerPanicked", message)],
        });
    }

    /// Tells of a refusal by an Event on the reconciled object, or else in the log.
    fn report(&mut self, view: &View, (index, key): &Slot, failure: &Failure) {
        let controller = &self.controllers[*index];
        let name = controller.name();
        // An Event about an Event that cannot be deleted would get Events of its own.
        let object = view.object(key).filter(|_| key.resource != EVENTS);
        match caught(|| controller.report(object?, failure)) {
            Ok(Some(event)) => {
                let id = self.new_id();
                self.faults.push(Work {
                    id,
                    controller: name,
                    actions: vec![event],
                });
            }
            Ok(None) if failure.status.code == 409 => {}
            Ok(None) => {
                tracing::warn!(controller = name, %key, why = failure.describe().1, "the API server refused a write");
            }
            Err(panic) => self.say_panicked(view, *index, key, &panic),
        }
    }

    fn new_id(&mut self) -> WorkId {
        self.next_id += 1;
        WorkId(self.next_id - 1)
    }

    fn reconcile(&mut self, view: &View, now: Now, slot: Slot) -> Option<Work> {
        let controller = &mut self.controllers[slot.0];
        let _span =
            tracing::debug_span!("reconcile", controller = controller.name(), key = %slot.1)
                .entered();
        let mut refusals = self.refusals.remove(&slot).unwrap_or_default();
        let context = Context {
            view,
            pods: &self.pods,
            now,
            refusals: &refusals,
        };
        let mut outcome = match caught(|| controller.reconcile(context, &slot.1)) {
            Ok(outcome) => outcome,
            Err(panic) => {
                controller.forget(&slot.1);
                self.say_panicked(view, slot.0, &slot.1, &panic);
                self.queue.add_after_failure(slot, BACKOFF, now.mono);
                return None;
            }
        };
        tracing::debug!(actions = outcome.actions.len(), requeue_after = ?outcome.requeue_after, "reconciled");
        if let Some(after) = outcome.requeue_after {
            self.queue.add_at(slot.clone(), now.mono + after);
        }
        if outcome.actions.is_empty() {
            self.queue.forget_failures(&slot);
            if !outcome.rest.is_zero() {
                self.queue.rest(slot, now.mono + outcome.rest);
            }
            return None;
        }
        let cut = outcome.actions.len() > ACTIONS_MAX;
        if cut {
            outcome.actions = refusals.cut(outcome.actions);
        }
        refusals.prune(view);
        if !refusals.is_empty() {
            self.refusals.insert(slot.clone(), refusals);
        }
        let attempts = outcome
            .actions
            .iter()
            .map(|action| (action.verb(), action.target().clone()))
            .collect();
        let name = controller.name();
        let id = self.new_id();
        if !outcome.rest.is_zero() && !cut {
            self.queue.rest(slot.clone(), now.mono + outcome.rest);
        }
        self.busy.insert(slot.clone(), false);
        self.in_flight.insert(
            id,
            InFlight {
                slot,
                attempts,
                cut,
            },
        );
        Some(Work {
            id,
            controller: name,
            actions: outcome.actions,
        })
    }
}

#[cfg(test)]
mod tests;
