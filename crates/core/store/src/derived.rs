//! Caches a value that is computed from all objects of some resources, until one of them changes.

use std::sync::Arc;

use coracle_api::{GroupResource, Revision};
use parking_lot::Mutex;

use crate::View;

/// A cache for one value that depends on `N` resources of one store. It never affects results.
#[derive(Debug, Default)]
pub struct Derived<T, const N: usize>(Mutex<Option<([Revision; N], Arc<T>)>>);

impl<T, const N: usize> Derived<T, N> {
    /// Returns the value for a view. `compute` runs only if one of `sources` has changed, and it
    /// must not read any other resource.
    pub fn of(
        &self,
        view: &View,
        sources: [&GroupResource; N],
        compute: impl FnOnce() -> T,
    ) -> Arc<T> {
        let changes = sources.map(|resource| view.last_change(resource));
        let mut cached = self.0.lock();
        if let Some((_, value)) = cached.as_ref().filter(|(known, _)| *known == changes) {
            return Arc::clone(value);
        }
        let value = Arc::new(compute());
        // A request that began on an older view must not replace the newer cached value.
        if cached
            .as_ref()
            .is_none_or(|(known, _)| known.iter().max() <= changes.iter().max())
        {
            *cached = Some((changes, Arc::clone(&value)));
        }
        value
    }
}
