//! Prevents privilege escalation. A user who writes a role must already hold its permissions, and a
//! user who writes a binding must hold those of the bound role.
//!
//! The verbs `escalate` (for roles) and `bind` (for bindings) on the role lift this restriction.
//! Source: Kubernetes' policy-based storage of roles and bindings.

use coracle_api::json::text;
use coracle_api::resources::{CLUSTER_ROLES, ROLES};
use coracle_api::{GroupResource, Status};
use serde_json::Value;

use crate::authorize::{
    Attributes, PolicyRule, ResourceAttributes, compact, quoted, role_key, uncovered,
};
use crate::strategy::StrategyContext;

/// The maximum memory, in bytes, for expanding a role's rules into individual permissions.
const PERMISSIONS_BYTES_MAX: usize = 16 << 20;
/// The estimated size of one permission in bytes, excluding its strings.
const PERMISSION_BYTES: usize = 256;
/// The limit on the number of requested permissions times the number of strings in the user's own
/// rules.
const COMPARISONS_MAX: usize = 50_000_000;
/// The maximum number of missing permissions that an error lists.
const MISSING_SHOWN_MAX: usize = 1_000;

/// The reason why a user may not grant a set of rules.
#[derive(Debug, thiserror::Error)]
enum EscalationError {
    #[error(
        "the rules name too many permissions to compare with those currently held: split the role"
    )]
    TooManyPermissions,
    #[error("user {user:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}{}", quoted(.groups), .missing.join("\n"), resolution_errors(.unresolved))]
    NotHeld {
        user: String,
        groups: Vec<String>,
        missing: Vec<String>,
        unresolved: Vec<String>,
    },
}

fn resolution_errors(errors: &[String]) -> String {
    if errors.is_empty() {
        String::new()
    } else {
        format!("; resolution errors: [{}]", errors.join(" "))
    }
}

/// Checks a write of a Role or ClusterRole. `old` is `Some` for an update.
pub(crate) fn check_role(
    context: &StrategyContext<'_>,
    role: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let user = &context.request.user;
    if user.is_master() || old.is_some_and(|old| changes_only_gc_fields(role, old)) {
        return Ok(());
    }
    let name = text(&role["metadata"], "name");
    let namespace = text(&role["metadata"], "namespace");
    let resource = if role["kind"] == "Role" {
        &ROLES
    } else {
        &CLUSTER_ROLES
    };
    let access = context.access;
    let escalate = ResourceAttributes {
        verb: "escalate",
        group: &resource.group,
        resource: &resource.resource,
        namespace,
        // Use the name from the request's path, which is empty for a create.
        name: if old.is_some() { name } else { "" },
        ..ResourceAttributes::default()
    };
    if access.decide(user, &Attributes::Resource(escalate)).allowed {
        return Ok(());
    }
    check_held(context, namespace, &PolicyRule::all_of(role))
        .map_err(|error| Status::forbidden(resource, name, error))?;
    // An aggregation rule can pull in the rules of any ClusterRole, so it requires all permissions.
    let aggregates = |role: &Value| role["aggregationRule"].is_object();
    if (aggregates(role) || old.is_some_and(aggregates))
        && check_held(context, namespace, &PolicyRule::everything()).is_err()
    {
        let error = "must have cluster-admin privileges to use the aggregationRule";
        return Err(Status::forbidden(resource, name, error));
    }
    Ok(())
}

/// Checks a write of a RoleBinding or ClusterRoleBinding. `old` is `Some` for an update.
pub(crate) fn check_binding(
    context: &StrategyContext<'_>,
    resource: &GroupResource,
    binding: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let user = &context.request.user;
    if user.is_master() || old.is_some_and(|old| changes_only_gc_fields(binding, old)) {
        return Ok(());
    }
    let name = text(&binding["metadata"], "name");
    let namespace = text(&binding["metadata"], "namespace");
    let reference = &binding["roleRef"];
    // Validation rejects a malformed reference, so there is nothing to check here.
    let Some(key) = role_key(reference, namespace) else {
        return Ok(());
    };
    let bind = ResourceAttributes {
        verb: "bind",
        group: &key.resource.group,
        resource: &key.resource.resource,
        namespace,
        name: &key.name,
        ..ResourceAttributes::default()
    };
    if context
        .access
        .decide(user, &Attributes::Resource(bind))
        .allowed
    {
        return Ok(());
    }
    // A role that does not exist yet could later be created with any rules.
    let Some(role) = context.view.object(&key) else {
        return Err(Status::not_found(&key.resource, &key.name));
    };
    check_held(context, namespace, &PolicyRule::all_of(&role.value(None)))
        .map_err(|error| Status::forbidden(resource, name, error))
}

/// Checks that the user holds these rules. The error is worded as in Kubernetes.
fn check_held(
    context: &StrategyContext<'_>,
    namespace: &str,
    rules: &[PolicyRule],
) -> Result<(), EscalationError> {
    let user = &context.request.user;
    let (held, unresolved) = context.access.rules_for(user, namespace);
    if is_too_expensive(&held, rules) {
        return Err(EscalationError::TooManyPermissions);
    }
    let mut missing = uncovered(&held, rules);
    missing.truncate(MISSING_SHOWN_MAX);
    if missing.is_empty() {
        return Ok(());
    }
    let mut missing: Vec<String> = compact(missing).iter().map(ToString::to_string).collect();
    missing.sort();
    missing.dedup();
    Err(EscalationError::NotHeld {
        user: user.name.clone(),
        groups: user.groups.clone(),
        missing,
        unresolved,
    })
}

/// Returns whether an update changes only the fields that garbage collection needs: finalizers and
/// owner references.
fn changes_only_gc_fields(new: &Value, old: &Value) -> bool {
    let without = |object: &Value| {
        let mut object = object.clone();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            for field in [
                "finalizers",
                "ownerReferences",
                "managedFields",
                "resourceVersion",
            ] {
                metadata.remove(field);
            }
        }
        object
    };
    without(new) == without(old)
}

/// Returns whether `uncovered` would take too much memory or time. Each rule expands to the
/// Cartesian product of its lists.
fn is_too_expensive(held: &[PolicyRule], requested: &[PolicyRule]) -> bool {
    fn lists(rule: &PolicyRule) -> [&[String]; 5] {
        [
            &rule.verbs,
            &rule.api_groups,
            &rule.resources,
            &rule.resource_names,
            &rule.non_resource_urls,
        ]
    }
    let mut permissions = 0_usize;
    let mut bytes = 0_usize;
    for lists in requested.iter().map(lists) {
        let count = lists
            .iter()
            .map(|list| list.len().max(1))
            .fold(1, usize::saturating_mul);
        let longest: usize = lists
            .iter()
            .filter_map(|list| list.iter().map(String::len).max())
            .sum();
        permissions = permissions.saturating_add(count);
        bytes = bytes.saturating_add(count.saturating_mul(PERMISSION_BYTES + longest));
    }
    let texts: usize = held.iter().flat_map(lists).map(<[String]>::len).sum();
    bytes > PERMISSIONS_BYTES_MAX || permissions.saturating_mul(texts) > COMPARISONS_MAX
}
