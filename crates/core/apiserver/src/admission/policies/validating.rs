//! ValidatingAdmissionPolicies. All matching policies run, so that their warnings and annotations
//! are recorded. The client receives the first denial.

use std::collections::BTreeMap;

use coracle_api::json::text;
use coracle_api::resources::{VALIDATING_ADMISSION_POLICIES, VALIDATING_ADMISSION_POLICY_BINDINGS};
use coracle_api::{Reason, Status};
use coracle_cel::{Activation, Admission, Arena, BUDGET, Env};
use serde_json::{Value, json};

use super::{Binding, Expression, Match, Misconfigured, Pass, Policy, denial, params};
use crate::admission::{ANNOTATIONS_MAX, Attributes, annotate, warn};
use crate::context::Context;

/// The maximum length of a message. As in Kubernetes, a longer `messageExpression` result is
/// ignored. Error messages are truncated to this length.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
/// The length to which Kubernetes truncates the value of an audit annotation.
const VALUE_BYTES_MAX: usize = 10 << 10;
/// The maximum number of distinct values of one audit annotation.
const VALUES_MAX: usize = 16;
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

#[derive(Debug)]
pub(super) struct Validation {
    expression: Expression,
    message_expression: Option<Expression>,
    /// The fallback for when `message_expression` yields no usable message.
    message: String,
    reason: Reason,
}

impl Validation {
    pub(super) fn new(env: &Env, validation: &Value) -> Self {
        let source = text(validation, "expression");
        Self {
            expression: Expression::new(env, source),
            message_expression: validation["messageExpression"]
                .as_str()
                .map(|source| Expression::new(env, source)),
            message: match text(validation, "message").trim() {
                "" => format!("failed expression: {}", source.trim()),
                message => message.to_owned(),
            },
            reason: match text(validation, "reason") {
                "Forbidden" => Reason::Forbidden,
                "RequestEntityTooLarge" => Reason::RequestEntityTooLarge,
                _ => Reason::Invalid,
            },
        }
    }

    fn message<'a>(&'a self, activation: &Activation<'a>, budget: &mut u64) -> String {
        let computed = self
            .message_expression
            .as_ref()
            .and_then(|expression| expression.eval(activation, budget).ok());
        let is_usable =
            |text: &&str| (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n');
        computed
            .as_ref()
            .and_then(Value::as_str)
            .map(str::trim)
            .filter(is_usable)
            .unwrap_or(&self.message)
            .to_owned()
    }
}

/// A validation that evaluated to false, or an error under `failurePolicy: Fail`.
struct Failure {
    /// The position of the validation in the policy. A failure without one denies the request
    /// regardless of the binding's actions.
    index: Option<usize>,
    message: String,
    reason: Reason,
}

impl Failure {
    fn error(index: Option<usize>, message: &str) -> Self {
        Self {
            index,
            message: message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned(),
            reason: Reason::Invalid,
        }
    }
}

/// The values of the audit annotations, by key.
type Annotations = BTreeMap<String, Vec<String>>;

/// Runs the matching policies as a step of the validating chain.
pub(in crate::admission) fn validate(
    context: &mut Context<'_>,
    attributes: &Attributes,
) -> Result<(), Status> {
    let pass = Pass::new(
        context,
        attributes,
        &VALIDATING_ADMISSION_POLICIES,
        &VALIDATING_ADMISSION_POLICY_BINDINGS,
    )?;
    let mut denied = None;
    let mut annotations = Annotations::new();
    for Match {
        policy,
        binding,
        resource,
        params,
    } in &pass.matches
    {
        match params {
            Err(Misconfigured::Policy(detail)) => {
                let message = format!(
                    "ValidatingAdmissionPolicy '{}' denied request: {detail}",
                    binding.policy
                );
                denied = denied.or(Some((message, Reason::Invalid)));
            }
            Err(Misconfigured::Binding(detail)) => {
                denied = denied.or(act(context, binding, Failure::error(None, detail)));
            }
            Ok(params) => {
                let versioned = attributes.versioned(context, resource)?;
                for param in params {
                    let param = params::read(context, &policy.param_kind, param.as_ref())?;
                    let variables = pass.variables(context, &versioned, &param);
                    for failure in
                        evaluate(&pass, policy, &binding.policy, variables, &mut annotations)?
                    {
                        // `or` is eager on purpose: `act` must record warnings and annotations even
                        // after a denial.
                        denied = denied.or(act(context, binding, failure));
                    }
                }
            }
        }
    }
    for (key, values) in annotations {
        annotate(context, key, &values.join(", "));
    }
    let Some((message, reason)) = denied else {
        return Ok(());
    };
    let mut status = denial(context, attributes, &message);
    status.code = match reason {
        Reason::Forbidden => 403,
        Reason::RequestEntityTooLarge => 413,
        _ => 422,
    };
    status.reason = Some(reason);
    Err(status)
}

