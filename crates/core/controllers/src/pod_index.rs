//! The leader's index of pods. Each pod is decoded once for all controllers, and counts are updated
//! as it changes.
//!
//! Pods with the same controller and labels form a cohort. A selector is matched once per cohort,
//! and statuses are computed from the cohorts' counts. The index has one entry per stored pod. A
//! new leader builds it in slices, as does a leader that missed changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::PODS;
use coracle_api::{LabelSelector, Object, ObjectKey, Uid};
use coracle_base::{OrderBy as _, Timestamp};
use coracle_store::{NameKey, Sweep, View};

use crate::cursor::Cursor;
use crate::pod::{Pod, PodEntry};

type Labels = BTreeMap<String, String>;

/// All pods of a view, by controller and labels.
#[derive(Debug, Default)]
pub struct PodIndex {
    cursor: Cursor,
    /// The pods that a rebuild has yet to read.
    unread: Sweep,
    namespaces: BTreeMap<Arc<str>, Namespace>,
}

#[derive(Debug, Default)]
struct Namespace {
    pods: BTreeMap<NameKey, PodEntry>,
    /// The cohorts, by controller uid and labels. No inner map is empty.
    cohorts: BTreeMap<Option<Uid>, BTreeMap<Labels, Cohort>>,
}

/// The pods of one namespace with the same controller and labels.
#[derive(Debug, Default)]
pub(crate) struct Cohort {
    pods: BTreeMap<NameKey, PodEntry>,
    /// The number of pods that have not terminated and are not being deleted.
    pub(crate) active: usize,
    /// The number of pods that have not terminated and are being deleted.
    pub(crate) terminating: usize,
    /// The number of active pods that wait for a replacement.
    pub(crate) moving: usize,
    /// The number of active pods that are ready.
    pub(crate) ready: usize,
    /// The ready pods, counted by the time at which they became ready.
    ready_since: BTreeMap<Option<Timestamp>, usize>,
    failed: BTreeSet<NameKey>,
}

impl PodIndex {
    /// Applies the changes up to `view`, or starts a rebuild if they are not available.
    pub(crate) fn follow(&mut self, view: &View) {
        let Some(changes) = self.cursor.advance(view, &PODS) else {
            self.namespaces.clear();
            self.unread = Sweep::of(std::iter::once(PODS));
            return;
        };
        for change in changes {
            match (change.new, change.old) {
                (Some(new), _) => self.put(&new),
                (None, Some(old)) => self.remove(old.key()),
                (None, None) => {}
            }
        }
    }

    /// Continues a rebuild with at most `remaining` pods. `view` must be the one that the index
    /// last followed.
    pub(crate) fn load(&mut self, view: &View, remaining: usize) {
        for pod in self.unread.next(view, remaining) {
            self.put(pod);
        }
    }

    /// Whether no rebuild is in progress.
    pub(crate) fn is_complete(&self) -> bool {
        self.unread.is_over()
    }

    pub(crate) fn pod(&self, key: &ObjectKey) -> Option<&PodEntry> {
        self.namespaces
            .get(&key.namespace)?
            .pods
            .get(&NameKey::of(&key.name))
    }

    /// The cohorts that an object controls.
    pub(crate) fn controlled_by(&self, owner: &Object) -> Vec<(&Labels, &Cohort)> {
        let namespace = self.namespaces.get(&owner.key().namespace);
        let uid = &owner.metadata().uid;
        namespace
            .and_then(|one| one.cohorts.get(uid))
            .filter(|_| uid.is_some())
            .into_iter()
            .flatten()
            .collect()
    }

    /// The pods without a controller that a selector matches, in name order.
    pub(crate) fn orphans(&self, namespace: &str, selector: &LabelSelector) -> Vec<PodEntry> {
        let cohorts = self
            .namespaces
            .get(namespace)
            .and_then(|one| one.cohorts.get(&None::<Uid>));
        members(
            cohorts
                .into_iter()
                .flatten()
                .filter(|(labels, _)| selector.matches(labels)),
        )
    }

    /// The pods that a selector matches, in name order.
    pub(crate) fn selected(&self, namespace: &str, selector: &LabelSelector) -> Vec<PodEntry> {
        let Some(namespace) = self.namespaces.get(namespace) else {
            return Vec::new();
        };
        members(
            namespace
                .cohorts
                .values()
                .flatten()
                .filter(|(labels, _)| selector.matches(labels)),
        )
    }

    /// The label sets of the pods that a selector matches.
    pub(crate) fn label_sets(
        &self,
        namespace: &str,
        selector: &LabelSelector,
    ) -> impl Iterator<Item = &Labels> {
        let cohorts = self
            .namespaces
            .get(namespace)
            .into_iter()
            .flat_map(|one| one.cohorts.values());
        cohorts
            .flat_map(BTreeMap::keys)
            .filter(|labels| selector.matches(labels))
    }

