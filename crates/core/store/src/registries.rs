//! Caches the registry of a view, keyed by the revision of the last CRD change.
//!
//! The cache never affects results. A new registry shares all unchanged CRDs with an earlier one.

use std::collections::BTreeMap;

use coracle_api::resources::CUSTOM_RESOURCE_DEFINITIONS;
use coracle_api::{Registry, Revision};
use parking_lot::Mutex;

use crate::View;

/// The number of registries to cache. Requests may read views that are a few revisions behind the
/// leader's.
const KEPT_MAX: usize = 4;

/// The newest registries of one store.
#[derive(Default)]
pub(crate) struct Registries(Mutex<BTreeMap<Revision, Registry>>);

impl Registries {
    pub(crate) fn of(&self, view: &View) -> Registry {
        let changed = view.last_change(&CUSTOM_RESOURCE_DEFINITIONS);
        if changed == Revision(0) {
            return Registry::builtin();
        }
        let lock = || self.0.lock();
        // Start from the nearest cached registry, and build the new one without holding the lock.
        let nearest = {
            let cached = lock();
            let nearest = cached
                .range(..=changed)
                .next_back()
                .or_else(|| cached.first_key_value());
            nearest.map(|(revision, registry)| (*revision, registry.clone()))
        };
        let (revision, mut registry) =
            nearest.unwrap_or_else(|| (Revision(u64::MAX), Registry::builtin()));
        if revision == changed {
            return registry;
        }
        // Apply only the changed CRDs if the window still has them. Otherwise, or if the cached
        // registry is newer than this view, read all CRDs.
        match (revision < changed)
            .then(|| view.changes_after(&CUSTOM_RESOURCE_DEFINITIONS, revision))
        {
            Some(Ok(changes)) => {
                for object in changes
                    .iter()
                    .filter_map(|change| change.new.as_ref().or(change.old.as_ref()))
                {
                    registry.set_crd(&object.key().name, view.object(object.key()));
                }
            }
            _ => registry.replace_crds(&mut view.list(&CUSTOM_RESOURCE_DEFINITIONS, None)),
        }
        let mut cached = lock();
        cached.insert(changed, registry.clone());
        if cached.len() > KEPT_MAX {
            cached.pop_first();
        }
        registry
    }
}
