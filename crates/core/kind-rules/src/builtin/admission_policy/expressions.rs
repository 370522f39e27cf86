//! Validation of the CEL expressions in a policy. Each expression must compile and have the result
//! type that its field requires.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use coracle_cel::{Env, is_identifier};
use serde_json::Value;

use crate::match_conditions::Conditions;
use crate::policy::env_of;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::qualified_name;

/// Kubernetes' limits on the number of audit annotations in a policy and on the size of each
/// `valueExpression`.
const ANNOTATIONS_MAX: usize = 20;
const VALUE_EXPRESSION_BYTES_MAX: usize = 5 << 10;
/// Checking a list stops after this many causes, because a cause can be a hundred times as long as
/// its expression.
const CAUSES_MAX: usize = 100;

fn each(
    spec: &Value,
    list: &str,
    path: &FieldPath,
    causes: &mut Causes,
    check: &mut dyn FnMut(&Value, &FieldPath, &mut Causes),
) {
    for (item, at) in path.items(spec, list) {
        if causes.len() < CAUSES_MAX {
            check(item, &at, causes);
        }
    }
}

/// Checks the expression in a field of `parent`. `types` lists the allowed result types.
fn check_expression(
    env: &Env,
    parent: &Value,
    field: &str,
    types: &[&str],
    path: &FieldPath,
    causes: &mut Causes,
) {
    let source = text(parent, field).trim();
    let path = path.child(field);
    if source.is_empty() {
        return causes.required(&path, &format!("{field} is not specified"));
    }
    let detail = match (
        env.compile(source)
            .map(|program| program.result_type().to_string()),
        types,
    ) {
        (Err(error), _) => error.to_string(),
        (Ok(found), _) if types.contains(&found.as_str()) => return,
        (Ok(found), [one]) => format!("must evaluate to {one} but got {found}"),
        (Ok(found), _) => format!(
            "must evaluate to one of [{}] but got {found}",
            types.join(" ")
        ),
    };
    causes.invalid(&path, source, detail);
}

/// Checks the match conditions and variables, and returns the CEL environment for the remaining
/// expressions.
fn check_common(spec: &Value, path: &FieldPath, causes: &mut Causes) -> Env {
    let mut env = env_of(spec);
    // Match conditions cannot use variables, so check them before any are declared.
    Conditions::check(
        &env,
        &spec["matchConditions"],
        &path.child("matchConditions"),
        causes,
    );
    if !items(spec, "variables").is_empty() {
        env = env.with_variables();
    }
    each(
        spec,
        "variables",
        path,
        causes,
        &mut |variable, path, causes| {
            let name = text(variable, "name");
            let source = text(variable, "expression");
            if name.trim().is_empty() {
                causes.required(&path.child("name"), "name is not specified");
            } else if !is_identifier(name) {
                causes.invalid(&path.child("name"), name, "must be a valid CEL identifier");
            }
            if source.trim().is_empty() {
                causes.required(&path.child("expression"), "expression is not specified");
            } else if let Err(error) = env.compose(name, source).program {
                causes.invalid(&path.child("expression"), source, error.to_string());
            }
        },
    );
    env
}

/// Checks a ValidatingAdmissionPolicy. It takes the whole object, because the policy's name is part
/// of each audit annotation's key.
pub(super) fn check_validating(policy: &Value, _: &FieldPath, causes: &mut Causes) {
    let spec = &policy["spec"];
    let path = &FieldPath::new("spec");
    let env = check_common(spec, path, causes);
    let annotations = items(spec, "auditAnnotations").len();
    if items(spec, "validations").is_empty() && annotations == 0 {
        for list in ["validations", "auditAnnotations"] {
            causes.required(
                &path.child(list),
                "validations or auditAnnotations must contain at least one item",
            );
        }
    }
    // As in Kubernetes, a `messageExpression` has no access to `authorizer`.
    let of_messages = env.clone().without_authorizer();
    each(
        spec,
        "validations",
        path,
        causes,
        &mut |validation, path, causes| {
            const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
            check_expression(&env, validation, "expression", &["bool"], path, causes);
            for field in ["messageExpression", "message"] {
                match text(validation, field) {
                    "" => {}
                    given if given.trim().is_empty() => {
                        causes.invalid(&path.child(field), given, "must be non-empty if specified");
                    }
                    _ if field != "message" => {
                        check_expression(
                            &of_messages,
                            validation,
                            field,
                            &["string"],
                            path,
                            causes,
                        );
                    }
                    given if given.trim().contains(['\n', '\r']) => {
                        causes.invalid(&path.child(field), given, "must not contain line breaks");
                    }
                    _ => {}
                }
            }
            causes.text(validation, path, "reason").one_of(&REASONS);
        },
    );
    if annotations > ANNOTATIONS_MAX {
        return causes.too_many(
            &path.child("auditAnnotations"),
            annotations,
            ANNOTATIONS_MAX,
        );
    }
    let mut keys = BTreeSet::new();
    each(
        spec,
        "auditAnnotations",
        path,
        causes,
        &mut |annotation, path, causes| {
            let key = format!(
                "{}/{}",
                text(&policy["metadata"], "name"),
                text(annotation, "key")
            );
            causes.invalid_each(&path.child("key"), key.as_str(), qualified_name(&key));
            if text(annotation, "valueExpression").trim().len() > VALUE_EXPRESSION_BYTES_MAX {
                causes.too_long(&path.child("valueExpression"), VALUE_EXPRESSION_BYTES_MAX);
            } else {
                check_expression(
                    &env,
                    annotation,
                    "valueExpression",
                    &["string", "null_type"],
                    path,
                    causes,
                );
            }
            if !keys.insert(key) {
                causes.duplicate(&path.child("key"), text(annotation, "key"));
            }
        },
    );
}

/// Checks the `spec` of a MutatingAdmissionPolicy.
pub(super) fn check_mutating(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let env = check_common(spec, path, causes)
        .with_variables()
        .with_initializers();
    if items(spec, "mutations").is_empty() {
        causes.required(
            &path.child("mutations"),
            "mutations must contain at least one item",
        );
    }
    each(
        spec,
        "mutations",
        path,
        causes,
        &mut |mutation, path, causes| {
            let patch_type = text(mutation, "patchType");
            let (own, other, result) = match patch_type {
                "JSONPatch" => ("jsonPatch", "applyConfiguration", "list(JSONPatch)"),
                "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", "Object"),
                "" => return causes.required(&path.child("patchType"), ""),
                _ => {
                    return causes.not_supported(
                        &path.child("patchType"),
                        patch_type,
                        &["ApplyConfiguration", "JSONPatch"],
                    );
                }
            };
            if mutation[own].is_null() {
                causes.required(
                    &path.child(own),
                    &format!("must be specified when patchType is {patch_type}"),
                );
            } else {
                check_expression(
                    &env,
                    &mutation[own],
                    "expression",
                    &[result],
                    &path.child(own),
                    causes,
                );
            }
            if !mutation[other].is_null() {
                let detail = format!("must not be specified when patchType is {patch_type}");
                causes.invalid(&path.child(other), format!("{{{other}}}").as_str(), detail);
            }
        },
    );
}
