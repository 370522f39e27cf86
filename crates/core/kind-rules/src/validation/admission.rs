//! Validation of the resource rules that webhooks and admission policies have in common.

use std::collections::BTreeMap;

use coracle_api::json::items;
use serde_json::Value;

use super::field::{Causes, FieldPath};

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];

/// Checks a `RuleWithOperations`.
pub(crate) fn check_rule(rule: &Value, path: &FieldPath, causes: &mut Causes) {
    for (field, plural) in [
        ("operations", "operations"),
        ("apiGroups", "API groups"),
        ("apiVersions", "API versions"),
    ] {
        let list = items(rule, field);
        let path = path.child(field);
        if list.is_empty() {
            causes.required(&path, "");
        }
        if list.len() > 1 && list.iter().any(|item| item == "*") {
            causes.invalid(
                &path,
                rule[field].clone(),
                format!("if '*' is present, must not specify other {plural}"),
            );
        }
        for (index, item) in list.iter().filter_map(Value::as_str).enumerate() {
            match field {
                "operations" if !OPERATIONS.contains(&item) => {
                    causes.not_supported(&path.index(index), item, &OPERATIONS);
                }
                "apiVersions" if item.is_empty() => causes.required(&path.index(index), ""),
                _ => {}
            }
        }
    }
    check_resources(rule, &path.child("resources"), causes);
    causes.text(rule, path, "scope").one_of(&SCOPES);
}

/// Checks a rule's `resources`. A wildcard may not overlap the entries after it.
fn check_resources(rule: &Value, path: &FieldPath, causes: &mut Causes) {
    let list: Vec<&str> = items(rule, "resources")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    if list.is_empty() {
        causes.required(path, "");
    }
    let mut before = BTreeMap::new();
    for (index, &entry) in list.iter().enumerate() {
        if entry.is_empty() {
            causes.required(&path.index(index), "");
        }
        let Some((resource, subresource)) = entry.split_once('/') else {
            continue;
        };
        for wildcard in [(resource, "*"), ("*", subresource)]
            .iter()
            .filter_map(|wider| before.get(wider))
        {
            causes.invalid(
                &path.index(index),
                entry,
                format!("if '{wildcard}' is present, must not specify {entry}"),
            );
        }
        before.insert((resource, subresource), entry);
    }
    if list.len() > 1 && list.contains(&"*/*") {
        causes.invalid(
            path,
            rule["resources"].clone(),
            "if '*/*' is present, must not specify other resources",
        );
    }
    // Kubernetes looks only at the last entry without a subresource.
    let last = list
        .iter()
        .rfind(|entry| !entry.is_empty() && !entry.contains('/'));
    if list.contains(&"*") && last != Some(&"*") {
        let detail = "if '*' is present, must not specify other resources without subresources";
        causes.invalid(path, rule["resources"].clone(), detail);
    }
}
