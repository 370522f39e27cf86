//! A cache of a Service's full slices that were correct at the last reconcile. They stay correct
//! until the slice, one of its pods, a node's zone or the Service changes.
//!
//! A plan skips these slices and their pods, so it builds endpoints only for the slices that may
//! change.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::EndpointSlice;
use coracle_api::{Object, ObjectKey, Revision};
use coracle_base::{Collect as _, OrderBy as _};
use coracle_store::{Change, View};

use super::{SLICE_MAX, zone};
use crate::cursor::Cursor;
use crate::object::value_of;
use crate::pod::PodEntry;

/// One version of a pod: its revision and name.
type Version = (Revision, Arc<str>);

/// The unchanged slices of one Service.
#[derive(Debug, Default)]
pub(super) struct UnchangedSlices {
    service: Revision,
    nodes: Cursor,
    slices: BTreeMap<ObjectKey, (Revision, Vec<Version>)>,
}

impl UnchangedSlices {
    /// Forgets the slices affected by a change, and removes the pods of the remaining slices from
    /// `pods`.
    pub(super) fn subtract(&mut self, view: &View, service: &Object, pods: &mut Vec<PodEntry>) {
        let moved = |change: &Change| {
            change.old.as_deref().and_then(zone) != change.new.as_deref().and_then(zone)
        };
        let zones_changed = self
            .nodes
            .advance(view, &NODES)
            .is_none_or(|changes| changes.iter().any(moved));
        if std::mem::replace(&mut self.service, service.revision()) != service.revision()
            || zones_changed
        {
            self.slices.clear();
        }
        if self.is_empty() {
            return;
        }
        let mut open: BTreeMap<Version, PodEntry> = pods
            .drain(..)
            .map(|entry| (version(&entry.object), entry))
            .collect_map();
        self.slices.retain(|key, (revision, versions)| {
            view.object(key)
                .is_some_and(|slice| slice.revision() == *revision)
                && versions.iter().all(|one| open.contains_key(one))
        });
        for one in self.slices.values().flat_map(|(_, versions)| versions) {
            open.remove(one);
        }
        pods.extend(open.into_values());
        pods.order_by(|a, b| a.object.key().name.cmp(&b.object.key().name));
    }

    /// Remembers a slice that a plan left alone, if it is full.
    pub(super) fn note(&mut self, view: &View, slice: &Arc<Object>) {
        let Some(value) = value_of(view, slice)
            .filter(|value| EndpointSlice(value).endpoints().len() >= SLICE_MAX)
        else {
            return;
        };
        let versions = EndpointSlice(&value).endpoints().filter_map(|endpoint| {
            let key = ObjectKey::new(PODS, &slice.key().namespace, endpoint.target_ref().name());
            let pod = view.object(&key)?;
            Some(version(pod))
        });
        self.slices
            .insert(slice.key().clone(), (slice.revision(), versions.collect()));
    }

    pub(super) fn contains(&self, slice: &ObjectKey) -> bool {
        self.slices.contains_key(slice)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slices.is_empty()
    }
}

fn version(pod: &Object) -> Version {
    (pod.revision(), Arc::clone(&pod.key().name))
}
