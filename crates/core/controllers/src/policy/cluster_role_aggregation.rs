//! Aggregates ClusterRoles. For example, `admin`, `edit` and `view` combine the rules of the roles
//! labeled for them.
//!
//! Source: Kubernetes' clusterrole-aggregation controller.

use std::sync::Arc;

use coracle_api::resources::CLUSTER_ROLES;
use coracle_api::{LabelSelector, Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use crate::object::{patch, read};
use crate::{Context, Controller, Outcome, Watch};

/// Maintains the rules of ClusterRoles that have an `aggregationRule`.
#[derive(Debug, Default)]
pub(crate) struct ClusterRoleAggregationController;

impl Controller for ClusterRoleAggregationController {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::of(CLUSTER_ROLES, aggregating)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some((object, role)) = read(context.view, key) else {
            return Outcome::default();
        };
        if role["aggregationRule"].is_null() {
            return Outcome::default();
        }
        let rules = sum(context.view, &role, key);
        if role["rules"].as_array().map_or(&[][..], Vec::as_slice) == rules {
            return Outcome::default();
        }
        vec![patch(&object, None, json!({ "rules": rules }))].into()
    }
}

/// Returns all aggregated roles. Any role may contribute to any of them, and there are few, so
/// every change reconciles them all.
fn aggregating(view: &View, _: &Object) -> Vec<ObjectKey> {
    // The view caches decoded objects, so a change does not parse all roles again.
    let aggregates = |role: Arc<Value>| !role["aggregationRule"].is_null();
    let roles = view
        .list(&CLUSTER_ROLES, None)
        .filter(|role| view.decode(role).is_some_and(aggregates));
    roles.map(|role| role.key().clone()).collect()
}

/// Returns the rules of the selected roles without duplicates, ordered by selector and then by role
/// name.
fn sum(view: &View, role: &Value, key: &ObjectKey) -> Vec<Value> {
    let mut rules: Vec<Value> = Vec::new();
    for selector in role["aggregationRule"]["clusterRoleSelectors"]
        .as_array()
        .into_iter()
        .flatten()
    {
        // Validation rejects invalid selectors.
        let Ok(selector) = LabelSelector::from_value(selector) else {
            continue;
        };
        let selected = view
            .list(&CLUSTER_ROLES, None)
            .filter(|other| other.key() != key);
        let selected = selected.filter(|other| selector.matches(&other.metadata().labels));
        for other in selected.filter_map(|other| view.decode::<Value>(other)) {
            for rule in other["rules"].as_array().into_iter().flatten() {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
        }
    }
    rules
}

#[cfg(test)]
mod tests;
