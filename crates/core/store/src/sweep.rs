//! Visits every object of some resources, one batch at a time. A new leader starts with such a
//! sweep.
//!
//! A sweep only stores a position, and reads each batch from the view that it is given. The caller
//! observes concurrent changes as usual, so it misses nothing.

use std::collections::VecDeque;
use std::sync::Arc;

use coracle_api::{GroupResource, Object};

use crate::View;

/// The position of a sweep over some resources.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    resources: VecDeque<GroupResource>,
    /// The namespace and name of the last object visited in the first resource.
    after: Option<(Arc<str>, Arc<str>)>,
}

impl Sweep {
    /// Creates a sweep that visits these resources one after another.
    pub fn of(resources: impl IntoIterator<Item = GroupResource>) -> Self {
        Self {
            resources: resources.into_iter().collect(),
            after: None,
        }
    }

    /// Whether every object has been visited.
    pub fn is_over(&self) -> bool {
        self.resources.is_empty()
    }

    /// Returns the next objects, at most `budget` of them.
    pub fn next<'a>(&mut self, view: &'a View, budget: usize) -> Vec<&'a Arc<Object>> {
        let mut batch: Vec<&Arc<Object>> = Vec::new();
        while let Some(resource) = self.resources.front().filter(|_| batch.len() < budget) {
            let remaining = match &self.after {
                Some((namespace, name)) => view.list_after(resource, None, namespace, name),
                None => view.list(resource, None),
            };
            batch.extend(remaining.take(budget - batch.len()));
            // A full batch may have stopped in the middle of the resource. Anything less means that
            // the resource is finished.
            let last = batch
                .last()
                .filter(|_| batch.len() == budget)
                .map(|last| last.key());
            self.after = last.map(|key| (Arc::clone(&key.namespace), Arc::clone(&key.name)));
            if self.after.is_none() {
                self.resources.pop_front();
            }
        }
        batch
    }
}
