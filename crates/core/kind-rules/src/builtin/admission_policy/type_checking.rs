//! `status.typeChecking`: compiles a policy's expressions against the schemas of the kinds that its
//! rules match.
//!
//! The result is only advice for the policy's author. At run time, `object` and `params` have no
//! static type.

use coracle_api::json::{items, text};
use coracle_api::schema::Schema;
use coracle_api::{Registry, Resource};
use coracle_base::OrderBy as _;
use coracle_cel::{CompileError, Env, Type};
use serde_json::{Value, json};

use crate::policy::{compose, env_of, resource_of};

/// Kubernetes checks at most this many kinds.
const KINDS_MAX: usize = 10;
/// The maximum total size of the warnings, so that the policy can still be stored with its status.
const WARNINGS_BYTES_MAX: usize = 64 << 10;

/// Computes `status.typeChecking` for a policy's `spec`. Wildcard rules are not type-checked.
pub(super) fn check(registry: &Registry, spec: &Value) -> Value {
    let is_named = |resource: &&Resource| {
        let of = &resource.gvk.group_version;
        let parts = [
            ("resources", &*resource.group_resource.resource),
            ("apiGroups", &of.group),
            ("apiVersions", &of.version),
        ];
        let names = |rule| {
            parts
                .iter()
                .all(|(field, word)| items(rule, field).iter().any(|known| known == word))
        };
        items(&spec["matchConstraints"], "resourceRules")
            .iter()
            .any(names)
    };
    let mut base = env_of(spec);
    if let Some(resource) = resource_of(registry, &spec["paramKind"]) {
        base = base.variable("params", type_of(registry, resource));
    }
    let typed = |resource: &Resource| {
        let of = type_of(registry, resource);
        let version = &resource.gvk.group_version;
        let mut env = base
            .clone()
            .variable("object", of.clone())
            .variable("oldObject", of);
        compose(&mut env, spec);
        (
            format!(
                "{}/{}, Kind={}",
                version.group, version.version, resource.gvk.kind
            ),
            env,
        )
    };
    let mut kinds: Vec<(String, Env)> = registry
        .resources()
        .filter(is_named)
        .take(KINDS_MAX)
        .map(typed)
        .collect();
    kinds.order_by(|a, b| a.0.cmp(&b.0));
    let mut warnings = Vec::new();
    let mut remaining = WARNINGS_BYTES_MAX;
    for (index, validation) in items(spec, "validations").iter().enumerate() {
        for field in ["expression", "messageExpression"]
            .into_iter()
            .filter(|field| !text(validation, field).is_empty())
        {
            let issues =
                kinds
                    .iter()
                    .filter_map(|(kind, env)| match env.compile(text(validation, field)) {
                        Err(CompileError::Issues(issues)) => Some(format!("{kind}: {issues}\n")),
                        _ => None,
                    });
            let mut warning = issues.collect::<Vec<_>>().join("\n");
            warning.truncate(warning.floor_char_boundary(remaining));
            remaining -= warning.len();
            if !warning.is_empty() {
                warnings.push(json!({"fieldRef": format!("spec.validations[{index}].{field}"), "warning": warning}));
            }
        }
    }
    if warnings.is_empty() {
        json!({})
    } else {
        json!({"expressionWarnings": warnings})
    }
}

fn type_of(registry: &Registry, resource: &Resource) -> Type {
    let table = Schema::builtin();
    let Some(crd) = registry.crd(&resource.group_resource) else {
        return Type::of_table(&table, resource.type_id);
    };
    let stored = crd.object.value(None);
    let version = items(&stored["spec"], "versions")
        .iter()
        .find(|one| one["name"] == *resource.gvk.group_version.version);
    let schema = version.map(|version| &version["schema"]["openAPIV3Schema"]);
    // If the schema preserves unknown fields, any field may exist, so fall back to `dyn`.
    let closed = schema.filter(|schema| schema["x-kubernetes-preserve-unknown-fields"] != true);
    match (
        closed.and_then(|schema| Type::of_schema(schema, true)),
        table.find("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"),
    ) {
        (Some(of), Some(metadata)) => {
            of.with_property("metadata", Type::of_table(&table, metadata))
        }
        _ => Type::DYN,
    }
}
