//! `matchConditions`: CEL expressions that narrow which requests a webhook or a policy sees.

use std::collections::BTreeSet;

use coracle_api::aggregate;
use coracle_api::json::text;
use coracle_cel::{Admission, Env, MATCH_CONDITIONS_BUDGET, Program};
use serde_json::Value;

use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::qualified_name;

/// Kubernetes' limit on the number of conditions in one webhook or policy.
const CONDITIONS_MAX: usize = 64;

/// Compiled conditions, each with its source.
#[derive(Debug)]
pub struct Conditions(Vec<(String, Result<Program, String>)>);

fn compile(env: &Env, source: &str) -> Result<Program, String> {
    let program = env.compile(source).map_err(|error| error.to_string())?;
    if !program.result_type().is_bool() {
        return Err(format!(
            "must evaluate to bool but got {}",
            program.result_type()
        ));
    }
    Ok(program)
}

impl Conditions {
    /// Compiles a list of `MatchCondition`. An expression that does not compile fails when it is
    /// evaluated.
    pub fn compile(env: &Env, list: &Value) -> Self {
        let sources = list
            .as_array()
            .into_iter()
            .flatten()
            .map(|condition| text(condition, "expression"));
        Self(
            sources
                .map(|source| (source.to_owned(), compile(env, source)))
                .collect(),
        )
    }

    /// Checks the list of `MatchCondition` at `path`.
    pub(crate) fn check(env: &Env, list: &Value, path: &FieldPath, causes: &mut Causes) {
        let list = list.as_array().map(Vec::as_slice).unwrap_or_default();
        if list.len() > CONDITIONS_MAX {
            return causes.too_many(path, list.len(), CONDITIONS_MAX);
        }
        let mut names = BTreeSet::new();
        for (index, condition) in list.iter().enumerate() {
            let source = text(condition, "expression").trim();
            let at = path.index(index).child("expression");
            if source.is_empty() {
                causes.required(&at, "");
            } else if let Err(why) = compile(env, source) {
                causes.invalid(&at, source, why);
            }
            let name = text(condition, "name");
            let at = path.index(index).child("name");
            if name.is_empty() {
                causes.required(&at, "");
                continue;
            }
            causes.invalid_each(&at, name, qualified_name(name));
            if !names.insert(name) {
                causes.duplicate(&at, name);
            }
        }
    }

    /// Returns whether all conditions are true. A false condition wins even if others fail to
    /// evaluate.
    ///
    /// # Errors
    ///
    /// Returns the expressions' errors as one message. The failure policy decides their effect.
    pub fn hold(&self, variables: &Admission<'_>) -> Result<bool, String> {
        self.hold_within(variables, &mut { MATCH_CONDITIONS_BUDGET })
    }

    /// Like [`Self::hold`], but subtracts the cost from `budget`.
    pub fn hold_within(&self, variables: &Admission<'_>, budget: &mut u64) -> Result<bool, String> {
        let inputs = variables.inputs();
        let mut errors = Vec::new();
        for (source, program) in &self.0 {
            match program
                .as_ref()
                .map(|program| program.eval(&inputs, budget))
            {
                Ok(Ok(Value::Bool(false))) => return Ok(false),
                Ok(Ok(_)) => {}
                Ok(Err(error @ coracle_cel::Error::OutOfBudget)) => return Err(error.to_string()),
                Ok(Err(error)) => {
                    errors.push(format!("expression '{source}' resulted in error: {error}"));
                }
                Err(why) => errors.push(format!("compilation error: {why}")),
            }
        }
        if errors.is_empty() {
            Ok(true)
        } else {
            Err(aggregate(&errors))
        }
    }
}
