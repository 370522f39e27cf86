//! The pod selector of each autoscaler's target, as of its last round. It detects autoscalers that
//! share a pod, since they would scale on each other's load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::selector::Operator;
use coracle_api::{LabelSelector, ObjectKey};
use coracle_base::LookupMap;

use crate::PodIndex;

/// A namespace, and a label's key and value. An empty key stands for every pod.
type Label = (Arc<str>, String, String);

#[derive(Debug, Default)]
pub(super) struct Selectors {
    of: BTreeMap<ObjectKey, LabelSelector>,
    /// Each autoscaler is indexed by one label that its selector requires, so that a round does not
    /// have to try every selector in the namespace.
    by_label: LookupMap<Label, BTreeSet<ObjectKey>>,
    indexed_under: LookupMap<ObjectKey, Label>,
}

impl Selectors {
    /// Records an autoscaler's selector, or that it has none.
    pub(super) fn set(&mut self, autoscaler: &ObjectKey, selector: Option<&LabelSelector>) {
        if self.of.get(autoscaler) == selector {
            return;
        }
        self.of.remove(autoscaler);
        if let Some(label) = self.indexed_under.remove(autoscaler)
            && self
                .by_label
                .get_mut(&label)
                .is_some_and(|filed| filed.remove(autoscaler) && filed.is_empty())
        {
            self.by_label.remove(&label);
        }
        let Some(selector) = selector else { return };
        let label = |key: &str, value: &str| {
            (
                Arc::clone(&autoscaler.namespace),
                key.to_owned(),
                value.to_owned(),
            )
        };
        let needed = selector
            .requirements
            .iter()
            .filter(|one| one.operator == Operator::In && one.values.len() == 1);
        let rarest = needed
            .map(|one| label(&one.key, &one.values[0]))
            .min_by_key(|label| self.by_label.get(label).map_or(0, BTreeSet::len))
            .unwrap_or_else(|| label("", ""));
        self.by_label
            .entry(rarest.clone())
            .or_default()
            .insert(autoscaler.clone());
        self.indexed_under.insert(autoscaler.clone(), rarest);
        self.of.insert(autoscaler.clone(), selector.clone());
    }

    /// Returns another autoscaler that selects one of this autoscaler's pods.
    pub(super) fn overlapping(
        &self,
        pods: &PodIndex,
        autoscaler: &ObjectKey,
    ) -> Option<&ObjectKey> {
        let namespace = &autoscaler.namespace;
        pods.label_sets(namespace, self.of.get(autoscaler)?)
            .find_map(|labels| {
                let pairs = labels
                    .iter()
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .chain([(String::new(), String::new())]);
                let mut others = pairs
                    .filter_map(|(key, value)| {
                        self.by_label.get(&(Arc::clone(namespace), key, value))
                    })
                    .flatten();
                others.find(|other| *other != autoscaler && self.of[*other].matches(labels))
            })
    }
}
