//! Runs all controllers. The manager takes changes and returns actions, and never has two
//! reconciles of the same key in flight.
//!
//! The engine executes the actions and reports their results to the manager. A persistent rejection
//! produces an Event, and the key is retried.
//!
//! A controller that panics on one object affects only that object. The object gets an Event, and
//! the controller retries with backoff, as after any failure. State stays consistent, because a
//! reconcile changes only its controller's state for that key, which the manager drops
//! ([`Controller::forget`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::EVENTS;
use coracle_api::{GroupResource, Object, ObjectKey, Response};
use coracle_base::{Backoff, Instant, LookupMap, Now, Panic, caught};
use coracle_store::{Change, Sweep, View};

use crate::controller::OnUpdate;
use crate::object::warning;
use crate::queue::{Queue, QueueStatistics, Slot};
use crate::{Action, ActionResult, Context, Controller, Failure, PodIndex, Refusals, Verb, Watch};

/// The maximum number of actions taken from one reconcile, so that turning them into requests takes
/// less than a millisecond.
pub(crate) const ACTIONS_MAX: usize = 100;
/// The maximum number of objects that one call visits during a resync, to keep each call short.
const OBJECTS_PER_SLICE: usize = 256;
/// The delays after failures, with the values of client-go's controller rate limiter.
const BACKOFF: Backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
const BACKOFF_INITIAL: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1000);
/// The maximum backoff for a key that has other work besides its rejected actions.
const BUSY_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Identifies the actions of one reconcile until they have finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkId(pub u64);

/// The actions of one reconcile.
#[derive(Clone, Debug, PartialEq)]
pub struct Work {
    /// The id to pass to [`Manager::finished`].
    pub id: WorkId,
    /// The controller's name. The actions run as the user `system:controller:<name>`.
    pub controller: &'static str,
    /// The actions, for an [`crate::Execution`]; never empty.
    pub actions: Vec<Action>,
}

#[derive(Debug)]
struct InFlight {
    slot: Slot,
    attempts: Vec<(Verb, ObjectKey)>,
    /// Whether the reconcile returned more actions than were taken.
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
    in_flight: LookupMap<WorkId, InFlight>,
    /// The keys with unfinished actions, and whether each has changed in the meantime.
    busy: LookupMap<Slot, bool>,
    /// The rejected writes of each key, kept until the key has nothing left to do.
    refusals: LookupMap<Slot, Refusals>,
    /// Persistent rejections, which [`Self::next`] turns into Events.
    unreported: Vec<(Slot, Failure)>,
    next_id: u64,
    /// The objects on which a watch panicked, each with the watch's index in `watches`. They are
    /// passed to the watch again later.
    undelivered: Queue,
    /// Events about panics and rejections, which are sent with the next work. No key waits for
    /// them.
    faults: Vec<Work>,
    /// The most recent time passed to the manager.
    now: Instant,
}

