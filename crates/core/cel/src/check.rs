//! The type checker. A single pass over the syntax tree produces the tree to evaluate, its type and
//! its estimated cost.

use crate::error::{ISSUES_MAX, Issue};
use crate::node::{Access, Literal, Node, Select};
use crate::parse::{Expr, Form, is_reserved, parse};
use crate::types::{self, Kind, unescape};
use crate::value::Val;
use crate::{CompileError, Env, Program, Type};

mod aggregate;
mod call;
mod estimate;
mod infer;
mod macros;

use estimate::{Estimate, Origin};
use infer::Inference;

/// The identifiers that name a type.
const TYPE_NAMES: [&str; 15] = [
    "bool",
    "bytes",
    "double",
    "int",
    "list",
    "map",
    "null_type",
    "optional_type",
    "string",
    "type",
    "uint",
    types::DURATION,
    types::TIMESTAMP,
    types::IP,
    types::CIDR,
];

struct Checked<'e> {
    node: Node,
    of: Type,
    estimate: Estimate<'e>,
}

impl Checked<'_> {
    fn literal(literal: Literal) -> Self {
        let kind = match literal.value() {
            Val::Bool(_) => Kind::Bool,
            Val::Int(_) => Kind::Int,
            Val::Uint(_) => Kind::Uint,
            Val::Double(_) => Kind::Double,
            Val::Str(_) => Kind::String,
            Val::Bytes(_) => Kind::Bytes,
            Val::Type(_) => Kind::Type,
            _ => Kind::Null,
        };
        let estimate = Estimate {
            size: Some(literal.value().size()),
            ..Estimate::default()
        };
        Self {
            node: Node::Literal(literal),
            of: Type::new(kind),
            estimate,
        }
    }
}

fn nodes(operands: Vec<Checked<'_>>) -> Box<[Node]> {
    operands.into_iter().map(|operand| operand.node).collect()
}

/// A macro's variable.
struct Local<'e> {
    /// Empty for a variable that no expression may use.
    name: &'e str,
    of: Type,
    origin: Origin<'e>,
    /// The origin of the field that was last selected from the variable.
    last_field: Origin<'e>,
}

impl<'e> Local<'e> {
    fn new(name: &'e str, of: Type, origin: Origin<'e>) -> Self {
        Self {
            name,
            of,
            origin,
            last_field: Origin::Lost,
        }
    }
}

struct Checker<'e> {
    env: &'e Env,
    /// The type of the first variable, which is `self` in a CRD's rule.
    root: &'e Type,
    inference: Inference,
    locals: Vec<Local<'e>>,
    used: Vec<bool>,
    issues: Vec<Issue>,
    /// Elements of literals whose types must match after inference, as position, expected type and
    /// actual type.
    homogeneous: Vec<(usize, Type, Type)>,
    /// The error from the first constant that could not be evaluated.
    bad_constant: Option<String>,
    /// The total weight of the constant patterns compiled so far.
    pattern_weight: usize,
}

pub(crate) fn compile(env: &Env, source: &str) -> Result<Program, CompileError> {
    let expr = parse(source).map_err(|issue| CompileError::of(source, vec![issue]))?;
    let mut checker = Checker {
        env,
        root: env.inputs.first().map_or(Type::UNTYPED, |input| &input.of),
        inference: Inference::default(),
        locals: Vec::new(),
        used: vec![false; env.inputs.len()],
        issues: Vec::new(),
        homogeneous: Vec::new(),
        bad_constant: None,
        pattern_weight: 0,
    };
    let checked = checker.check(&expr);
    if checker.issues.is_empty() {
        checker.check_homogeneous();
    }
    let result = checker.inference.finish(&checked.of);
    // Once inference has given up, other type errors may be spurious, so this message replaces
    // them.
    if checker.inference.is_exhausted() {
        checker.issues = vec![Issue {
            at: None,
            message: "the types of the expression are too complex".into(),
        }];
    }
    if !checker.issues.is_empty() {
        return Err(CompileError::of(source, checker.issues));
    }
    if let Some(message) = checker.bad_constant {
        return Err(CompileError::Instantiation(message));
    }
    let inputs = env.inputs.clone();
    let used = checker.used.into();
    Ok(Program {
        root: checked.node,
        result,
        inputs,
        used,
        cost_max: checked.estimate.cost,
        height: expr.height,
    })
}

