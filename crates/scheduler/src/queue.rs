//! Pods that wait to be placed: ready by priority, resting after a failure, or put aside until
//! something changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_base::{DelayQueue, Instant};

use crate::pod_info::PodKey;

/// The first wait after a failure, and the longest.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// How long a pod is put aside at most, in case a helpful change went unnoticed.
const ASIDE_MAX: Duration = Duration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Ready,
    Resting,
    Aside,
    /// A decision on it is being carried out; whether something relevant changed meanwhile.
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
    /// When its back-off ends.
    rested_at: Instant,
    state: State,
}

/// The queue; it holds every pod that has no node, each once.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: BTreeMap<PodKey, Entry>,
    ready: BTreeMap<(Reverse<i64>, u64), ObjectKey>,
    timers: DelayQueue<ObjectKey>,
    /// The pods that were taken or put aside since the last [`Self::wake_all`]. That call skips all
    /// others.
    wakeable: BTreeSet<ObjectKey>,
    /// The pods aside whose affinity or spread depends on other pods.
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
                    rested_at: now,
                    state: State::Aside,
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

    /// Takes the most important pod that is ready.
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

    /// A pod that was taken could not be placed: it is put aside, unless something changed since,
    /// and rests before it is tried again.
    pub(crate) fn put_aside(&mut self, key: &ObjectKey, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        let changed = entry.state == State::Deciding { changed: true };
        entry.failures += 1;
        entry.rested_at = now + backoff(entry.failures);
        entry.state = State::Aside;
        self.timers.set(key.clone(), now + ASIDE_MAX);
        self.wakeable.insert(key.clone());
        if changed {
            self.wake(key, now);
        }
    }

    /// A pod that was taken is tried again after its back-off: the decision on it could not be
    /// carried out.
    pub(crate) fn retry(&mut self, key: &ObjectKey, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        entry.failures += 1;
        entry.rested_at = now + backoff(entry.failures);
        entry.state = State::Aside;
        self.wake(key, now);
    }

    /// A pod that was taken waits for its claims, at most until a time. That is no failure, so it
    /// has no back-off.
    pub(crate) fn hold(&mut self, key: &ObjectKey, until: Instant, now: Instant) {
        let Some(entry) = self.entries.get_mut(&PodKey::of(key)) else {
            return;
        };
        let State::Deciding { changed } = entry.state else {
            return;
        };
        entry.state = State::Aside;
        self.timers
            .set(key.clone(), if changed { now } else { until });
        self.wakeable.insert(key.clone());
    }

    /// Lets the next [`Self::wake_for_pods`] wake a pod that is aside.
    pub(crate) fn wait_for_pods(&mut self, key: &ObjectKey) {
        self.waiting_for_pods.insert(key.clone());
    }

    /// A pod got a node or other labels, or began to terminate.
    pub(crate) fn wake_for_pods(&mut self, now: Instant) {
        for key in std::mem::take(&mut self.waiting_for_pods) {
            self.wake(&key, now);
        }
    }

    /// Something changed that may help any pod.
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
            State::Ready | State::Resting => {}
            State::Deciding { .. } => entry.state = State::Deciding { changed: true },
            State::Aside if entry.rested_at > now => {
                entry.state = State::Resting;
                self.timers.set(key.clone(), entry.rested_at);
            }
            State::Aside => self.make_ready(key),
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