/// Runs a policy with one parameter.
fn evaluate(
    pass: &Pass<'_>,
    policy: &Policy,
    name: &str,
    variables: Admission<'_>,
    annotations: &mut Annotations,
) -> Result<Vec<Failure>, Status> {
    let error = |index, cause: &dyn std::fmt::Display| {
        (!policy.ignores_failures).then(|| Failure::error(index, &cause.to_string()))
    };
    match pass.conditions_hold(policy, variables)? {
        Ok(true) => {}
        Ok(false) => return Ok(Vec::new()),
        Err(cause) => return Ok(Vec::from_iter(error(Some(0), &cause))),
    }
    let arena = Arena::default();
    let inputs = variables.inputs();
    let activation = Activation::new(&arena, &inputs, &policy.variables);
    let mut failures = Vec::new();
    let mut budget = BUDGET;
    let mut annotations_budget = BUDGET;
    for (index, validation) in policy.validations.iter().enumerate() {
        failures.extend(match validation.expression.eval(&activation, &mut budget) {
            Ok(Value::Bool(true)) => None,
            Ok(_) => Some(Failure {
                index: Some(index),
                message: validation.message(&activation, &mut budget),
                reason: validation.reason,
            }),
            Err(cause) => error(Some(index), &cause),
        });
    }
    for (key, expression) in &policy.annotations {
        match expression.eval(&activation, &mut annotations_budget) {
            Ok(value) => collect(
                annotations,
                format!("{name}/{key}"),
                value.as_str().unwrap_or_default().trim(),
            ),
            Err(cause) => failures.extend(error(None, &cause)),
        }
    }
    pass.spend(2 * BUDGET - budget - annotations_budget)
        .and(Ok(failures))
}

fn collect(annotations: &mut Annotations, key: String, value: &str) {
    if value.is_empty() || annotations.len() >= ANNOTATIONS_MAX {
        return;
    }
    let values = annotations.entry(key).or_default();
    let value = &value[..value.floor_char_boundary(VALUE_BYTES_MAX)];
    if values.len() < VALUES_MAX && !values.iter().any(|known| known == value) {
        values.push(value.to_owned());
    }
}

/// Carries out the binding's actions for a failure. If the request is denied, returns the message
/// and reason.
fn act(
    context: &mut Context<'_>,
    binding: &Binding,
    Failure {
        index,
        message,
        reason,
    }: Failure,
) -> Option<(String, Reason)> {
    let named = format!(
        "ValidatingAdmissionPolicy '{}' with binding '{}'",
        binding.policy, binding.name
    );
    let has = |action: &str| index.is_some() && binding.actions.iter().any(|known| known == action);
    if has("Warn") {
        warn(
            context,
            &format!("Validation failed for {named}: {message}"),
        );
    }
    if has("Audit") {
        let note = json!([{
            "message": message, "policy": binding.policy, "binding": binding.name, "expressionIndex": index,
            "validationActions": binding.actions,
        }]);
        annotate(context, FAILURE_ANNOTATION.to_owned(), &note.to_string());
    }
    (has("Deny") || index.is_none()).then(|| (format!("{named} denied request: {message}"), reason))
}
