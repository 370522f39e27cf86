//! RoleBindings and ClusterRoleBindings.
//!
//! Source of the rules: `pkg/apis/rbac/validation` of Kubernetes.

use coracle_api::json::{default_zero, items, items_mut, text};
use coracle_api::resources::{CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS};
use coracle_api::{GroupResource, Status};
use coracle_base::Now;
use serde_json::{Value, json};

use super::escalation;
use crate::rules::{Column, Row, Rules};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{NameRule, Prefix, dns_subdomain};

/// The API group of roles, and of `User` and `Group` subjects.
const GROUP: &str = "rbac.authorization.k8s.io";

/// The strategy for RoleBindings and ClusterRoleBindings, which differ in their scope.
#[derive(Debug)]
pub(crate) enum RoleBindingStrategy {
    RoleBinding,
    ClusterRoleBinding,
}

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column(
        "Role",
        "string",
        "RoleRef can reference a Role in the current namespace or a ClusterRole in the global namespace. If the RoleRef \
         cannot be resolved, the Authorizer must return an error.",
    ),
    table::AGE,
    table::wide("Users", "Users in the roleBinding"),
    table::wide("Groups", "Groups in the roleBinding"),
    table::wide("ServiceAccounts", "ServiceAccounts in the roleBinding"),
];

const CLUSTER_COLUMNS: &[Column] = &[
    table::NAME,
    table::column(
        "Role",
        "string",
        "RoleRef can only reference a ClusterRole in the global namespace. If the RoleRef cannot be resolved, the \
         Authorizer must return an error.",
    ),
    table::AGE,
    table::wide("Users", "Users in the clusterRoleBinding"),
    table::wide("Groups", "Groups in the clusterRoleBinding"),
    table::wide(
        "ServiceAccounts",
        "ServiceAccounts in the clusterRoleBinding",
    ),
];

pub(super) fn rules(kind: RoleBindingStrategy) -> Rules {
    Rules {
        name_rule: NameRule::PathSegment,
        columns: if matches!(kind, RoleBindingStrategy::RoleBinding) {
            COLUMNS
        } else {
            CLUSTER_COLUMNS
        }
        .to_vec(),
        ..Rules::with(kind)
    }
}

impl Strategy for RoleBindingStrategy {
    fn default(&self, object: &mut Value) {
        if object["roleRef"].is_object() {
            default_zero(&mut object["roleRef"], "apiGroup", GROUP);
        }
        for subject in items_mut(object, "subjects") {
            if matches!(text(subject, "kind"), "User" | "Group") {
                default_zero(subject, "apiGroup", GROUP);
            }
        }
    }

    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        escalation::check_binding(context, &self.resource(), object, None)
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        escalation::check_binding(context, &self.resource(), object, Some(old))
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        self.check_reference(&object["roleRef"], causes);
        for (index, subject) in items(object, "subjects").iter().enumerate() {
            self.check_subject(subject, &FieldPath::new("subjects").index(index), causes);
        }
        // `roleRef` is immutable. Otherwise, anyone who may update a binding could give all of its
        // subjects a different role.
        if let Some(old) = old
            && object["roleRef"] != old["roleRef"]
        {
            let part = |field| text(&object["roleRef"], field);
            let shown =
                json!({"APIGroup": part("apiGroup"), "Kind": part("kind"), "Name": part("name")});
            causes.invalid(&FieldPath::new("roleRef"), shown, "cannot change roleRef");
        }
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let role = format!(
            "{}/{}",
            text(&object["roleRef"], "kind"),
            text(&object["roleRef"], "name")
        );
        let subjects = |kind: &str| {
            let of_kind = items(object, "subjects")
                .iter()
                .filter(|subject| text(subject, "kind") == kind);
            let names = of_kind.map(|subject| match text(subject, "namespace") {
                namespace if kind == "ServiceAccount" && !namespace.is_empty() => {
                    format!("{namespace}/{}", text(subject, "name"))
                }
                _ => text(subject, "name").to_owned(),
            });
            names.collect::<Vec<_>>().join(", ").into()
        };
        let [users, groups, accounts] = ["User", "Group", "ServiceAccount"].map(subjects);
        table::row([
            table::name(object),
            role.into(),
            table::age(object, now),
            users,
            groups,
            accounts,
        ])
    }
}

impl RoleBindingStrategy {
    fn resource(&self) -> GroupResource {
        match self {
            Self::RoleBinding => ROLE_BINDINGS,
            Self::ClusterRoleBinding => CLUSTER_ROLE_BINDINGS,
        }
    }

