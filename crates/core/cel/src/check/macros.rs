//! Checks the macros that bind variables: the comprehensions with one or two variables, `sortBy`,
//! `optMap` and `optFlatMap`.

use super::estimate::{self, Origin};
use super::{Checked, Checker, Local};
use crate::Type;
use crate::node::{Comprehension, Literal, Macro, Node};
use crate::parse::{Expr, Form};
use crate::types::Kind;
use crate::value::Val;

/// Looks up a macro by name and argument count. Also returns the number of variables that it binds.
pub(super) fn shape(name: &str, arguments: usize) -> Option<(Macro, usize)> {
    Some(match (name, arguments) {
        ("all", 2 | 3) => (Macro::All, arguments - 1),
        ("exists", 2 | 3) => (Macro::Exists, arguments - 1),
        ("exists_one" | "existsOne", 2 | 3) => (Macro::ExistsOne, arguments - 1),
        ("map", 2 | 3) | ("filter", 2) => (Macro::List, 1),
        ("transformList", 3 | 4) => (Macro::List, 2),
        ("transformMap", 3 | 4) => (Macro::TransformMap, 2),
        ("transformMapEntry", 3 | 4) => (Macro::TransformMapEntry, 2),
        ("sortBy", 2) => (Macro::SortBy, 1),
        ("optMap", 2) => (Macro::OptMap, 1),
        ("optFlatMap", 2) => (Macro::OptFlatMap, 1),
        _ => return None,
    })
}

impl<'e> Checker<'e> {
    pub(super) fn comprehension(
        &mut self,
        kind: Macro,
        variables: usize,
        expr: &'e Expr<'e>,
    ) -> Checked<'e> {
        let range = self.check(&expr.operands[0]);
        let (names, exprs) = expr.operands[1..].split_at(variables);
        let key = self.bind(kind, names, &range, expr.operands[0].at);
        let mut parts = self.check_all(exprs);
        // `filter(x, p)` is treated as `map(x, p, x)`.
        if matches!(expr.form, Form::Method("filter")) {
            parts.push(self.check(&names[0]));
        } else if kind == Macro::ExistsOne {
            // The predicate is the filter, and the evaluator counts the items that pass.
            parts.push(Checked::literal(Literal::Scalar(Val::Null)));
        }
        self.locals.truncate(self.locals.len() - 2);
        let of = self.result_of(kind, &range.of, key, &parts, exprs);
        let estimate = estimate::comprehension(kind, &range, &parts, &self.locals);
        let body = parts.swap_remove(parts.len() - 1).node;
        let filter = parts.pop().map(|filter| filter.node);
        let comprehension = Comprehension {
            kind,
            has_two_variables: variables == 2,
            range: range.node,
            filter,
            body,
        };
        Checked {
            node: Node::Macro(Box::new(comprehension)),
            of,
            estimate,
        }
    }

    /// Checks `cel.bind(name, value, body)`.
    pub(super) fn local(
        &mut self,
        name: &'e str,
        value: &'e Expr<'e>,
        body: &'e Expr<'e>,
    ) -> Checked<'e> {
        let value = self.check(value);
        self.locals
            .push(Local::new(name, value.of, value.estimate.origin));
        let mut body = self.check(body);
        self.locals.pop();
        body.estimate.cost = body.estimate.cost.saturating_add(value.estimate.cost);
        Checked {
            node: Node::Bind(Box::new([value.node, body.node])),
            ..body
        }
    }

    /// Declares a macro's variables and returns the type of the range's keys. It always declares
    /// two, leaving the outer one unnamed if the macro has only one.
    fn bind(&mut self, kind: Macro, exprs: &'e [Expr<'e>], range: &Checked<'e>, at: usize) -> Type {
        let is_for_optional = matches!(kind, Macro::OptMap | Macro::OptFlatMap);
        let (key, value) = match (&range.of.kind, is_for_optional) {
            (Kind::Dyn | Kind::Error | Kind::Parameter(_), _) => (Type::DYN, Type::DYN),
            (Kind::Optional(inner), true) => (Type::DYN, (**inner).clone()),
            (Kind::List(list), false) => (Type::INT, list.item.clone()),
            (Kind::Map(pair), false) if kind != Macro::SortBy => (pair[0].clone(), pair[1].clone()),
            _ => {
                let name = range.of.short_name();
                let message = if is_for_optional {
                    format!("found no matching overload for 'hasValue' applied to '{name}.()'")
                } else {
                    format!(
                        "expression of type '{name}' cannot be range of a comprehension (must be list, map, or dynamic)"
                    )
                };
                (Type::ERROR, self.report(at, message).of)
            }
        };
        let mut names = ["", ""];
        for (name, expr) in names.iter_mut().zip(exprs) {
            match expr.form {
                Form::Identifier(given) => *name = given,
                _ => drop(self.report(expr.at, "argument must be a simple name".into())),
            }
        }
        if !names[1].is_empty() && names[0] == names[1] {
            self.report(
                exprs[1].at,
                format!("duplicate variable name: {}", names[1]),
            );
        }
        let origin = range.estimate.origin;
        let key_origin = origin.step(self.root, |of| {
            of.arguments()
                .first()
                .filter(|_| matches!(of.kind, Kind::Map(_)))
        });
        let value_origin = if is_for_optional {
            Origin::Computed
        } else {
            origin.step(self.root, Type::element)
        };
        let first = Local::new(names[0], key.clone(), key_origin);
        let second = Local::new(names[exprs.len() - 1], value, value_origin);
        let unnamed = Local::new("", Type::DYN, Origin::Lost);
        // A single variable ranges over the keys of a map, but over the items of a list.
        self.locals.extend(match range.of.kind {
            _ if exprs.len() == 2 => [first, second],
            Kind::Map(_) => [unnamed, first],
            _ => [unnamed, second],
        });
        key
    }

    fn result_of(
        &mut self,
        kind: Macro,
        range: &Type,
        key: Type,
        parts: &[Checked<'e>],
        exprs: &[Expr<'_>],
    ) -> Type {
        if parts.len() == 2 || matches!(kind, Macro::All | Macro::Exists) {
            self.expect(exprs[0].at, &Type::BOOL, &parts[0].of);
        }
        let body = parts[parts.len() - 1].of.clone();
        let at = exprs[exprs.len() - 1].at;
        let expected = match kind {
            Macro::All | Macro::Exists | Macro::ExistsOne => return Type::BOOL,
            Macro::List => return body.list(),
            Macro::TransformMap => return Type::map(key, body),
            Macro::OptMap => return body.optional(),
            Macro::SortBy => {
                // Reuse the overloads of `sort` to check that the keys can be ordered.
                let keys = Checked {
                    of: body.list(),
                    ..Checked::literal(Literal::Scalar(Val::Null))
                };
                self.apply("sort", true, vec![keys], at);
                return range.clone();
            }
            Macro::TransformMapEntry => Type::map(self.inference.fresh(), self.inference.fresh()),
            Macro::OptFlatMap => self.inference.fresh().optional(),
        };
        self.expect(at, &expected, &body);
        expected
    }
}