impl Manager {
    /// Creates a manager for these controllers with an empty queue. Call [`Self::resync`] first.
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
            in_flight: LookupMap::default(),
            busy: LookupMap::default(),
            refusals: LookupMap::default(),
            unreported: Vec::new(),
            next_id: 0,
            undelivered: Queue::default(),
            faults: Vec::new(),
            now: Instant::ZERO,
        }
    }

    /// Queues the keys that a change affects. `view` must include the change.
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
        let is_watched = |resource: &GroupResource| {
            self.watches
                .iter()
                .any(|(_, watch)| watch.on.includes(resource))
        };
        self.sweep = Sweep::of(view.resources().into_iter().filter(is_watched));
    }

    /// Whether [`Self::next`] has slices of a resync left.
    pub fn is_resyncing(&self) -> bool {
        !self.pods.is_complete() || !self.sweep.is_over()
    }

    /// Handles a suspend of the machine or a change of its clock. Everything is reconciled again,
    /// with deadlines recomputed from the stored objects.
    pub fn clock_jumped(&mut self, view: &View, now: Now) {
        for controller in &mut self.controllers {
            controller.clock_jumped(now);
        }
        self.resync(view);
    }

    /// Passes a node's heartbeat to the controllers.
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
            // With an incomplete index, a workload controller would create replacements for pods
            // that already exist.
            return Vec::new();
        }
        for object in self.sweep.next(view, OBJECTS_PER_SLICE) {
            self.wake(view, object);
        }
        self.retry_watches(view, budget);
        for (slot, failure) in std::mem::take(&mut self.unreported) {
            let (index, key) = &slot;
            self.report(view, *index, key, &failure);
        }
        let mut works = Vec::new();
        for _ in 0..budget {
            let Some(slot) = self.queue.pop(now.mono) else {
                break;
            };
            // The key's actions are still in flight. `finished` queues it again.
            if let Some(changed) = self.busy.get_mut(&slot) {
                *changed = true;
                continue;
            }
            works.extend(self.reconcile(view, now, slot));
        }
        works.append(&mut self.faults);
        works
    }

    /// Records the response to the action at `index` of `id`. Only responses to reads are passed to
    /// the controller.
    pub fn on_response(&mut self, id: WorkId, index: usize, response: &Response) {
        if let Some(InFlight { slot, attempts, .. }) = self.in_flight.get(&id)
            && matches!(attempts.get(index), Some((Verb::Get, _)))
        {
            for key in self.controllers[slot.0].fetched(&slot.1, index, response) {
                self.queue.add((slot.0, key));
            }
            // Mark the key as changed, so that it is reconciled again with the data.
            self.busy.insert(slot.clone(), true);
        }
    }

    /// Records the results of the actions of `id`, in order. An unknown id, such as one from an
    /// earlier leader, is ignored.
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
        // One Event stands for all rejections with the same verb and resource.
        let mut kinds = BTreeSet::new();
        let new_failures = failures
            .iter()
            .filter(|one| one.is_persistent() && kinds.insert((one.verb, &one.target.resource)));
        self.unreported
            .extend(new_failures.map(|failure| (slot.clone(), failure.clone())));
        // Retry soon if the key has changed, or if an object was rejected for the first time. The
        // next reconcile puts that object last, so a write that did not fit into this batch may get
        // its turn.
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

    /// Returns when to call [`Self::next`]. [`Instant::ZERO`] means immediately.
    pub fn next_wakeup(&self) -> Option<Instant> {
        if self.is_resyncing() || !self.faults.is_empty() || !self.unreported.is_empty() {
            return Some(Instant::ZERO);
        }
        [self.queue.next_wakeup(), self.undelivered.next_wakeup()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the statistics of each controller's queue, by controller name.
    pub fn statistics(&self) -> Vec<(&'static str, QueueStatistics)> {
        self.controllers
            .iter()
            .enumerate()
            .map(|(index, one)| (one.name(), self.queue.statistics(index)))
            .collect()
    }

    /// Returns the indexes in `watches` of the watches on a resource.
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

    /// Queues the keys that the watches return for an object.
    fn wake(&mut self, view: &View, object: &Object) {
        for &at in &*self.watches_of(&object.key().resource) {
            self.notify_watch(view, at, object);
        }
    }

    /// Like `wake`, for an update. Each watch receives only the states that it needs.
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
                self.notify_watch(view, at, old);
            }
            self.notify_watch(view, at, new);
        }
    }

    /// Asks one watch for an object's keys. Returns false if the watch panicked.
    fn notify_watch(&mut self, view: &View, at: usize, object: &Object) -> bool {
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
                self.report_panic(view, index, &key, &panic);
                self.undelivered
                    .add_after_failure((at, key), BACKOFF, self.now);
                false
            }
        }
    }

    /// Retries the watches that panicked on an object, since the object or the view may have
    /// changed.
    fn retry_watches(&mut self, view: &View, budget: usize) {
        for _ in 0..budget {
            let Some((at, key)) = self.undelivered.pop(self.now) else {
                return;
            };
            if view
                .object(&key)
                .is_none_or(|object| self.notify_watch(view, at, object))
            {
                self.undelivered.forget_failures(&(at, key));
            }
        }
    }

    /// Reports a panic in the log and with an Event on the object. The panic message may quote
    /// other objects, so it appears only in the log.
    fn report_panic(&mut self, view: &View, index: usize, key: &ObjectKey, panic: &Panic) {
        let name = self.controllers[index].name();
        tracing::error!(controller = name, %key, %panic, "a controller panicked on an object, and will try again");
        let Some(object) = view.object(key) else {
            return;
        };
        let message = format!(
            "{name} panicked on this object because of a bug, and will try again. \
             See the leader's log for details"
        );

        let id = self.new_id();
        self.faults.push(Work {
            id,
            controller: name,
            actions: vec![warning(object, "ControllerPanicked", message)],
        });
    }

    /// Reports a rejection with an Event on the reconciled object, or else in the log.
    fn report(&mut self, view: &View, index: usize, key: &ObjectKey, failure: &Failure) {
        let controller = &self.controllers[index];
        let name = controller.name();
        // Never report on an Event. One that cannot be deleted would keep producing new Events.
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
            // Conflicts are routine, and not worth a log line.
            Ok(None) if failure.status.code == 409 => {}
            Ok(None) => {
                tracing::warn!(controller = name, %key, reason = failure.describe().1, "the API server rejected a write");
            }
            Err(panic) => self.report_panic(view, index, key, &panic),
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
                self.report_panic(view, slot.0, &slot.1, &panic);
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