    fn check_reference(&self, reference: &Value, causes: &mut Causes) {
        let path = FieldPath::new("roleRef");
        causes.supported(
            &path.child("apiGroup"),
            text(reference, "apiGroup"),
            &[GROUP],
        );
        let kinds: &[&str] = match self {
            Self::RoleBinding => &["Role", "ClusterRole"],
            Self::ClusterRoleBinding => &["ClusterRole"],
        };
        causes.supported(&path.child("kind"), text(reference, "kind"), kinds);
        causes
            .text(reference, &path, "name")
            .required()
            .format(|name| NameRule::PathSegment.check(name, Prefix::No));
    }

    fn check_subject(&self, subject: &Value, path: &FieldPath, causes: &mut Causes) {
        let kind = text(subject, "kind");
        let group = text(subject, "apiGroup");
        causes.text(subject, path, "name").required();
        match kind {
            "ServiceAccount" => {
                causes
                    .text(subject, path, "name")
                    .unless_empty()
                    .format(dns_subdomain);
                causes.supported(&path.child("apiGroup"), group, &[""]);
                if matches!(self, Self::ClusterRoleBinding) {
                    causes.text(subject, path, "namespace").required();
                }
            }
            "User" | "Group" => causes.supported(&path.child("apiGroup"), group, &[GROUP]),
            _ => causes.not_supported(
                &path.child("kind"),
                kind,
                &["ServiceAccount", "User", "Group"],
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cells, texts};

    fn binding() -> Value {
        json!({
            "metadata": {"name": "b"},
            "roleRef": {"kind": "ClusterRole", "name": "view"},
            "subjects": [
                {"kind": "User", "name": "ann"}, {"kind": "User", "name": "bob"}, {"kind": "Group", "name": "dev"},
                {"kind": "ServiceAccount", "name": "app", "namespace": "shop"},
            ],
        })
    }

    fn defaulted(mut binding: Value) -> Value {
        rules(RoleBindingStrategy::RoleBinding).default(&mut binding);
        binding
    }

    #[test]
    fn users_groups_and_roles_default_to_the_rbac_api_group() {
        let binding = defaulted(binding());
        assert_eq!(binding["roleRef"]["apiGroup"], GROUP);
        assert_eq!(binding["subjects"][2]["apiGroup"], GROUP);
        assert_eq!(binding["subjects"][3].get("apiGroup"), None);
        assert!(
            rules(RoleBindingStrategy::ClusterRoleBinding)
                .validate(&binding, None, "")
                .is_empty()
        );
    }

    #[test]
    fn the_role_and_the_subjects_must_have_known_kinds() {
        let mut binding = defaulted(binding());
        binding["roleRef"] = json!({"apiGroup": GROUP, "kind": "Role", "name": "a/b"});
        binding["subjects"] =
            json!([{"kind": "Robot", "name": "r"}, {"kind": "ServiceAccount", "name": "app"}]);
        assert_eq!(
            texts(rules(RoleBindingStrategy::ClusterRoleBinding).validate(&binding, None, "")),
            [
                "roleRef.kind: Unsupported value: \"Role\": supported values: \"ClusterRole\"",
                "roleRef.name: Invalid value: \"a/b\": may not contain '/'",
                "subjects[0].kind: Unsupported value: \"Robot\": supported values: \"ServiceAccount\", \"User\", \"Group\"",
                "subjects[1].namespace: Required value",
            ]
        );
    }

    #[test]
    fn the_role_of_a_binding_is_immutable() {
        let old = defaulted(binding());
        let mut new = defaulted(binding());
        new["roleRef"]["name"] = "edit".into();
        assert_eq!(
            texts(rules(RoleBindingStrategy::RoleBinding).validate(&new, Some(&old), "")),
            [
                "roleRef: Invalid value: {\"APIGroup\":\"rbac.authorization.k8s.io\",\"Kind\":\"ClusterRole\",\"Name\":\"edit\"}: \
              cannot change roleRef"
            ]
        );
    }

    #[test]
    fn the_row_shows_the_role_and_the_subjects() {
        assert_eq!(
            cells(&rules(RoleBindingStrategy::RoleBinding), &binding()),
            json!([
                "b",
                "ClusterRole/view",
                "<unknown>",
                "ann, bob",
                "dev",
                "shop/app"
            ])
        );
    }
}
