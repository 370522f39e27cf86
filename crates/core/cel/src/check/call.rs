//! Checks calls and operators by resolving overloads, and precomputes constant arguments.

use std::sync::Arc;

use bumpalo::Bump;

use super::estimate::{self, Estimate};
use super::infer::instantiate;
use super::{Checked, Checker, nodes};
use crate::cost::Cost;
use crate::library::{self, Function, printf};
use crate::meter::{Fault, Meter};
use crate::node::{Access, Literal, Node};
use crate::parse::{Expr, Form};
use crate::pattern::{WEIGHT_MAX, weight_of_text};
use crate::value::Val;
use crate::{Pattern, Type};

impl<'e> Checker<'e> {
    pub(super) fn function(&mut self, name: &str, expr: &'e Expr<'e>) -> Checked<'e> {
        match (name, &expr.operands[..]) {
            (
                "has",
                [
                    Expr {
                        form: Form::Select(field),
                        operands,
                        ..
                    },
                ],
            ) => self.select(&operands[0], field, Access::Presence, expr.at),
            ("has", [other]) => self.report(other.at, "invalid argument to has() macro".into()),
            ("_&&_" | "_||_", terms) => {
                let operands = self.check_all(terms);
                for (term, operand) in terms.iter().zip(&operands) {
                    self.expect(term.at, &Type::BOOL, &operand.of);
                }
                Checked {
                    estimate: Estimate::sum(0, &operands),
                    node: Node::Logic(name == "_||_", nodes(operands)),
                    of: Type::BOOL,
                }
            }
            (_, operands) => self.call(name, false, operands, expr.at),
        }
    }

    pub(super) fn method(&mut self, name: &str, expr: &'e Expr<'e>) -> Checked<'e> {
        if let Some((kind, variables)) = super::macros::shape(name, expr.operands.len() - 1) {
            return self.comprehension(kind, variables, expr);
        }
        // A namespaced function such as `cel.bind` parses as a method call on an identifier.
        if let Form::Identifier(namespace) = expr.operands[0].form {
            let qualified = format!("{namespace}.{name}");
            if qualified == "cel.bind"
                && self.env.has_bind
                && let [
                    _,
                    Expr {
                        form: Form::Identifier(name),
                        ..
                    },
                    value,
                    body,
                ] = &expr.operands[..]
            {
                return self.local(name, value, body);
            }
            if namespace == "format"
                && expr.operands.len() == 1
                && let Some(name) = library::formats::named(name)
            {
                let of = Type::new(crate::types::Kind::Opaque(crate::types::FORMAT));
                return Checked {
                    node: Node::Literal(Literal::Scalar(Val::Format(name))),
                    of,
                    estimate: Estimate::sum(1, &[]),
                };
            }
            if library::find(&qualified).is_some()
                && (namespace != "jsonpatch" || self.env.has_initializers)
            {
                return self.call(&qualified, false, &expr.operands[1..], expr.at);
            }
        }
        self.call(name, true, &expr.operands, expr.at)
    }

    fn call(
        &mut self,
        name: &str,
        is_method: bool,
        exprs: &'e [Expr<'e>],
        at: usize,
    ) -> Checked<'e> {
        let homogeneous = self.homogeneous.len();
        let mut operands = self.check_all(exprs);
        if name == "format" {
            // The arguments of `format` may have different types.
            self.homogeneous.truncate(homogeneous);
        }
        self.prepare_literals(name, &mut operands, exprs, at);
        self.apply(name, is_method, operands, at)
    }

    fn prepare_literals(
        &mut self,
        name: &str,
        operands: &mut [Checked<'e>],
        exprs: &[Expr<'_>],
        at: usize,
    ) {
        match (name, operands) {
            (
                "matches" | "find" | "findAll",
                [
                    _,
                    Checked {
                        node: Node::Literal(literal),
                        ..
                    },
                    ..,
                ],
            ) => {
                let Literal::String(source) = literal else {
                    return;
                };
                if self.env.defers_costly_patterns && weight_of_text(source) > source.len() {
                    return;
                }
                // Limit the total work of compiling patterns. An invalid one uses up the whole
                // allowance.
                if self.pattern_weight > WEIGHT_MAX {
                    self.bad_constant = Some("the regular expressions are too large".into());
                    return;
                }
                let pattern = Pattern::new(source);
                self.pattern_weight += pattern
                    .as_ref()
                    .map_or(WEIGHT_MAX, |pattern| pattern.weight);
                match pattern {
                    Ok(pattern) => *literal = Literal::Pattern(Arc::new(pattern)),
                    Err(_) if name == "matches" => {
                        drop(self.report(exprs[1].at, "invalid matches argument".into()));
                    }
                    Err(error) => self.bad_constant = Some(error.to_string()),
                }
            }
            (
                "duration" | "timestamp",
                [
                    Checked {
                        node: Node::Literal(Literal::String(text)),
                        ..
                    },
                ],
            ) => {
                let is_valid = match name {
                    "duration" => library::time::duration(text).is_some(),
                    _ => library::time::timestamp(text).is_some(),
                };
                if !is_valid {
                    self.report(exprs[0].at, format!("invalid {name} argument"));
                }
            }
            (
                "format",
                [
                    Checked {
                        node: Node::Literal(Literal::String(text)),
                        ..
                    },
                    Checked {
                        node: Node::List(list),
                        ..
                    },
                ],
            ) => {
                if let Err(error) = printf::check(text, list.operands.len()) {
                    self.report(at, error.to_string());
                }
            }
            _ => {}
        }
    }

    pub(super) fn apply(
        &mut self,
        name: &str,
        is_method: bool,
        mut operands: Vec<Checked<'e>>,
        at: usize,
    ) -> Checked<'e> {
        let Some((function, overloads)) = library::find(name) else {
            return self.undeclared(at, name);
        };
        let mut result = None;
        let mut classes = Vec::new();
        for overload in overloads
            .iter()
            .filter(|o| o.is_method == is_method && o.parameters.len() == operands.len())
        {
            let first = self.inference.reserve(overload.type_parameters);
            let parameters = overload
                .parameters
                .iter()
                .map(|parameter| instantiate(parameter, first));
            if self
                .inference
                .all_fit(&mut operands.iter().map(|operand| &operand.of).zip(parameters))
            {
                let of = self
                    .inference
                    .resolve(&instantiate(&overload.result, first));
                // If several overloads match and their results differ, the type is only known at
                // run time.
                result = Some(if result.is_none_or(|other| other == of) {
                    of
                } else {
                    Type::DYN
                });
                classes.push(function.cost.of_overload(overload));
            }
        }
        let Some(of) = result else {
            let mut names = operands.iter().map(|operand| operand.of.short_name());
            let receiver = if is_method {
                names.next().unwrap_or_default() + "."
            } else {
                String::new()
            };
            let arguments = names.collect::<Vec<_>>().join(", ");
            return self.report(
                at,
                format!(
                    "found no matching overload for '{name}' applied to '{receiver}({arguments})'"
                ),
            );
        };
        let estimate = match &operands[..] {
            [condition, then, otherwise] if name == "_?_:_" => {
                estimate::conditional(condition, then, otherwise)
            }
            _ => estimate::call(&classes, &operands, self.root),
        };
        // The sum of an empty list depends on its element type, so pass that type's zero as an
        // extra operand.
        if name == "sum" {
            operands.push(Checked::literal(Literal::Scalar(library::lists::zero(&of))));
        }
        // Kubernetes charges one unit if the overload is only known at run time.
        let cost = if classes.iter().all(|class| *class == classes[0]) {
            classes[0]
        } else {
            Cost::Unit
        };
        Checked {
            node: self.node(function, cost, nodes(operands)),
            of,
            estimate,
        }
    }

    fn node(&mut self, function: &'static Function, cost: Cost, mut operands: Box<[Node]>) -> Node {
        match (function.name, &mut *operands) {
            // These operators evaluate their operands lazily, so they cannot be ordinary calls.
            ("_?_:_", _) => return Node::Conditional(operands),
            ("or" | "orValue", _) => {
                return Node::Alternative(function.name == "orValue", operands);
            }
            // A cost of zero marks a constant list.
            ("@in", [target, Node::List(list)]) if list.cost == 0 => {
                let target = std::mem::replace(target, Node::Literal(Literal::Scalar(Val::Null)));
                return Node::OneOf(Box::new(target), std::mem::take(&mut list.operands));
            }
            (
                "bool" | "bytes" | "double" | "duration" | "dyn" | "int" | "string" | "timestamp"
                | "uint",
                [Node::Literal(literal)],
            ) => {
                if let Some(converted) = self.convert(function, literal) {
                    return Node::Literal(converted);
                }
            }
            _ => {}
        }
        Node::Call(function, cost, operands)
    }

    fn convert(&mut self, function: &Function, literal: &Literal) -> Option<Literal> {
        let arena = Bump::new();
        Some(Literal::Scalar(
            match (function.run)(&Meter::new(&arena), &[literal.value()]) {
                Ok(Val::Str(text)) => return Some(Literal::String(text.into())),
                Ok(Val::Bytes(bytes)) => return Some(Literal::Bytes(bytes.into())),
                Ok(Val::Bool(value)) => Val::Bool(value),
                Ok(Val::Int(value)) => Val::Int(value),
                Ok(Val::Uint(value)) => Val::Uint(value),
                Ok(Val::Double(value)) => Val::Double(value),
                Ok(Val::Duration(value)) => Val::Duration(value),
                Ok(Val::Timestamp(at, offset)) => Val::Timestamp(at, offset),
                Err(Fault::Failed(message)) => {
                    self.bad_constant.get_or_insert_with(|| message.to_owned());
                    return None;
                }
                Err(Fault::NoOverload) => {
                    self.bad_constant
                        .get_or_insert_with(|| crate::Error::NoOverload.to_string());
                    return None;
                }
                _ => return None,
            },
        ))
    }
}
