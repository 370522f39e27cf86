//! The scheduling queue. A pending pod is either ready (ordered by priority), backing off after a
//! failure, or set aside until something changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::{DelayQueue, Instant};

use crate::pod_info::PodKey;

/// The backoff after the first failure. It doubles with each further one, up to `BACKOFF_MAX`.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The maximum time that a pod is set aside, in case a relevant change went unnoticed.
const UNSCHEDULABLE_WAIT_MAX: Duration = Duration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Ready,
    BackingOff,
    Unschedulable,
    /// A decision about the pod is being carried out. `changed` records whether something relevant
    /// changed in the meantime.
    Deciding {
        changed: bool,
    },
}

#[derive(Debug)]
struct Entry {
    priority: i64,
    /// First come, first served, within a priority.
    order: u64,
    failures: u32,
    /// When the pod's backoff ends.
    backoff_until: Instant,
    state: State,
}

/// The pods that are waiting for a node. Each appears once.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: BTreeMap<PodKey, Entry>,
    ready: BTreeMap<(Reverse<i64>, u64), ObjectKey>,
    timers: DelayQueue<ObjectKey>,
    /// The pods that were popped or set aside since the last [`Self::wake_all`], which only needs
    /// to visit these.
    wakeable: BTreeSet<ObjectKey>,
    /// The pods that are set aside and whose affinity or spread depends on other pods.
    waiting_for_pods: BTreeSet<ObjectKey>,
    next_order: u64,
}

impl Queue {
    /// Adds a pod, or retries a changed one.
    pub(crate) fn add(&mut self, key: &ObjectKey, priority: i64, now: Instant) {
        match self.entries.get_mut(&PodKey::of(key)) {
            None => {
                let order = self.next_order;
                self.next_order += 1;
                let entry = Entry {
                    priority,
                    order,
                    failures: 0,
                    backoff_until: now,
                    state: State::Unschedulable,
                };
                self.entries.insert(PodKey::of(key), entry);
                self.wake(key, now);
            }
            Some(entry) => {
                if entry.state == State::Ready {
                    self.ready.remove(&(Reverse(entry.priority), entry.order));
                    entry.priority = priority;
                    self.ready
                        .insert((Reverse(priority), entry.order), key.clone());
                } else {
                    entry.priority = priority;
                    self.wake(key, now);
                }
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) {
        if let Some(entry) = self.entries.remove(&PodKey::of(key)) {
            self.ready.remove(&(Reverse(entry.priority), entry.order));
            self.timers.remove(key);
            self.wakeable.remove(key);
            self.waiting_for_pods.remove(key);
        }
    }

    /// Takes the ready pod with the highest priority.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<ObjectKey> {
        while let Some(key) = self.timers.pop(now) {
            self.make_ready(&key);
        }
        let (_, key) = self.ready.pop_first()?;
        self.waiting_for_pods.remove(&key);
        if let Some(entry) = self.entries.get_mut(&PodKey::of(&key)) {
            entry.state = State::Deciding { changed: false };
            self.wakeable.insert(key.clone());
        }
        Some(key)
    }

    /// Sets aside a popped pod that could not be placed. If something changed since it was popped,
    /// it is retried after its backoff instead.
    pub(crate) fn mark_unschedulable(&mut self, key: &ObjectKey, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        let changed = entry.state == State::Deciding { changed: true };
        entry.failures += 1;
        entry.backoff_until = now + backoff(entry.failures);
        entry.state = State::Unschedulable;
        self.timers.set(key.clone(), now + UNSCHEDULABLE_WAIT_MAX);
        self.wakeable.insert(key.clone());
        if changed {
            self.wake(key, now);
        }
    }

    /// Retries a popped pod after its backoff, because the decision about it could not be carried
    /// out.
    pub(crate) fn retry(&mut self, key: &ObjectKey, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        entry.failures += 1;
        entry.backoff_until = now + backoff(entry.failures);
        entry.state = State::Unschedulable;
        self.wake(key, now);
    }

    /// Holds a popped pod while it waits for its claims, at most until `until`. This is not a
    /// failure, so there is no backoff.
    pub(crate) fn hold(&mut self, key: &ObjectKey, until: Instant, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        let State::Deciding { changed } = entry.state else {
            return;
        };
        entry.state = State::Unschedulable;
        self.timers
            .set(key.clone(), if changed { now } else { until });
        self.wakeable.insert(key.clone());
    }

    /// Marks a pod that is set aside to be woken by the next [`Self::wake_for_pods`].
    pub(crate) fn wait_for_pods(&mut self, key: &ObjectKey) {
        self.waiting_for_pods.insert(key.clone());
    }

    /// Wakes the pods that depend on other pods. Call this when a pod is placed, changes its labels
    /// or starts terminating.
    pub(crate) fn wake_for_pods(&mut self, now: Instant) {
        for key in std::mem::take(&mut self.waiting_for_pods) {
            self.wake(&key, now);
        }
    }

    /// Wakes all pods that are set aside, after a change that may help any of them.
    pub(crate) fn wake_all(&mut self, now: Instant) {
        for key in std::mem::take(&mut self.wakeable) {
            self.wake(&key, now);
        }
    }

    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        if self.ready.is_empty() {
            self.timers.next()
        } else {
            Some(Instant::ZERO)
        }
    }

    pub(crate) fn wake(&mut self, key: &ObjectKey, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        match entry.state {
            State::Ready | State::BackingOff => {}
            // The decision in flight has not seen this change. Remember it, or the wakeup would be
            // lost.
            State::Deciding { .. } => entry.state = State::Deciding { changed: true },
            State::Unschedulable if entry.backoff_until > now => {
                entry.state = State::BackingOff;
                self.timers.set(key.clone(), entry.backoff_until);
            }
            State::Unschedulable => self.make_ready(key),
        }
    }

    fn make_ready(&mut self, key: &ObjectKey) {
        if let Some(entry) = self.entries.get_mut(&PodKey::of(key)) {
            entry.state = State::Ready;
            self.timers.remove(key);
            self.ready
                .insert((Reverse(entry.priority), entry.order), key.clone());
        }
    }
}

fn backoff(failures: u32) -> Duration {
    BACKOFF_INITIAL
        .saturating_mul(1 << failures.saturating_sub(1).min(10))
        .min(BACKOFF_MAX)
}
