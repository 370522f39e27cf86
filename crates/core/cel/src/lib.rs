//! The Common Expression Language (CEL) as implemented in Kubernetes 1.36, including its libraries,
//! type checking, costs and messages.
//!
//! An [`Env`] declares variables and compiles an expression into a [`Program`]. The program runs on
//! `serde_json` values without copying them. The same inputs always give the same result and cost,
//! because loops visit a map in key order. This crate does not depend on the store or on requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

mod admission;
mod check;
mod compare;
mod cost;
mod error;
mod eval;
mod lex;
mod library;
mod meter;
mod node;
mod parse;
mod pattern;
#[cfg(test)]
mod tests;
mod types;
mod value;

pub use admission::{Admission, Authorizer, Check, Decision};
pub use error::{CompileError, Error};
pub use eval::{Activation, Arena};
pub use library::formats::{is_base64, is_duration, is_uri};
pub use parse::is_identifier;
pub use pattern::{Pattern, PatternError};
pub use types::Type;

/// The maximum cost of one evaluation.
pub const CALL_COST_MAX: u64 = 1_000_000;
/// The budget for all rules of one custom resource, or for one binding of a policy.
pub const BUDGET: u64 = 10_000_000;
/// The budget for the match conditions of one webhook or one binding.
pub const MATCH_CONDITIONS_BUDGET: u64 = 2_500_000;

/// The variables that expressions may use.
#[derive(Clone, Debug, Default)]
pub struct Env {
    inputs: Arc<[Declaration]>,
    /// The fields of `variables`, or `None` if that name is not declared.
    composed: Option<Composed>,
    has_initializers: bool,
    has_bind: bool,
    defers_costly_patterns: bool,
}

#[derive(Clone, Debug)]
struct Declaration {
    /// Empty for an input that no expression may use.
    name: &'static str,
    of: Type,
}

#[derive(Clone, Debug, Default)]
struct Composed {
    /// Each variable's position and type. A later variable shadows an earlier one with the same
    /// name.
    by_name: BTreeMap<String, (usize, Type)>,
    count: usize,
}

/// One entry of a policy's `spec.variables`.
#[derive(Debug)]
pub struct Variable {
    name: String,
    /// The compiled expression. If compilation failed, every expression that reads the variable
    /// fails.
    pub program: Result<Program, CompileError>,
}

impl Env {
    /// Creates an environment with all functions and no variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares the next input, or changes the type of an existing one. Cost estimates take their
    /// size limits from the first input.
    #[must_use]
    pub fn variable(self, name: &'static str, of: Type) -> Self {
        let mut inputs = self.inputs.to_vec();
        match inputs.iter_mut().find(|input| input.name == name) {
            Some(input) => input.of = of,
            None => inputs.push(Declaration { name, of }),
        }
        Self {
            inputs: inputs.into(),
            ..self
        }
    }

    /// Allows `Object{..}`, `JSONPatch{..}` and `jsonpatch.escapeKey`, for the mutations of a
    /// policy.
    #[must_use]
    pub fn with_initializers(self) -> Self {
        Self {
            has_initializers: true,
            ..self
        }
    }

    /// Allows `cel.bind(name, value, expression)`, for device selectors.
    #[must_use]
    pub fn with_bind(self) -> Self {
        Self {
            has_bind: true,
            ..self
        }
    }

    /// Defers compiling patterns with large character classes until evaluation, which has a budget.
    /// Use this for expressions from untrusted users.
    #[must_use]
    pub fn deferring_costly_patterns(self) -> Self {
        Self {
            defers_costly_patterns: true,
            ..self
        }
    }

    /// Declares `variables`, which has no fields until [`Env::compose`] adds them.
    #[must_use]
    pub fn with_variables(self) -> Self {
        Self {
            composed: Some(self.composed.unwrap_or_default()),
            ..self
        }
    }

    /// Compiles an expression and declares it as `variables.<name>`. Pass all results to the
    /// [`Activation`], in order.
    pub fn compose(&mut self, name: &str, source: &str) -> Variable {
        /// Kubernetes only keeps a variable's type if it is a scalar, list or map.
        fn published(of: &Type) -> Type {
            match of.kind {
                types::Kind::Object(_)
                | types::Kind::Opaque(_)
                | types::Kind::Optional(_)
                | types::Kind::Type => Type::DYN,
                _ => of.with_arguments(&mut published),
            }
        }
        let program = self.compile(source);
        let of = program
            .as_ref()
            .map_or(Type::DYN, |program| published(&program.result));
        let composed = self.composed.get_or_insert_default();
        composed
            .by_name
            .insert(name.to_owned(), (composed.count, of));
        composed.count += 1;
        Variable {
            name: name.to_owned(),
            program,
        }
    }

    /// Parses an expression of at most 100,000 code points, checks its types and its constants, and
    /// estimates its cost.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        check::compile(self, source)
    }
}

/// The value of a declared variable.
#[derive(Clone, Copy)]
pub enum Input<'a> {
    /// A value that is interpreted according to the declared type, including its formats, list
    /// types and escaped names. An optional variable gets `optional.of(..)`.
    Json(&'a Value),
    /// A value as plain JSON, regardless of the declared type.
    Dynamic(&'a Value),
    /// No value. An optional variable gets `optional.none()`, and reading any other variable is an
    /// error.
    Absent,
    /// An authorizer. With an AdmissionRequest, the value is a check for the resource of that
    /// request.
    Authorizer(&'a dyn Authorizer, Option<&'a Value>),
}

impl std::fmt::Debug for Input<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Json(json) | Self::Dynamic(json) => json.fmt(f),
            Self::Absent => f.write_str("Absent"),
            Self::Authorizer(..) => f.write_str("Authorizer"),
        }
    }
}

/// A compiled expression.
#[derive(Debug)]
pub struct Program {
    root: node::Node,
    result: Type,
    inputs: Arc<[Declaration]>,
    used: Box<[bool]>,
    cost_max: u64,
    height: usize,
}

impl Program {
    /// The static type of the result.
    pub fn result_type(&self) -> &Type {
        &self.result
    }

    /// Whether the expression refers to an input. A rule that uses `oldSelf` is a transition rule.
    pub fn uses(&self, variable: &str) -> bool {
        self.inputs
            .iter()
            .zip(&self.used)
            .any(|(input, used)| *used && input.name == variable)
    }

    /// The estimated maximum cost of one evaluation. It saturates at `u64::MAX`.
    pub fn cost_max(&self) -> u64 {
        self.cost_max
    }

    /// Evaluates the expression and subtracts its cost from `budget`. `inputs` must be in
    /// declaration order.
    ///
    /// A result that has no JSON form, such as a quantity, is an error.
    pub fn eval(&self, inputs: &[Input<'_>], budget: &mut u64) -> Result<Value, Error> {
        Activation::new(&Arena::default(), inputs, &[]).eval(self, budget)
    }
}
