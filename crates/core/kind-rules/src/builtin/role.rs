//! Roles and ClusterRoles.
//!
//! Source of the rules: `pkg/apis/rbac/validation` of Kubernetes.

use coracle_api::Status;
use coracle_api::json::items;
use serde_json::Value;

use super::escalation;
use crate::rules::Rules;
use crate::strategy::{Strategy, StrategyContext};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::label::check_selector;
use crate::validation::name::NameRule;

/// The strategy for Roles and ClusterRoles, which differ in the scope of their rules.
#[derive(Debug)]
pub(crate) enum RoleStrategy {
    Role,
    ClusterRole,
}

pub(super) fn rules(kind: RoleStrategy) -> Rules {
    Rules {
        name_rule: NameRule::PathSegment,
        ..Rules::with(kind)
    }
}

impl Strategy for RoleStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        escalation::check_role(context, object, None)
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        escalation::check_role(context, object, Some(old))
    }

    fn validate(
        &self,
        object: &Value,
        _old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        for (index, rule) in items(object, "rules").iter().enumerate() {
            self.check_rule(rule, &FieldPath::new("rules").index(index), causes);
        }
        if let (Self::ClusterRole, Some(aggregation)) =
            (self, object["aggregationRule"].as_object())
        {
            let path = FieldPath::new("aggregationRule").child("clusterRoleSelectors");
            let selectors = aggregation
                .get("clusterRoleSelectors")
                .and_then(Value::as_array);
            let selectors = selectors.map_or(&[][..], Vec::as_slice);
            if selectors.is_empty() {
                causes.required(
                    &path,
                    "at least one clusterRoleSelector required if aggregationRule is non-nil",
                );
            }
            for (index, selector) in selectors.iter().enumerate() {
                let before = causes.len();
                check_selector(selector, &path.index(index), causes);
                if causes.len() > before {
                    causes.invalid(&path.index(index), Value::Null, "invalid label selector.");
                }
            }
        }
    }
}

impl RoleStrategy {
    fn check_rule(&self, rule: &Value, path: &FieldPath, causes: &mut Causes) {
        if items(rule, "verbs").is_empty() {
            causes.required(
                &path.child("verbs"),
                "verbs must contain at least one value",
            );
        }
        let filled = |field: &str| !items(rule, field).is_empty();
        if filled("nonResourceURLs") {
            let path = path.child("nonResourceURLs");
            let urls = &rule["nonResourceURLs"];
            if matches!(self, Self::Role) {
                causes.invalid(
                    &path,
                    urls.clone(),
                    "namespaced rules cannot apply to non-resource URLs",
                );
            }
            if filled("apiGroups") || filled("resources") || filled("resourceNames") {
                let detail = "rules cannot apply to both regular resources and non-resource URLs";
                causes.invalid(&path, urls.clone(), detail);
            }
            return;
        }
        if !filled("apiGroups") {
            causes.required(
                &path.child("apiGroups"),
                "resource rules must supply at least one api group",
            );
        }
        if !filled("resources") {
            causes.required(
                &path.child("resources"),
                "resource rules must supply at least one resource",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn a_rule_is_about_resources_or_about_paths() {
        let rules = json!({"rules": [
            {},
            {"verbs": ["get"], "nonResourceURLs": ["/x"], "resources": ["pods"]},
            {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]},
        ]});
        let both = "rules[1].nonResourceURLs: Invalid value: [\"/x\"]: rules cannot apply to both regular resources and \
                    non-resource URLs";
        let empty = [
            "rules[0].verbs: Required value: verbs must contain at least one value",
            "rules[0].apiGroups: Required value: resource rules must supply at least one api group",
            "rules[0].resources: Required value: resource rules must supply at least one resource",
        ];
        assert_eq!(
            texts(super::rules(RoleStrategy::ClusterRole).validate(&rules, None, "")),
            [&empty[..], &[both]].concat()
        );
        let namespaced = "rules[1].nonResourceURLs: Invalid value: [\"/x\"]: namespaced rules cannot apply to \
                          non-resource URLs";
        assert_eq!(
            texts(super::rules(RoleStrategy::Role).validate(&rules, None, "")),
            [&empty[..], &[namespaced, both]].concat()
        );
    }

    #[test]
    fn an_aggregation_needs_a_selector() {
        let role = json!({"aggregationRule": {"clusterRoleSelectors": []}});
        assert_eq!(
            texts(super::rules(RoleStrategy::ClusterRole).validate(&role, None, "")),
            [
                "aggregationRule.clusterRoleSelectors: Required value: at least one clusterRoleSelector required if \
              aggregationRule is non-nil"
            ]
        );
    }

    #[test]
    fn the_row_shows_the_creation_time() {
        let role =
            json!({"metadata": {"name": "view", "creationTimestamp": "2026-11-22T10:31:08Z"}});
        assert_eq!(
            cells(&super::rules(RoleStrategy::ClusterRole), &role),
            json!(["view", "2026-11-22T10:31:08Z"])
        );
    }
}
