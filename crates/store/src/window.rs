//! The watch window: the latest changes of every resource, and the way back to the root of every
//! revision that made them.
//!
//! It is bounded by bytes and by the time of entries, and is trimmed from the oldest revision on.
//! Every member trims alike, because it looks at nothing but entries and options.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::{GroupResource, Object, ObjectKey, Revision};
use coracle_base::Timestamp;
use imbl::{OrdMap, Vector};

use crate::apply::Edits;
use crate::pools::Pools;
use crate::root::Root;
use crate::{Change, Expired};

/// The estimated overhead of a step, and that of each change: the data parsed from the object.
/// Without them a window of small objects would take many times its bound.
const STEP_OVERHEAD: usize = 512;
const CHANGE_OVERHEAD: usize = 3072;
/// The revisions between two kept roots. A kept root makes the next write copy its path through
/// every map, so most steps keep none.
const ROOT_EVERY: u64 = 256;

/// The kept past of a store.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    /// By revision. The first is the oldest state that is kept; its own changes are not.
    steps: Vector<Arc<Step>>,
    changes: OrdMap<Arc<GroupResource>, Arc<ResourceWindow>>,
    /// The window has no change up to this revision, for any resource.
    compacted: Revision,
    bytes: usize,
}

/// One changing transaction.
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
    /// The last change of the key's resource; zero if it had no table.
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
    /// A window that starts at a root.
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

    /// Takes the latest root to its next revision, and keeps the changes.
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

    /// Drops the steps beyond the bounds, up to revision `through` at most. The latest state always
    /// stays.
    pub(crate) fn trim(
        &mut self,
        now: Timestamp,
        kept: Duration,
        bytes_max: usize,
        through: Revision,
    ) {
        while let Some(next) = self.steps.get(1).cloned()
            && next.revision <= through
            && (self.bytes > bytes_max || next.time + kept < now)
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

    /// The estimated bytes of the kept changes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The kept revisions, oldest first; the changes of the first are not kept.
    pub(crate) fn steps(&self) -> &Vector<Arc<Step>> {
        &self.steps
    }

    /// The state at a revision, and its time. The window undoes the steps from the next kept root,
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
        let wanted = found.map_err(|_| Expired {
            asked: revision,
            oldest,
        })?;
        let kept = (wanted..self.steps.len())
            .find_map(|index| Some((index, self.steps[index].root.as_ref()?)));
        let (from, root) = kept.unwrap_or((self.steps.len() - 1, latest));
        let mut root = root.clone();
        for replaced in (wanted + 1..=from)
            .flat_map(|index| &self.steps[index].replaced)
            .rev()
        {
            root.undo(&replaced.key, replaced.object.clone(), replaced.last_change);
        }
        let step = &self.steps[wanted];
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
                asked: after,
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

    /// The oldest revision after which every change of a resource is kept.
    fn floor(&self, resource: &GroupResource) -> Revision {
        self.changes
            .get(resource)
            .map_or(self.compacted, |window| window.floor.max(self.compacted))
    }

    /// Says that changes of a resource up to a revision are not kept, as a snapshot does.
    pub(crate) fn raise_floor(&mut self, resource: &GroupResource, floor: Revision) {
        let resource = self.resource(resource);
        Arc::make_mut(self.changes.entry(resource).or_default()).floor = floor;
    }

    /// The key of a resource, shared with the map where it is there.
    fn resource(&self, resource: &GroupResource) -> Arc<GroupResource> {
        self.changes
            .get_key_value(resource)
            .map_or_else(|| Arc::new(resource.clone()), |(shared, _)| shared.clone())
    }
}

impl ResourceWindow {
    /// The index of the first change after a revision.
    fn partition(&self, after: Revision) -> usize {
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
    /// The object after the change or, of a deletion, before it.
    pub fn object(&self) -> Option<&Arc<Object>> {
        self.new.as_ref().or(self.old.as_ref())
    }
}
