//! The watch window: the latest changes of every resource, and the undo data needed to reconstruct
//! the root at each of their revisions.
//!
//! The window is limited by size and by the age of its entries, and is trimmed from the oldest
//! revision. All members trim identically, because trimming depends only on entries and options.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::{GroupResource, Object, ObjectKey, Revision};
use coracle_base::Timestamp;
use imbl::{OrdMap, Vector};

use crate::apply::Edits;
use crate::pools::Pools;
use crate::root::Root;
use crate::{Change, Expired};

/// The estimated memory of a step and of each change, apart from the bodies. A change's share is
/// mostly the data that was parsed from its object.
///
/// Without these, a window of small objects would use many times its limit.
const STEP_OVERHEAD: usize = 512;
const CHANGE_OVERHEAD: usize = 3072;
/// The number of revisions between two retained roots. Retaining a root forces the next write to
/// copy its path through every map, so most steps do not retain one.
const ROOT_EVERY: u64 = 256;
/// The size above which a window counts as large. Freeing a smaller one is not worth waking the
/// members of an idle cluster.
const IDLE_WINDOW_BYTES_MAX: usize = 4 << 20;

/// The retained history of a store.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    /// Sorted by revision. The first step is the oldest retained state, and its own changes are no
    /// longer available.
    steps: Vector<Arc<Step>>,
    changes: OrdMap<Arc<GroupResource>, Arc<ResourceWindow>>,
    /// The window has no changes of any resource up to this revision.
    compacted: Revision,
    bytes: usize,
}

/// One transaction that changed the state.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) revision: Revision,
    pub(crate) time: Timestamp,
    root: Option<Root>,
    /// The pools after this step.
    pools: Pools,
    pub(crate) replaced: Vec<Replaced>,
    bytes: usize,
}

/// The state of one key before a step.
#[derive(Debug)]
pub(crate) struct Replaced {
    pub(crate) key: ObjectKey,
    pub(crate) object: Option<Arc<Object>>,
    /// The last change of the key's resource, or zero if it had no table.
    last_change: Revision,
}

/// The changes of one resource.
#[derive(Clone, Debug, Default)]
struct ResourceWindow {
    /// The revision of the last change that was trimmed.
    floor: Revision,
    changes: Vector<Change>,
}

impl Window {
    pub(crate) fn starting_at(root: &Root, time: Timestamp, compacted: Revision) -> Self {
        let revision = root.revision;
        let pools = root.pools.clone();
        let step = Step {
            revision,
            time,
            root: None,
            pools,
            replaced: Vec::new(),
            bytes: 0,
        };
        Self {
            steps: Vector::unit(Arc::new(step)),
            changes: OrdMap::new(),
            compacted,
            bytes: 0,
        }
    }

    /// Applies `edits` to the latest root as its next revision, and records the changes.
    pub(crate) fn advance(&mut self, root: &mut Root, time: Timestamp, edits: Edits) {
        let revision = Revision(root.revision.0 + 1);
        root.revision = revision;
        root.pools = edits.pools.clone();
        let mut replaced = Vec::with_capacity(edits.objects.len());
        let mut bytes = STEP_OVERHEAD;
        for (key, new) in edits.objects {
            let last_change = root
                .table(&key.resource)
                .map_or(Revision(0), |table| table.last_change);
            let old = root.replace(&key, new.clone(), revision);
            // Deleting an object that does not exist is not a change.
            let Some(object) = new.as_ref().or(old.as_ref()) else {
                continue;
            };
            // The window keeps the old object alive, which may be the larger one.
            bytes += object
                .body()
                .len()
                .max(old.as_ref().map_or(0, |old| old.body().len()))
                + CHANGE_OVERHEAD;
            let change = if new.is_some() {
                Change {
                    revision,
                    old: old.clone(),
                    new,
                }
            } else {
                Change::deletion(object, revision)
            };
            let resource = self.resource(&key.resource);
            Arc::make_mut(self.changes.entry(resource).or_default())
                .changes
                .push_back(change);
            replaced.push(Replaced {
                key,
                object: old,
                last_change,
            });
        }
        self.bytes += bytes;
        let root = revision.0.is_multiple_of(ROOT_EVERY).then(|| root.clone());
        self.steps.push_back(Arc::new(Step {
            revision,
            time,
            root,
            pools: edits.pools,
            replaced,
            bytes,
        }));
    }

