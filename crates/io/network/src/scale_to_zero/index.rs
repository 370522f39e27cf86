//! Indexes the Deployments that scale to zero, and the Services that select them. Every connection
//! consults the index, so it updates incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::annotations::scale_to_zero::Scaled;
use coracle_api::resources::{DEPLOYMENTS, SERVICES};
use coracle_api::{ObjectKey, Revision};
use coracle_base::Collect as _;
use coracle_store::View;
use serde_json::Value;

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The last changes that were read.
    deployments_seen: Option<Revision>,
    services_seen: Option<Revision>,
    deployments: BTreeMap<ObjectKey, Arc<Scaled>>,
    /// The cached results of [`Self::behind`], for existing Services only.
    answers: BTreeMap<ObjectKey, Vec<Arc<Scaled>>>,
}

impl Index {
    /// The annotated Deployments that a Service selects.
    pub(super) fn behind(&mut self, view: &View, key: &ObjectKey) -> Vec<Arc<Scaled>> {
        self.update(view);
        if self.deployments.is_empty() {
            return Vec::new();
        }
        let Some(service) = view.typed::<Value>(key) else {
            return Vec::new();
        };
        let find = || {
            let from = self
                .deployments
                .range(ObjectKey::new(DEPLOYMENTS, &key.namespace, "")..);
            let near = from
                .map(|(_, scaled)| scaled)
                .take_while(|scaled| scaled.key.namespace == key.namespace);
            near.filter(|scaled| scaled.is_behind(&service))
                .cloned()
                .collect()
        };
        self.answers.entry(key.clone()).or_insert_with(find).clone()
    }

    fn update(&mut self, view: &View) {
        let services = view.last_change(&SERVICES);
        if self.services_seen.replace(services) != Some(services) {
            self.answers.clear();
        }
        let last = view.last_change(&DEPLOYMENTS);
        let before = self.deployments_seen.replace(last);
        if before == Some(last) {
            return;
        }
        let changed: BTreeSet<_> =
            match before.and_then(|before| view.changes_after(&DEPLOYMENTS, before).ok()) {
                Some(changes) => changes
                    .into_iter()
                    .filter_map(|one| Some(one.new.or(one.old)?.key().clone()))
                    .collect_set(),
                // Without a change history, recheck every Deployment, including indexed ones that
                // may have been deleted.
                None => view
                    .list(&DEPLOYMENTS, None)
                    .map(|one| one.key())
                    .chain(self.deployments.keys())
                    .cloned()
                    .collect_set(),
            };
        for key in changed {
            let old = self.deployments.remove(&key);
            let new = view.object(&key).and_then(|object| Scaled::of(object));
            if old.is_some() || new.is_some() {
                self.answers.clear();
            }
            self.deployments
                .extend(new.map(|scaled| (key, Arc::new(scaled))));
        }
    }
}
