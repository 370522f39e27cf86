//! MutatingAdmissionPolicies. Each mutation sees the result of the previous one, with defaults
//! applied.

use coracle_api::codec::decode::{Strictness, decode_value};
use coracle_api::json::text;
use coracle_api::resources::{MUTATING_ADMISSION_POLICIES, MUTATING_ADMISSION_POLICY_BINDINGS};
use coracle_api::{DEPTH_MAX, Reason, Status, apply, canonical_json, is_deeper_than, patch};
use coracle_cel::{Activation, Arena, BUDGET, Env};
use serde_json::Value;

use super::{
    Binding, EvalError, Expression, INVOCATION_COST, Match, Misconfigured, Pass, denial, params,
};
use crate::admission::{Attributes, Operation, Reinvocation};
use crate::context::Context;

/// The maximum size of a mutated object in bytes, the same as for a request. Without a limit, each
/// mutation could double the object.
const OBJECT_BYTES_MAX: usize = 3 << 20;

#[derive(Debug)]
pub(super) struct Mutation {
    expression: Expression,
    /// Whether the expression yields a JSON patch rather than an apply configuration.
    is_json_patch: bool,
}

impl Mutation {
    pub(super) fn new(env: &Env, mutation: &Value) -> Self {
        let is_json_patch = mutation["patchType"] == "JSONPatch";
        let source = text(
            &mutation[if is_json_patch {
                "jsonPatch"
            } else {
                "applyConfiguration"
            }],
            "expression",
        );
        Self {
            expression: Expression::new(env, source),
            is_json_patch,
        }
    }
}

/// Runs the matching policies as a step of the mutating chain.
pub(in crate::admission) fn mutate(
    context: &mut Context<'_>,
    attributes: &mut Attributes,
    reinvocation: &mut Reinvocation,
) -> Result<(), Status> {
    // A deletion has no new object to mutate.
    if attributes.operation == Operation::Delete {
        return Ok(());
    }
    let pass = Pass::new(
        context,
        attributes,
        &MUTATING_ADMISSION_POLICIES,
        &MUTATING_ADMISSION_POLICY_BINDINGS,
    )?;
    for found @ Match {
        policy, binding, ..
    } in &pass.matches
    {
        let params = found.params.as_ref().map_err(|problem| {
            let message = match problem {
                Misconfigured::Policy(detail) => {
                    format!("policy {:?} denied request: {detail}", binding.policy)
                }
                Misconfigured::Binding(detail) => denied(binding, detail),
            };
            refusal(context, attributes, message, Reason::Forbidden)
        })?;
        for (index, param) in params.iter().enumerate() {
            let id = format!("binding {} {index}", binding.name);
            if reinvocation.is_due(&id) {
                let param = params::read(context, &policy.param_kind, param.as_ref())?;
                if let Some(changed) = (Invocation {
                    pass: &pass,
                    found,
                    param,
                })
                .run(context, attributes)?
                {
                    reinvocation.ran(&id, changed, policy.is_reinvocable);
                }
            }
        }
    }
    Ok(())
}

fn denied(binding: &Binding, detail: &str) -> String {
    format!(
        "policy '{}' with binding '{}' denied request: {detail}",
        binding.policy, binding.name
    )
}

/// Builds a rejection whose code is 403 whatever the reason, and whose message does not name the
/// object.
fn refusal(
    context: &Context<'_>,
    attributes: &Attributes,
    message: String,
    reason: Reason,
) -> Status {
    let mut status = denial(context, attributes, &message);
    status.message = message;
    status.reason = Some(reason);
    status
}

/// The reason why a mutation failed. The failure policy decides whether it rejects the request.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error(transparent)]
    Eval(EvalError),
    #[error("error applying patch: {0}")]
    Apply(apply::MutationError),
    #[error("the options of a connection accept only a JSON patch")]
    JsonPatchRequired,
    #[error("JSON Patch: {operation} operation does not apply to path {path}")]
    OperationFailed { operation: String, path: Value },
    #[error("JSON Patch: {0}")]
    JsonPatch(patch::PatchError),
    #[error("the mutated object is too large")]
    TooLarge,
}

/// A policy with one binding and one parameter.
struct Invocation<'a> {
    pass: &'a Pass<'a>,
    found: &'a Match<'a>,
    param: Value,
}

