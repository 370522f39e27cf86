//! Checks list and map literals, and the `Object{..}` and `JSONPatch{..}` initializers of mutating
//! policies.

use std::sync::Arc;

use super::estimate::Estimate;
use super::{Checked, Checker, nodes};
use crate::Type;
use crate::cost::{LIST_COST, MAP_COST, OBJECT_COST};
use crate::node::{Aggregate, Literal, Node};
use crate::parse::Expr;
use crate::types::{Kind, Object};

fn initializer(name: &str) -> Option<Type> {
    if name == "JSONPatch" {
        let fields = vec![
            ("op", Type::STRING),
            ("from", Type::STRING),
            ("path", Type::STRING),
            ("value", Type::DYN),
        ];
        return Some(Type::object(name, fields));
    }
    let object = Object {
        name: name.into(),
        fields: Box::default(),
        is_open: true,
    };
    (name == "Object" || name.starts_with("Object."))
        .then(|| Type::new(Kind::Object(Arc::new(object))))
}

impl<'e> Checker<'e> {
    /// Checks a list literal if `width` is 1, or a map literal if it is 2.
    pub(super) fn collection(
        &mut self,
        expr: &'e Expr<'e>,
        optional: &[bool],
        width: usize,
    ) -> Checked<'e> {
        let operands = self.check_all(&expr.operands);
        let column = |first: usize| {
            expr.operands
                .iter()
                .zip(&operands)
                .skip(first)
                .step_by(width)
        };
        let value = self.common_type(&mut column(width - 1), optional);
        let (of, cost) = match width {
            1 => (value.list(), LIST_COST),
            _ => (
                Type::map(self.common_type(&mut column(0), &[]), value),
                MAP_COST,
            ),
        };
        let element_size = column(width - 1)
            .map(|(_, value)| value.size_max())
            .max()
            .or(Some(0));
        let estimate = Estimate {
            size: Some(optional.len() as u64),
            element_size,
            ..Estimate::sum(cost, &operands)
        };
        let is_constant =
            !optional.contains(&true) && operands.iter().all(|operand| operand.node.is_constant());
        // A constant literal is free at run time, although the estimate above still counts it.
        let cost = if is_constant { 0 } else { cost };
        let aggregate = Box::new(Aggregate {
            operands: nodes(operands),
            optional: optional.into(),
            of: Type::DYN,
            cost,
        });
        Checked {
            node: if width == 1 {
                Node::List(aggregate)
            } else {
                Node::Map(aggregate)
            },
            of,
            estimate,
        }
    }

    fn common_type(
        &mut self,
        parts: &mut dyn Iterator<Item = (&Expr<'_>, &Checked<'e>)>,
        optional: &[bool],
    ) -> Type {
        let mut first_and_common: Option<(Type, Type)> = None;
        for (index, (expr, part)) in parts.enumerate() {
            let of = self.content(&part.of, optional.get(index) == Some(&true), expr.at);
            first_and_common = Some(match first_and_common {
                None => (of.clone(), of),
                Some((first, common)) => {
                    let common = self.inference.join(common, &of);
                    self.homogeneous.push((expr.at, first.clone(), of));
                    (first, common)
                }
            });
        }
        first_and_common.map_or_else(|| self.inference.fresh(), |(_, common)| common)
    }

    /// Checks that the elements of each literal have the same type. Kubernetes requires this, even
    /// for `dyn`.
    pub(super) fn check_homogeneous(&mut self) {
        for (at, expected, actual) in std::mem::take(&mut self.homogeneous) {
            let expected = self.inference.finish(&expected);
            let actual = self.inference.finish(&actual);
            if expected != actual {
                return self.mismatch(at, &expected, &actual);
            }
        }
    }

    /// Returns the type that an element contributes. If it is prefixed with `?`, that is the
    /// optional's inner type.
    fn content(&mut self, of: &Type, is_optional: bool, at: usize) -> Type {
        match &of.kind {
            Kind::Optional(inner) if is_optional => return (**inner).clone(),
            _ if is_optional => self.expect(at, &of.clone().optional(), of),
            _ => {}
        }
        of.clone()
    }

    pub(super) fn object(
        &mut self,
        expr: &'e Expr<'e>,
        name: &str,
        optional: &[bool],
    ) -> Checked<'e> {
        let Some(of) = initializer(name).filter(|_| self.env.has_initializers) else {
            return self.undeclared(expr.at, name);
        };
        let mut operands = Vec::new();
        for (pair, is_optional) in expr.operands.chunks(2).zip(optional) {
            let field = pair[0].qualified_name().unwrap_or_default();
            let value = self.check(&pair[1]);
            let actual = self.content(&value.of, *is_optional, pair[1].at);
            self.check_field(&of, &field, &actual, pair[0].at);
            operands.extend([
                Checked::literal(Literal::String(crate::types::unescape(&field).into())),
                value,
            ]);
        }
        let estimate = Estimate::sum(OBJECT_COST, &operands);
        let aggregate = Aggregate {
            operands: nodes(operands),
            optional: optional.into(),
            of: of.clone(),
            cost: OBJECT_COST,
        };
        Checked {
            node: Node::Map(Box::new(aggregate)),
            of,
            estimate,
        }
    }

    fn check_field(&mut self, object: &Type, field: &str, actual: &Type, at: usize) {
        let message = match object.property(field) {
            None if matches!(&object.kind, Kind::Object(object) if object.is_open) => return,
            None => format!("undefined field '{field}'"),
            Some(expected) if self.inference.fits(actual, expected) => return,
            Some(expected) => {
                format!(
                    "expected type of field '{field}' is '{expected}' but provided type is '{actual}'"
                )
            }
        };
        self.report(at, message);
    }
}