    /// Drops the oldest steps while the window exceeds its limits, but none after revision
    /// `through`. The latest state always remains.
    pub(crate) fn trim(
        &mut self,
        now: Timestamp,
        retention: Duration,
        bytes_max: usize,
        through: Revision,
    ) {
        // Dropping the first step makes the second the oldest state, so it is the second step's
        // changes that leave the window.
        while let Some(next) = self.steps.get(1).cloned()
            && next.revision <= through
            && (self.bytes > bytes_max || next.time + retention < now)
        {
            self.bytes -= next.bytes;
            let revision = next.revision;
            self.steps.pop_front();
            for Replaced { key, .. } in &next.replaced {
                let Some(window) = self.changes.get_mut(&key.resource) else {
                    continue;
                };
                let window = Arc::make_mut(window);
                window.floor = revision;
                while window
                    .changes
                    .front()
                    .is_some_and(|change| change.revision <= revision)
                {
                    window.changes.pop_front();
                }
            }
        }
    }

    /// The estimated size of the retained changes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_large(&self) -> bool {
        self.bytes > IDLE_WINDOW_BYTES_MAX
    }

    /// The time of the latest revision.
    pub(crate) fn last_changed(&self) -> Timestamp {
        self.steps.back().map_or(Timestamp::EPOCH, |step| step.time)
    }

    /// The retained revisions, oldest first. The changes of the first are no longer available.
    pub(crate) fn steps(&self) -> &Vector<Arc<Step>> {
        &self.steps
    }

    /// Reconstructs the state and time at a revision by undoing steps from the next retained root,
    /// or from `latest`.
    pub(crate) fn at(
        &self,
        revision: Revision,
        latest: &Root,
    ) -> Result<(Root, Timestamp), Expired> {
        let oldest = self.steps.front().map_or(revision, |step| step.revision);
        let found = self
            .steps
            .binary_search_by_key(&revision, |step| step.revision);
        let target = found.map_err(|_| Expired {
            requested: revision,
            oldest,
        })?;
        let nearest = (target..self.steps.len())
            .find_map(|index| Some((index, self.steps[index].root.as_ref()?)));
        let (from, root) = nearest.unwrap_or((self.steps.len() - 1, latest));
        let mut root = root.clone();
        for replaced in (target + 1..=from)
            .flat_map(|index| &self.steps[index].replaced)
            .rev()
        {
            root.undo(&replaced.key, replaced.object.clone(), replaced.last_change);
        }
        let step = &self.steps[target];
        root.revision = revision;
        root.pools = step.pools.clone();
        Ok((root, step.time))
    }

    /// The changes of a resource after a revision.
    pub(crate) fn changes_after(
        &self,
        resource: &GroupResource,
        after: Revision,
    ) -> Result<Vec<Change>, Expired> {
        let oldest = self.floor(resource);
        if after < oldest {
            return Err(Expired {
                requested: after,
                oldest,
            });
        }
        let Some(window) = self.changes.get(resource) else {
            return Ok(Vec::new());
        };
        if window
            .changes
            .back()
            .is_none_or(|last| last.revision <= after)
        {
            return Ok(Vec::new());
        }
        let first = window.partition(after);
        Ok(window
            .changes
            .focus()
            .narrow(first..)
            .into_iter()
            .cloned()
            .collect())
    }

    /// The revision of the last trimmed change of every resource that is in the window.
    pub(crate) fn floors(&self) -> impl Iterator<Item = (&Arc<GroupResource>, Revision)> {
        self.changes
            .iter()
            .map(|(resource, window)| (resource, window.floor))
    }

    /// The oldest revision after which all of a resource's changes are retained.
    fn floor(&self, resource: &GroupResource) -> Revision {
        self.changes
            .get(resource)
            .map_or(self.compacted, |window| window.floor.max(self.compacted))
    }

    /// Records that a resource's changes up to `floor` are not retained. Restoring a snapshot uses
    /// this.
    pub(crate) fn raise_floor(&mut self, resource: &GroupResource, floor: Revision) {
        let resource = self.resource(resource);
        Arc::make_mut(self.changes.entry(resource).or_default()).floor = floor;
    }

    /// Returns a shared key for a resource, reusing the map's own if it has one.
    fn resource(&self, resource: &GroupResource) -> Arc<GroupResource> {
        self.changes
            .get_key_value(resource)
            .map_or_else(|| Arc::new(resource.clone()), |(shared, _)| shared.clone())
    }
}

impl ResourceWindow {
    /// The index of the first change after a revision.
    fn partition(&self, after: Revision) -> usize {
        // Never returning `Equal` makes the search yield the partition point, even if several
        // changes share a revision.
        let order = |change: &Change| {
            if change.revision <= after {
                std::cmp::Ordering::Less
            } else {
                std::cmp::Ordering::Greater
            }
        };
        self.changes
            .binary_search_by(order)
            .unwrap_or_else(|index| index)
    }
}

impl Change {
    /// The object after the change, or before it for a deletion.
    pub fn object(&self) -> Option<&Arc<Object>> {
        self.new.as_ref().or(self.old.as_ref())
    }
}