impl<'e> Checker<'e> {
    fn report(&mut self, at: usize, message: String) -> Checked<'e> {
        if self.issues.len() < ISSUES_MAX {
            self.issues.push(Issue::new(at, message));
        }
        // The error type unifies with every type, so one mistake does not cause a cascade of
        // reports.
        Checked {
            of: Type::ERROR,
            ..Checked::literal(Literal::Scalar(Val::Null))
        }
    }

    fn undeclared(&mut self, at: usize, name: &str) -> Checked<'e> {
        self.report(
            at,
            format!("undeclared reference to '{name}' (in container '')"),
        )
    }

    fn mismatch(&mut self, at: usize, expected: &Type, actual: &Type) {
        self.report(
            at,
            format!(
                "expected type '{}' but found '{}'",
                expected.short_name(),
                actual.short_name()
            ),
        );
    }

    fn expect(&mut self, at: usize, expected: &Type, actual: &Type) {
        if !self.inference.fits(actual, expected) {
            self.mismatch(at, expected, actual);
        }
    }

    fn check(&mut self, expr: &'e Expr<'e>) -> Checked<'e> {
        let mut checked = match &expr.form {
            Form::Literal(literal) => Checked::literal(literal.clone()),
            Form::Identifier(name) => self
                .name(name)
                .unwrap_or_else(|| self.undeclared(expr.at, name)),
            // A variable's name may contain dots, as `authorizer.requestResource` does, so try the
            // whole name first.
            Form::Select(field) => match self.global_name(expr).and_then(|name| self.name(&name)) {
                Some(variable) => variable,
                None => self.select(&expr.operands[0], field, Access::Value, expr.at),
            },
            Form::OptionalSelect(field) => {
                self.select(&expr.operands[0], field, Access::Optional, expr.at)
            }
            Form::Call(name) => self.function(name, expr),
            Form::Method(name) => self.method(name, expr),
            Form::List(optional) => self.collection(expr, optional, 1),
            Form::Map(optional) => self.collection(expr, optional, 2),
            Form::Object(name, optional) => self.object(expr, name, optional),
        };
        checked.of = self.inference.resolve(&checked.of);
        checked
    }

    fn check_all(&mut self, exprs: &'e [Expr<'e>]) -> Vec<Checked<'e>> {
        let mut all = Vec::with_capacity(exprs.len());
        for expr in exprs {
            all.push(self.check(expr));
        }
        all
    }

    /// Returns the qualified name that an expression spells, unless it starts with a macro's
    /// variable. Names have at most three parts.
    fn global_name(&self, expr: &Expr<'_>) -> Option<String> {
        let name = Some(expr)
            .filter(|expr| expr.height <= 3)?
            .qualified_name()?;
        let first = name.split('.').next()?;
        self.locals
            .iter()
            .all(|local| local.name != first)
            .then_some(name)
    }

    fn name(&mut self, name: &str) -> Option<Checked<'e>> {
        // Search from the innermost local, so that it shadows outer ones. The index also counts
        // from there.
        if let Some((index, local)) = self
            .locals
            .iter()
            .rev()
            .enumerate()
            .find(|(_, local)| local.name == name)
        {
            return Some(Checked {
                node: Node::Local(index),
                of: local.of.clone(),
                estimate: Estimate::at(1, local.origin),
            });
        }
        let estimate = Estimate::at(1, Origin::root(self.root));
        if let Some(index) = self.env.inputs.iter().position(|input| input.name == name) {
            self.used[index] = true;
            return Some(Checked {
                node: Node::Input(index),
                of: self.env.inputs[index].of.clone(),
                estimate,
            });
        }
        let name = TYPE_NAMES.into_iter().find(|known| *known == name)?;
        Some(Checked {
            estimate,
            ..Checked::literal(Literal::Scalar(Val::Type(name)))
        })
    }

    fn select(
        &mut self,
        operand: &'e Expr<'e>,
        field: &str,
        access: Access,
        at: usize,
    ) -> Checked<'e> {
        if self.env.composed.is_some()
            && self
                .global_name(operand)
                .is_some_and(|name| name == "variables")
        {
            return self.composed(field, access, at);
        }
        let operand = self.check(operand);
        self.select_from(operand, field, access, at)
    }

    fn composed(&mut self, name: &str, access: Access, at: usize) -> Checked<'e> {
        let Some((index, of)) = self
            .env
            .composed
            .as_ref()
            .and_then(|composed| composed.by_name.get(name))
        else {
            return self.report(at, format!("undefined field '{name}'"));
        };
        let variable = Checked {
            node: Node::Composed(*index),
            of: of.clone(),
            estimate: Estimate::at(2, Origin::Lost),
        };
        match access {
            Access::Value => variable,
            Access::Optional => self.apply("optional.of", false, vec![variable], at),
            Access::Presence => Checked::literal(Literal::Scalar(Val::Bool(true))),
        }
    }

    fn select_from(
        &mut self,
        operand: Checked<'e>,
        field: &str,
        access: Access,
        at: usize,
    ) -> Checked<'e> {
        let (target, is_optional) = match &operand.of.kind {
            Kind::Optional(inner) => (&**inner, true),
            _ => (&operand.of, access == Access::Optional),
        };
        // Kubernetes finds the size of `self.__namespace__`, but not that of `self.namespace`.
        let has_size = !is_reserved(field);
        let (field, hint, of) = match &target.kind {
            Kind::Object(object) if !object.is_open => match object.position(&unescape(field)) {
                Some(position) => (
                    &*object.fields[position].0,
                    position,
                    object.fields[position].1.clone(),
                ),
                None => (
                    field,
                    0,
                    self.report(at, format!("undefined field '{field}'")).of,
                ),
            },
            Kind::Map(pair) => (field, 0, pair[1].clone()),
            Kind::Object(_) | Kind::Dyn | Kind::Error | Kind::Parameter(_) => (field, 0, Type::DYN),
            _ => {
                return self.report(
                    at,
                    format!(
                        "type '{}' does not support field selection",
                        target.short_name()
                    ),
                );
            }
        };
        let (cost, origin) = match access {
            Access::Presence => (0, Origin::Computed),
            Access::Optional => (1, Origin::Computed),
            Access::Value => (
                u64::from(matches!(operand.of.kind, Kind::Object(_) | Kind::Map(_))),
                operand
                    .estimate
                    .origin
                    .step(self.root, |of| of.property(field).filter(|_| has_size)),
            ),
        };
        if let (Node::Local(index), Access::Value) = (&operand.node, access) {
            let position = self.locals.len() - 1 - index;
            self.locals[position].last_field = origin;
        }
        let of = match access {
            Access::Presence => Type::BOOL,
            _ if is_optional => of.optional(),
            _ => of,
        };
        let node = Node::Select(Box::new(Select {
            operand: operand.node,
            field: field.into(),
            hint,
            access,
        }));
        Checked {
            node,
            of,
            estimate: Estimate::at(operand.estimate.cost.saturating_add(cost), origin),
        }
    }
}
