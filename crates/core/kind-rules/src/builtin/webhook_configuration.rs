//! ValidatingWebhookConfigurations and MutatingWebhookConfigurations.

use std::collections::BTreeSet;

use coracle_api::json::text;
use coracle_cel::Env;
use serde_json::{Value, json};

use crate::client_config::{REVIEW_VERSIONS, check_client_config};
use crate::match_conditions::Conditions;
use crate::rules::Check::{Code, Fields, Format, Maximum, Minimum, Required, RequiredBecause};
use crate::rules::{Cell, Generation, Rules, default, field, one_of};
use crate::table::{AGE, NAME, column};
use crate::validation::admission::check_rule;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::label::check_selector;
use crate::validation::meta::Finalizers;
use crate::validation::name::{dns_1035_label, dns_subdomain};

const TIMEOUT: &str = "the timeout value must be between 1 and 30 seconds";
const WEBHOOKS: &str = "Webhooks indicates the number of webhooks registered in this configuration";

pub(super) fn validating() -> Rules {
    let webhook = vec![
        field("name", [Required, Format(fully_qualified)]),
        field("rules[]", [Code(check_rule)]),
        field("failurePolicy", [one_of(&["Fail", "Ignore"])]),
        field("matchPolicy", [one_of(&["Equivalent", "Exact"])]),
        field("", [Code(require_side_effects)]),
        field("sideEffects", [one_of(&["None", "NoneOnDryRun"])]),
        field(
            "timeoutSeconds",
            [Minimum(1, TIMEOUT), Maximum(30, TIMEOUT)],
        ),
        field("namespaceSelector", [Code(check_selector)]),
        field("objectSelector", [Code(check_selector)]),
        field("reinvocationPolicy", [one_of(&["IfNeeded", "Never"])]),
        field("clientConfig", [Code(check_client_config)]),
        field(
            "matchConditions",
            [Code(|list, path, causes| {
                Conditions::check(&Env::admission(), list, path, causes);
            })],
        ),
        field(
            "admissionReviewVersions",
            [
                RequiredBecause("must specify one of v1, v1beta1"),
                Code(check_versions),
            ],
        ),
    ];
    Rules {
        finalizers: Finalizers::Any,
        generation: Generation::Of(&["webhooks"]),
        unconditional_update: false,
        defaults: vec![
            default("webhooks[].failurePolicy", "Fail"),
            default("webhooks[].matchPolicy", "Equivalent"),
            default("webhooks[].namespaceSelector", json!({})),
            default("webhooks[].objectSelector", json!({})),
            default("webhooks[].timeoutSeconds", 10),
            default("webhooks[].rules[].scope", "*"),
            default("webhooks[].clientConfig", json!({})),
            default("webhooks[].clientConfig.service.port", 443),
        ],
        fields: vec![
            field("webhooks[]", [Fields(webhook)]),
            field("webhooks", [Code(check_unique)]),
        ],
        columns: vec![
            NAME,
            column("Webhooks", "integer", WEBHOOKS).showing(Cell::Count("webhooks")),
            AGE,
        ],
        ..Rules::plain()
    }
}

pub(super) fn mutating() -> Rules {
    let mut rules = validating();
    rules
        .defaults
        .push(default("webhooks[].reinvocationPolicy", "Never"));
    rules
}

fn fully_qualified(name: &str) -> Vec<String> {
    let mut errors = dns_subdomain(name);
    if errors.is_empty() && name.split('.').count() < 3 {
        errors.push("should be a domain with at least three segments separated by dots".into());
    }
    errors
}

/// Reports a missing `sideEffects`. `Required` is not used, because an empty string must be
/// reported as unsupported instead.
fn require_side_effects(webhook: &Value, path: &FieldPath, causes: &mut Causes) {
    if webhook["sideEffects"].is_null() {
        causes.required(
            &path.child("sideEffects"),
            "must specify one of None, NoneOnDryRun",
        );
    }
}

fn check_versions(versions: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut seen = BTreeSet::new();
    for (index, version) in versions
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .enumerate()
    {
        let errors = if seen.insert(version) {
            dns_1035_label(version)
        } else {
            vec!["duplicate version".into()]
        };
        causes.invalid_each(&path.index(index), version, errors);
    }
    if !REVIEW_VERSIONS.iter().any(|known| seen.contains(known)) {
        causes.invalid(
            path,
            versions.clone(),
            "must include at least one of v1, v1beta1",
        );
    }
}

fn check_unique(webhooks: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut seen = BTreeSet::new();
    for (index, name) in webhooks
        .as_array()
        .into_iter()
        .flatten()
        .map(|webhook| text(webhook, "name"))
        .enumerate()
    {
        if !name.is_empty() && !seen.insert(name) {
            causes.duplicate(&path.index(index).child("name"), name);
        }
    }
}
