//! Estimates an expression's cost statically, from the size limits in the schema.
//!
//! Published CRDs only fit Kubernetes' budget under Kubernetes' own estimate, so this module keeps
//! its blind spots. A map key has size 0, and a part of a computed value has the size of `self`.
//! The runtime limits cover both cases.

use super::Checked;
use crate::Type;
use crate::cost::{Cost, LIST_COST, MAP_COST, pass};
use crate::node::{Literal, Macro, Node};
use crate::types::Kind;
use crate::value::Val;

/// The schema node that an expression refers to.
#[derive(Clone, Copy, Default)]
pub(super) enum Origin<'e> {
    #[default]
    Computed,
    At(&'e Type),
    /// The path has left the schema.
    Lost,
}

impl<'e> Origin<'e> {
    pub(super) fn step(
        self,
        root: &'e Type,
        down: impl FnOnce(&'e Type) -> Option<&'e Type>,
    ) -> Self {
        match self {
            Self::Computed => Self::At(root),
            Self::At(of) => down(of).map_or(Self::Lost, Self::At),
            Self::Lost => Self::Lost,
        }
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Estimate<'e> {
    pub(super) cost: u64,
    pub(super) origin: Origin<'e>,
    /// The maximum size, if the expression itself determines one.
    pub(super) size: Option<u64>,
    /// The maximum size of a list's items or a map's values, if the expression determines one.
    pub(super) element_size: Option<u64>,
}

impl<'e> Estimate<'e> {
    pub(super) fn at(cost: u64, origin: Origin<'e>) -> Self {
        Self {
            cost,
            origin,
            ..Self::default()
        }
    }

    /// Adds `cost` to the total cost of the operands.
    pub(super) fn sum(cost: u64, operands: &[Checked<'_>]) -> Self {
        Self::at(
            operands.iter().fold(cost, |sum, operand| {
                sum.saturating_add(operand.estimate.cost)
            }),
            Origin::Computed,
        )
    }
}

fn is_scalar(of: &Type) -> bool {
    match &of.kind {
        Kind::Optional(inner) => is_scalar(inner),
        kind => matches!(
            kind,
            Kind::Bool | Kind::Int | Kind::Uint | Kind::Double | Kind::Duration | Kind::Timestamp
        ),
    }
}

impl Checked<'_> {
    pub(super) fn size_max(&self) -> u64 {
        self.estimate
            .size
            .unwrap_or_else(|| match self.estimate.origin {
                Origin::At(of) => of.size_max,
                _ if is_scalar(&self.of) => 1,
                _ => u64::MAX,
            })
    }

    fn element_size_max(&self) -> u64 {
        match self.estimate.origin {
            Origin::At(of) => of.element().map_or(u64::MAX, |element| element.size_max),
            _ => self.estimate.element_size.unwrap_or(u64::MAX),
        }
    }

    fn constant(&self) -> Option<u64> {
        match self.node {
            Node::Literal(Literal::Scalar(Val::Int(value))) => Some(value.max(0) as u64),
            _ => None,
        }
    }
}

fn larger_element(a: &Checked<'_>, b: &Checked<'_>) -> Option<u64> {
    Some(a.estimate.element_size?.max(b.estimate.element_size?))
}

/// Estimates a call that may resolve to an overload of any of these cost classes.
pub(super) fn call<'e>(classes: &[Cost], operands: &[Checked<'e>], root: &'e Type) -> Estimate<'e> {
    let mut cost = 0;
    let mut size = None;
    for class in classes {
        let (price, result_size) = price_and_size(*class, operands);
        cost = cost.max(price);
        size = size.max(result_size);
    }
    let mut estimate = Estimate {
        size,
        ..Estimate::sum(cost, operands)
    };
    if classes.contains(&Cost::Index) {
        estimate.origin = operands[0].estimate.origin.step(root, Type::element);
    } else if classes.contains(&Cost::Append) || classes.contains(&Cost::Identity) {
        estimate.element_size = larger_element(&operands[0], &operands[operands.len() - 1]);
    }
    estimate
}

fn price_and_size(class: Cost, operands: &[Checked<'_>]) -> (u64, Option<u64>) {
    let Some(first) = operands.first() else {
        return (1, None);
    };
    let size = |index: usize| operands.get(index).map_or(0, Checked::size_max);
    let constant = |index: usize| operands.get(index).and_then(Checked::constant);
    let a = size(0);
    let b = size(1);
    let result = match class {
        Cost::Identity
        | Cost::ToString
        | Cost::Copy
        | Cost::Match
        | Cost::Square
        | Cost::Rebuild => Some(a),
        Cost::Index => first.estimate.element_size,
        Cost::Concatenate | Cost::Append => Some(a.saturating_add(b)),
        // A character takes up to four bytes in UTF-8.
        Cost::ToBytes => Some(a.saturating_mul(4)),
        Cost::Quote => Some(a.saturating_add(1).saturating_mul(2)),
        Cost::Split => Some(constant(2).unwrap_or(a)),
        Cost::Range => Some(constant(0).unwrap_or(u64::MAX)),
        Cost::Slice => Some(
            constant(2)
                .unwrap_or(a)
                .saturating_sub(constant(1).unwrap_or(0)),
        ),
        Cost::Join => {
            let item = first.of.element().map_or(0, |_| first.element_size_max());
            Some(
                a.saturating_mul(item)
                    .saturating_add(b.saturating_mul(a.saturating_sub(1))),
            )
        }
        // The search string may be empty, in which case it matches between all characters.
        Cost::Replace => Some(match operands[1].estimate.size {
            None | Some(0) => a
                .saturating_add(1)
                .saturating_mul(size(2))
                .saturating_add(a),
            Some(old) if size(2) <= old => a,
            Some(old) => a.div_ceil(old).saturating_mul(size(2)),
        }),
        _ => None,
    };
    let price = match (class, first.of.element()) {
        (Cost::Equal, _) if matches!(first.of.kind, Kind::Opaque(_)) => class.price(a, b).min(1),
        (Cost::Range | Cost::Slice | Cost::Join, _) => class.price(result.unwrap_or(a), 0),
        (Cost::Traverse, Some(item)) if item.is_text() => {
            a.saturating_mul(1 + pass(first.element_size_max()))
        }
        (Cost::Traverse, Some(_)) => a,
        _ => class.price(a, b),
    };
    (price, result)
}

pub(super) fn conditional<'e>(
    condition: &Checked<'e>,
    then: &Checked<'e>,
    otherwise: &Checked<'e>,
) -> Estimate<'e> {
    Estimate {
        cost: condition
            .estimate
            .cost
            .saturating_add(then.estimate.cost.max(otherwise.estimate.cost)),
        origin: Origin::Computed,
        size: Some(then.size_max().max(otherwise.size_max())),
        element_size: larger_element(then, otherwise),
    }
}

/// Estimates a comprehension. `parts` holds the filter, if any, followed by the body.
pub(super) fn comprehension<'e>(
    kind: Macro,
    range: &Checked<'e>,
    parts: &[Checked<'e>],
) -> Estimate<'e> {
    let count = range.size_max();
    let (turns, once, size) = match kind {
        Macro::All | Macro::Exists => (count, 1, 1),
        Macro::ExistsOne => (count, 2, 1),
        Macro::List => (count, LIST_COST + 1, count),
        Macro::SortBy => (count, Cost::Square.price(count, 0), count),
        Macro::TransformMap | Macro::TransformMapEntry => (count, MAP_COST + 1, count),
        Macro::OptMap | Macro::OptFlatMap => (1, LIST_COST, parts[0].size_max()),
    };
    let cost = Estimate::sum(kind.cost_of_step(), parts)
        .cost
        .saturating_mul(turns);
    Estimate {
        cost: cost
            .saturating_add(once)
            .saturating_add(range.estimate.cost),
        origin: Origin::Computed,
        size: Some(size),
        element_size: parts
            .last()
            .filter(|_| kind == Macro::List)
            .map(Checked::size_max),
    }
}