impl Invocation<'_> {
    /// Returns whether the object changed, or `None` if the match conditions do not hold.
    fn run(
        &self,
        context: &mut Context<'_>,
        attributes: &mut Attributes,
    ) -> Result<Option<bool>, Status> {
        let Match {
            policy, resource, ..
        } = self.found;
        let versioned = attributes.versioned(context, resource)?;
        let hold = self.pass.conditions_hold(
            policy,
            self.pass.variables(context, &versioned, &self.param),
        )?;
        if self.unless_failed(context, attributes, hold)? != Some(true) {
            return Ok(None);
        }
        let mut changed = false;
        for mutation in &policy.mutations {
            if let Some(mutated) = self.mutated(context, attributes, mutation)? {
                changed |= attributes.replace(context, resource, &mutated)?;
            }
        }
        Ok(Some(changed))
    }

    /// Applies the failure policy. An ignored error becomes `None`.
    fn unless_failed<T>(
        &self,
        context: &Context<'_>,
        attributes: &Attributes,
        result: Result<T, impl std::fmt::Display>,
    ) -> Result<Option<T>, Status> {
        match result {
            Err(detail) if !self.found.policy.ignores_failures => Err(refusal(
                context,
                attributes,
                denied(&self.found.binding, &detail.to_string()),
                Reason::Invalid,
            )),
            result => Ok(result.ok()),
        }
    }

    fn mutated(
        &self,
        context: &mut Context<'_>,
        attributes: &Attributes,
        mutation: &Mutation,
    ) -> Result<Option<Value>, Status> {
        let Match {
            policy,
            binding,
            resource,
            ..
        } = self.found;
        let versioned = attributes.versioned(context, resource)?;
        let schema = context.schema_of(resource);
        let type_id = attributes.type_id(context, resource).ok();
        let arena = Arena::default();
        let inputs = self
            .pass
            .variables(context, &versioned, &self.param)
            .inputs();
        let mut budget = BUDGET;
        let change = mutation.expression.eval(
            &Activation::new(&arena, &inputs, &policy.variables),
            &mut budget,
        );
        let mutated = change
            .map_err(MutationError::Eval)
            .and_then(|change| match type_id {
                _ if mutation.is_json_patch => json_patch(&versioned.object, &change),
                Some(type_id) => apply::mutate(&schema, type_id, &versioned.object, &change)
                    .map_err(MutationError::Apply),
                None => Err(MutationError::JsonPatchRequired),
            });
        // The object's size counts toward the cost even if the mutation failed, since converting
        // and copying it is work too.
        let bytes = canonical_json(mutated.as_ref().unwrap_or(&versioned.object)).len();
        self.pass
            .spend(BUDGET - budget + INVOCATION_COST + bytes as u64)?;
        let mutated = mutated.and_then(|object| {
            let fits = bytes <= OBJECT_BYTES_MAX && !is_deeper_than(&object, DEPTH_MAX);
            if fits {
                Ok(object)
            } else {
                Err(MutationError::TooLarge)
            }
        });
        let mutated = self.unless_failed(context, attributes, mutated)?;
        // Kubernetes decodes a patched built-in object strictly, under either failure policy.
        if let Some((object, type_id)) = mutated
            .as_ref()
            .zip(type_id)
            .filter(|_| mutation.is_json_patch && context.custom.is_none())
        {
            decode_value(&schema, type_id, object, Strictness::Strict).map_err(|detail| {
                Status::internal(format!(
                    "{detail} (the patch of policy {:?})",
                    binding.policy
                ))
            })?;
        }
        Ok(mutated)
    }
}

/// Applies a JSON patch. A failed `test` operation skips the whole patch without an error.
fn json_patch(object: &Value, operations: &Value) -> Result<Value, MutationError> {
    match patch::json_patch_traced(object, operations) {
        Ok(patched) => Ok(patched),
        Err((_, Some(operation))) if operation["op"] == "test" => Ok(object.clone()),
        Err((_, Some(operation))) => Err(MutationError::OperationFailed {
            operation: text(operation, "op").to_owned(),
            path: operation["path"].clone(),
        }),
        Err((error, None)) => Err(MutationError::JsonPatch(error)),
    }
}
