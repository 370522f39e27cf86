//! The parts of an admission policy that both its validation and its evaluation read: the CEL
//! environment and the `paramKind`.

use coracle_api::json::{items, text};
use coracle_api::{Registry, Resource};
use coracle_cel::{Env, Type, Variable};
use serde_json::Value;

/// Returns the CEL environment for a policy's match conditions. Its other expressions can also use
/// `variables`.
pub fn env_of(spec: &Value) -> Env {
    if spec["paramKind"].is_null() {
        Env::admission()
    } else {
        Env::admission().variable("params", Type::DYN)
    }
}

/// Compiles `spec.variables` in their order, and declares each of them in `env`.
pub fn compose(env: &mut Env, spec: &Value) -> Vec<Variable> {
    items(spec, "variables")
        .iter()
        .map(|variable| env.compose(text(variable, "name"), text(variable, "expression")))
        .collect()
}

/// The group and the version of a `ParamKind`.
pub fn group_and_version(kind: &Value) -> (&str, &str) {
    let api_version = text(kind, "apiVersion");
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Returns the resource that serves a `ParamKind`, if any.
pub fn resource_of<'r>(registry: &'r Registry, kind: &Value) -> Option<&'r Resource> {
    let (group, version) = group_and_version(kind);
    registry.by_gvk(group, version, text(kind, "kind"))
}
