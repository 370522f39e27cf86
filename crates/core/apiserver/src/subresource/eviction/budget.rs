//! Checks an eviction against a PodDisruptionBudget.
//!
//! Source: <https://kubernetes.io/docs/concepts/scheduling-eviction/api-eviction/>.

use std::sync::Arc;

use coracle_api::json::{items, text};
use coracle_api::resources::POD_DISRUPTION_BUDGETS;
use coracle_api::typed::Pod;
use coracle_api::{LabelSelector, Object, Status};
use coracle_kind_rules::builtin::rules_of;
use coracle_store::{Precondition, Transaction, View};
use serde_json::Value;

use crate::error::{budget_busy, budget_violation};
use crate::proposal::put;

/// Returns the precondition and write to commit together with the pod's deletion, so that two
/// evictions cannot spend the same disruption.
///
/// # Errors
///
/// Returns 429 if the budget currently allows no disruption, and 500 if several budgets select the
/// pod.
pub(super) fn spend(view: &View, pod: &Object) -> Result<Transaction, Status> {
    let is_idle = matches!(
        pod.attribute("status.phase"),
        "Pending" | "Succeeded" | "Failed"
    );
    let selects = |budget: &&Arc<Object>| {
        let selector = view
            .decode::<Value>(budget)
            .and_then(|value| LabelSelector::from_value(&value["spec"]["selector"]).ok());
        selector.is_some_and(|selector| selector.matches(&pod.metadata().labels))
    };
    let mut budgets = view
        .list(&POD_DISRUPTION_BUDGETS, Some(&pod.key().namespace))
        .filter(selects);
    // A pod that is not running, or is already terminating, can be evicted without consulting a
    // budget.
    let Some(stored) = budgets
        .next()
        .filter(|_| !is_idle && pod.metadata().deletion_timestamp.is_none())
    else {
        return Ok(Transaction::default());
    };
    if budgets.next().is_some() {
        let message = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
        return Err(Status::failure(500, None, message));
    }
    let key = stored.key();
    let mut budget = stored.value(None);
    let [observed, allowed, healthy, desired] = [
        "observedGeneration",
        "disruptionsAllowed",
        "currentHealthy",
        "desiredHealthy",
    ]
    .map(|name| budget["status"][name].as_i64().unwrap_or(0));
    let preconditions = vec![Precondition::At(key.clone(), stored.revision())];
    let is_ready = Pod(&pod.value(None)).is_ready();
    // Evicting an unready pod spends no disruption. The precondition still ensures that the budget
    // has not changed.
    if !is_ready
        && (budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
            || (healthy >= desired && desired > 0))
    {
        return Ok(Transaction {
            preconditions,
            ..Transaction::default()
        });
    }
    if let Some(failed) = items(&budget["status"], "conditions")
        .iter()
        .find(|one| one["reason"] == "SyncFailed")
    {
        let message = format!(
            "does not allow evicting pods currently because it failed sync: {}",
            text(failed, "message")
        );
        return Err(budget_violation(&key.name, &message, 0));
    }
    // The status is stale until the controller has seen the latest spec.
    if observed < stored.metadata().generation {
        return Err(budget_busy(&key.name));
    }
    if allowed <= 0 {
        return Err(budget_violation(
            &key.name,
            &format!("needs {desired} healthy pods and has {healthy} currently"),
            0,
        ));
    }
    budget["status"]["disruptionsAllowed"] = (allowed - 1).into();
    budget["status"]["currentHealthy"] = (healthy - i64::from(is_ready)).max(0).into();
    Ok(Transaction {
        preconditions,
        ..put(rules_of(&key.resource), key, budget)?
    })
}