    fn put(&mut self, object: &Arc<Object>) {
        let key = object.key();
        let entry = match Pod::of(object) {
            Ok(pod) => PodEntry {
                object: Arc::clone(object),
                pod: Arc::new(pod),
            },
            Err(error) => {
                tracing::error!(source = %error.source, "{error}");
                return self.remove(key);
            }
        };
        let namespace = self
            .namespaces
            .entry(Arc::clone(&key.namespace))
            .or_default();
        // A metadata change may move the pod to another cohort. Otherwise, `Cohort::add` replaces
        // it in place.
        if let Some(old) = namespace.pods.insert(NameKey::of(&key.name), entry.clone())
            && old.object.metadata() != object.metadata()
        {
            namespace.leave(&old);
        }
        let cohorts = namespace.cohorts.entry(controller_of(object)).or_default();
        let labels = &object.metadata().labels;
        // Look up the cohort first, to avoid cloning the labels on every update.
        match cohorts.get_mut(labels) {
            Some(cohort) => cohort.add(&entry),
            None => cohorts
                .entry(Labels::clone(labels))
                .or_default()
                .add(&entry),
        }
    }

    fn remove(&mut self, key: &ObjectKey) {
        let Some(namespace) = self.namespaces.get_mut(&key.namespace) else {
            return;
        };
        if let Some(old) = namespace.pods.remove(&NameKey::of(&key.name)) {
            namespace.leave(&old);
        }
        if namespace.pods.is_empty() {
            self.namespaces.remove(&key.namespace);
        }
    }
}

/// The pods of some cohorts, in name order.
pub(crate) fn members<'a>(
    cohorts: impl IntoIterator<Item = (&'a Labels, &'a Cohort)>,
) -> Vec<PodEntry> {
    let mut pods: Vec<_> = cohorts
        .into_iter()
        .flat_map(|(_, cohort)| &cohort.pods)
        .collect();
    pods.order_by_key(|(name, _)| *name);
    pods.into_iter().map(|(_, entry)| entry.clone()).collect()
}

fn controller_of(pod: &Object) -> Option<Uid> {
    pod.metadata()
        .controller()
        .map(|reference| reference.uid.clone())
}

impl Namespace {
    /// Removes a pod from its cohort.
    fn leave(&mut self, entry: &PodEntry) {
        let controller = controller_of(&entry.object);
        let labels: &Labels = &entry.object.metadata().labels;
        let Some(cohorts) = self.cohorts.get_mut(&controller) else {
            return;
        };
        let Some(cohort) = cohorts.get_mut(labels) else {
            return;
        };
        cohort.pods.remove(&NameKey::of(&entry.object.key().name));
        cohort.discount(entry);
        if cohort.pods.is_empty() {
            cohorts.remove(labels);
        }
        if cohorts.is_empty() {
            self.cohorts.remove(&controller);
        }
    }
}

impl Cohort {
    /// Returns the cohort's pods, including terminated and terminating ones.
    pub(crate) fn pods(&self) -> impl ExactSizeIterator<Item = &PodEntry> {
        self.pods.values()
    }

    /// Returns the cohort's pods in the `Failed` phase.
    pub(crate) fn failed(&self) -> impl Iterator<Item = &PodEntry> {
        self.failed.iter().filter_map(|name| self.pods.get(name))
    }

    /// Returns how many active pods have been ready for `min_ready`, and the time until the next
    /// one will have been.
    pub(crate) fn available(
        &self,
        min_ready: Duration,
        now: Timestamp,
    ) -> (usize, Option<Duration>) {
        let undated = self
            .ready_since
            .get(&None::<Timestamp>)
            .filter(|_| !min_ready.is_zero());
        let mut available = self.ready - undated.copied().unwrap_or(0);
        let mut next = None;
        // Start from all ready pods and subtract the most recent ones, so that a stable cohort
        // needs only one step.
        for (since, count) in self.ready_since.iter().rev() {
            let Some(at) = since.map(|since| since + min_ready).filter(|at| *at > now) else {
                break;
            };
            available -= count;
            next = Some(at.saturating_since(now));
        }
        (available, next)
    }

    /// Adds a pod, or replaces its earlier state.
    fn add(&mut self, entry: &PodEntry) {
        let name = NameKey::of(&entry.object.key().name);
        if let Some(old) = self.pods.insert(name.clone(), entry.clone()) {
            self.discount(&old);
        }
        if entry.pod.status.phase == "Failed" {
            self.failed.insert(name);
        }
        self.tally(entry, |count| *count += 1);
    }

    fn discount(&mut self, entry: &PodEntry) {
        self.failed.remove(&NameKey::of(&entry.object.key().name));
        self.tally(entry, |count| *count -= 1);
    }

    /// Applies `step` to each count that includes the pod.
    fn tally(&mut self, entry: &PodEntry, step: fn(&mut usize)) {
        if entry.pod.is_terminal() {
            return;
        }
        if entry.is_terminating() {
            return step(&mut self.terminating);
        }
        step(&mut self.active);
        if entry.is_moving() {
            step(&mut self.moving);
        }
        if entry.pod.is_ready() {
            step(&mut self.ready);
            let since = entry.pod.ready_since();
            let count = self.ready_since.entry(since).or_default();
            step(count);
            if *count == 0 {
                self.ready_since.remove(&since);
            }
        }
    }
}

#[cfg(test)]
mod tests;
