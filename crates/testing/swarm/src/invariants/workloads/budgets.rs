//! Evictions take no more ready pods than a budget's `minAvailable` can spare.
//!
//! As in Kubernetes, the budget's status decides, and it lags behind pods that fail. So a pod that
//! was spare once stays spare until an eviction takes it, or the status says that none is spare.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::resources::{POD_DISRUPTION_BUDGETS, PODS};
use coracle_api::{LabelSelector, Object, ObjectKey};
use coracle_store::{Change, View};
use serde_json::Value;

use super::{Checked, condition, is_terminating, number, require};

/// How many ready pods each budget can spare.
#[derive(Debug, Default)]
pub(super) struct Budgets(BTreeMap<ObjectKey, usize>);

impl Budgets {
    pub(super) fn changed(&mut self, view: &View, changes: &[Change]) -> Checked {
        let mut objects = changes.iter().filter_map(Change::object);
        if !objects.any(|object| [PODS, POD_DISRUPTION_BUDGETS].contains(&object.key().resource)) {
            return Ok(());
        }
        for budget in view.list(&POD_DISRUPTION_BUDGETS, None) {
            let value = budget.value(None);
            let spare = self.0.entry(budget.key().clone()).or_default();
            for pod in changes
                .iter()
                .filter_map(evicted)
                .filter(|pod| protects(view, &value, pod))
            {
                require(*spare > 0, "evictions keep a budget", || {
                    format!("{} needs {}", budget.key(), pod.key())
                })?;
                *spare -= 1;
            }
            let now = healthy(view, &value).saturating_sub(number(&value["spec"]["minAvailable"]));
            *spare = if value["status"]["disruptionsAllowed"] == 0 {
                now
            } else {
                now.max(*spare)
            };
        }
        Ok(())
    }
}

/// How many ready pods a budget selects.
pub(super) fn healthy(view: &View, budget: &Value) -> usize {
    view.list(&PODS, budget["metadata"]["namespace"].as_str())
        .filter(|pod| protects(view, budget, pod))
        .count()
}

fn protects(view: &View, budget: &Value, pod: &Arc<Object>) -> bool {
    let selector = LabelSelector::from_value(&budget["spec"]["selector"]);
    budget["metadata"]["namespace"] == *pod.key().namespace
        && selector.is_ok_and(|selector| selector.matches(&pod.metadata().labels))
        && !is_terminating(pod)
        && view
            .decode::<Value>(pod)
            .is_some_and(|pod| condition(&pod, "Ready").is_some())
}

/// Returns the previous state of the pod that a change evicts.
pub(super) fn evicted(change: &Change) -> Option<&Arc<Object>> {
    let (old, new) = change.old.as_ref().zip(change.new.as_ref())?;
    let is_evicted = |pod: Value| {
        condition(&pod, "DisruptionTarget")
            .is_some_and(|violation| violation["reason"] == "EvictionByEvictionAPI")
    };
    (!is_terminating(old) && is_terminating(new) && is_evicted(new.value(None))).then_some(old)
}
