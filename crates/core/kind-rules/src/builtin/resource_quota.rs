//! ResourceQuota objects. Admission control enforces them.

use coracle_api::cluster::quota::resource_of;
use coracle_api::json::{entries, items, text};
use serde_json::{Value, json};

use crate::rules::Check::{Code, Immutable};
use crate::rules::{Cell, Rules, field};
use crate::table::{AGE, NAME, or, text_column};
use crate::validation::field::{Causes, FieldPath, Shown};
use crate::validation::go_value::shown;
use crate::validation::resources::{check_amount, check_resource_name};

const OF_PODS: &[&str] = &[
    "pods",
    "cpu",
    "memory",
    "requests.cpu",
    "requests.memory",
    "limits.cpu",
    "limits.memory",
];
/// Each scope, with the standard resources that a quota of that scope may limit.
const SCOPES: [(&str, &[&str]); 7] = [
    ("BestEffort", &["pods"]),
    ("NotBestEffort", OF_PODS),
    ("Terminating", OF_PODS),
    ("NotTerminating", OF_PODS),
    ("CrossNamespacePodAffinity", OF_PODS),
    ("PriorityClass", OF_PODS),
    (
        "VolumeAttributesClass",
        &["persistentvolumeclaims", "requests.storage"],
    ),
];

pub(super) fn rules() -> Rules {
    Rules {
        returns_deleted: true,
        initial_status: Some(json!({})),
        fields: vec![
            field("spec.hard", [Code(check_list)]),
            field("spec", [Code(check_scopes), Code(check_scope_selector)]),
            field("spec.scopes", [Immutable]),
        ],
        status_fields: vec![
            field("status.hard", [Code(check_list)]),
            field("status.used", [Code(check_list)]),
        ],
        columns: vec![
            NAME,
            text_column(
                "Request",
                "Used and hard amounts of object counts and requests.",
                Cell::Computed(|quota, _| cell(quota, false)),
            ),
            text_column(
                "Limit",
                "Used and hard amounts of limits.",
                Cell::Computed(|quota, _| cell(quota, true)),
            ),
            AGE,
        ],
        ..Rules::plain()
    }
}

fn cell(quota: &Value, of_limits: bool) -> Value {
    let status = &quota["status"];
    let names = entries(status, "hard")
        .map(|(name, _)| name)
        .filter(|name| name.starts_with("limits.") == of_limits);
    let parts = names.map(|name| {
        format!(
            "{name}: {}/{}",
            or(text(&status["used"], name), "0"),
            text(&status["hard"], name)
        )
    });
    parts.collect::<Vec<_>>().join(", ").into()
}

fn check_list(list: &Value, path: &FieldPath, causes: &mut Causes) {
    for (name, amount) in list.as_object().into_iter().flatten() {
        let path = path.key(name);
        check_resource_name(name, &path, causes);
        if !name.contains('/') && resource_of(name).is_none() {
            causes.invalid(
                &path,
                name.as_str(),
                "must be a standard resource for quota",
            );
        }
        check_amount(name, amount, &path, causes);
    }
}

fn resources_for_scope(scope: &str) -> Option<&'static [&'static str]> {
    SCOPES
        .into_iter()
        .find_map(|(known, names)| (known == scope).then_some(names))
}

/// Checks that the scopes are compatible with the limited resources and with each other.
fn check_scope_compatibility(
    spec: &Value,
    scopes: &[&str],
    value: &Shown,
    path: &FieldPath,
    causes: &mut Causes,
) {
    // Limit the number of causes, because each one repeats the whole value.
    const SHOWN_MAX: usize = 8;
    let standard = || {
        entries(spec, "hard").filter(|(name, _)| !name.contains('/') && resource_of(name).is_some())
    };
    let allowed = scopes.iter().copied().filter_map(resources_for_scope);
    let unsuited = allowed
        .flat_map(|allowed| standard().filter(move |(name, _)| !allowed.contains(&name.as_str())));
    for _ in unsuited.take(SHOWN_MAX) {
        causes.invalid(path, value.clone(), "unsupported scope applied to resource");
    }
    for pair in [
        ["BestEffort", "NotBestEffort"],
        ["Terminating", "NotTerminating"],
    ] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            causes.invalid(path, value.clone(), "conflicting scopes");
        }
    }
}

fn check_scopes(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let scopes: Vec<&str> = items(spec, "scopes")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    let path = path.child("scopes");
    let value = Shown::from(spec["scopes"].clone());
    if scopes
        .iter()
        .any(|scope| resources_for_scope(scope).is_none())
    {
        causes.invalid(&path, value.clone(), "unsupported scope");
    }
    check_scope_compatibility(spec, &scopes, &value, &path, causes);
}

fn check_scope_selector(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let selector = &spec["scopeSelector"];
    let path = path.child("scopeSelector.matchExpressions");
    let mut scopes = Vec::new();
    for expression in items(selector, "matchExpressions") {
        let scope = text(expression, "scopeName");
        let operator = text(expression, "operator");
        scopes.push(scope);
        if resources_for_scope(scope).is_none() {
            causes.invalid(&path.child("scopeName"), scope, "unsupported scope");
        } else if operator != "Exists" && !scope.ends_with("Class") {
            let detail = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, \
                       ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            causes.invalid(&path.child("operator"), operator, detail);
        }
        match (operator, items(expression, "values")) {
            ("In" | "NotIn", []) => {
                let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                causes.required(&path.child("values"), detail);
            }
            ("In" | "NotIn", _) | ("Exists" | "DoesNotExist", []) => {}
            ("Exists" | "DoesNotExist", values) => {
                let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
                causes.invalid(&path.child("values"), values, detail);
            }
            _ => causes.invalid(
                &path.child("operator"),
                operator,
                "not a valid selector operator",
            ),
        }
    }
    check_scope_compatibility(
        spec,
        &scopes,
        &shown("core.v1.ScopeSelector", selector),
        &path,
        causes,
    );
}
