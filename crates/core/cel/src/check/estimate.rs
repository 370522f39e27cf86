//! Estimates an expression's cost statically, from the size limits in the schema.
//!
//! Published CRDs only fit Kubernetes' budget under Kubernetes' own estimate, so this module keeps
//! its blind spots. A map key has size 0, and a part of a computed value has the size of `self`.
//! The runtime limits cover both cases. It also loses track of a size wherever Kubernetes does, so
//! that a CRD that works here is not rejected there.

use super::{Checked, Local};
use crate::Type;
use crate::cost::{Cost, LIST_COST, MAP_COST, pass};
use crate::node::{Literal, Macro, Node};
use crate::types::{FORMAT, Kind, URL};
use crate::value::Val;

/// The size that Kubernetes assumes for a CIDR range, which is that of an IPv6 address.
const CIDR_SIZE: u64 = 16;
/// The size that Kubernetes assumes for a named format.
const FORMAT_SIZE: u64 = 64;

/// The schema node that an expression refers to.
#[derive(Clone, Copy, Default)]
pub(super) enum Origin<'e> {
    #[default]
    Computed,
    At {
        of: &'e Type,
        /// The number of steps in the path, counting `self` as the first.
        depth: usize,
    },
    /// The path has left the schema.
    Lost,
}

impl<'e> Origin<'e> {
    pub(super) fn root(of: &'e Type) -> Self {
        Self::At { of, depth: 1 }
    }

    pub(super) fn step(
        self,
        root: &'e Type,
        down: impl FnOnce(&'e Type) -> Option<&'e Type>,
    ) -> Self {
        match self {
            Self::Computed => Self::root(root),
            Self::At { of, depth } => down(of).map_or(Self::Lost, |of| Self::At {
                of,
                depth: depth + 1,
            }),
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
                Origin::At { of, .. } => of.size_max,
                _ if is_scalar(&self.of) => 1,
                _ => u64::MAX,
            })
    }

    /// The size of a list's items for Kubernetes' own functions, which only consult the schema.
    fn element_size_max(&self) -> u64 {
        match self.estimate.origin {
            Origin::At { of, .. } => of.element().map_or(u64::MAX, |element| element.size_max),
            _ => u64::MAX,
        }
    }

    fn constant(&self) -> Option<i64> {
        match self.node {
            Node::Literal(Literal::Scalar(Val::Int(value))) => Some(value),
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
    let count = |index: usize| constant(index).map(|value| value.max(0) as u64);
    let a = size(0);
    let b = size(1);
    let result = match class {
        Cost::Identity
        | Cost::ToString
        | Cost::Copy
        | Cost::Find
        | Cost::Rebuild
        | Cost::Flatten => Some(a),
        // cel-go takes the number of comparisons for the size of the result.
        Cost::Square | Cost::Sort => Some(a.saturating_mul(a)),
        Cost::Index => first.estimate.element_size,
        Cost::Concatenate | Cost::Append => Some(a.saturating_add(b)),
        // A character takes up to four bytes in UTF-8.
        Cost::ToBytes => Some(a.saturating_mul(4)),
        Cost::Quote => Some(a.saturating_add(1).saturating_mul(2)),
        // Kubernetes reads the limit as unsigned, so a negative one is huge.
        Cost::Split => Some(constant(2).map_or(a, i64::cast_unsigned)),
        Cost::Range => Some(count(0).unwrap_or(u64::MAX)),
        Cost::Slice => Some(count(2).unwrap_or(a).saturating_sub(count(1).unwrap_or(0))),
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
        (Cost::Equal, _) => price_of_equality(first, &operands[1]),
        (
            Cost::ContainsIp
            | Cost::ContainsIpString
            | Cost::ContainsCidr
            | Cost::ContainsCidrString,
            _,
        ) => class.price(CIDR_SIZE, b),
        (Cost::Flatten, _) => class.price(a, count(1).unwrap_or(u64::MAX)),
        (Cost::Range | Cost::Slice | Cost::Join, _) => class.price(result.unwrap_or(a), 0),
        (Cost::Traverse, Some(item)) if item.is_text() => {
            a.saturating_mul(1 + pass(first.element_size_max()))
        }
        (Cost::Traverse, Some(_)) => a,
        _ => class.price(a, b),
    };
    (price, result)
}

fn price_of_equality(left: &Checked<'_>, right: &Checked<'_>) -> u64 {
    let is_same_type = left.of == right.of;
    match left.of.kind {
        Kind::Opaque(FORMAT) if is_same_type => pass(FORMAT_SIZE),
        Kind::Opaque(URL) if is_same_type => pass(right.estimate.size.unwrap_or(1)),
        Kind::Opaque(_) if is_same_type => 1,
        _ => Cost::Equal.price(left.size_max(), right.size_max()),
    }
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

/// Returns how many items cel-go assumes for the range of a loop whose body has been checked.
///
/// cel-go keeps paths in Go slices, and all fields of a loop variable share one slot unless the
/// variable's slice is full. So after the body of `row.hosts.all(host, row.port > 0)`, it reads the
/// size of `row.port` instead of `row.hosts`. A rule that Kubernetes accepts for that reason has to
/// work here too, but the mistake never raises an estimate.
fn iterations(range: &Checked<'_>, locals: &[Local<'_>]) -> u64 {
    let count = range.size_max();
    let Node::Select(select) = &range.node else {
        return count;
    };
    let Node::Local(index) = select.operand else {
        return count;
    };
    let local = &locals[locals.len() - 1 - index];
    match (local.origin, local.last_field) {
        // The capacity of a slice doubles whenever it grows.
        (Origin::At { depth, .. }, Origin::At { of, .. }) if !depth.is_power_of_two() => {
            count.min(of.size_max)
        }
        _ => count,
    }
}

/// Estimates a comprehension. `parts` holds the filter, if any, followed by the body. `locals` are
/// the variables of the enclosing macros.
pub(super) fn comprehension<'e>(
    kind: Macro,
    range: &Checked<'e>,
    parts: &[Checked<'e>],
    locals: &[Local<'e>],
) -> Estimate<'e> {
    let turns = match kind {
        Macro::OptMap | Macro::OptFlatMap => 1,
        _ => iterations(range, locals),
    };
    let once = match kind {
        Macro::All | Macro::Exists => 1,
        Macro::ExistsOne => 2,
        Macro::List => LIST_COST + 1,
        // The expansion binds the list to a variable, reads that twice, and builds a list of keys.
        Macro::SortBy => {
            let is_text = parts[0].of.is_text() || parts[0].of == Type::DYN;
            let sort = if is_text { Cost::Sort } else { Cost::Square };
            sort.price(turns, 0).saturating_add(2 * LIST_COST + 3)
        }
        Macro::TransformMap | Macro::TransformMapEntry => MAP_COST + 1,
        // The expansion evaluates the optional a second time, to bind its value.
        Macro::OptMap | Macro::OptFlatMap => range.estimate.cost.saturating_add(LIST_COST),
    };
    let size = match kind {
        Macro::List | Macro::TransformMap | Macro::TransformMapEntry => Some(turns),
        Macro::SortBy => Some(turns.saturating_mul(turns)),
        _ => None,
    };
    let cost = Estimate::sum(kind.cost_of_step(), parts)
        .cost
        .saturating_mul(turns);
    Estimate {
        cost: cost
            .saturating_add(once)
            .saturating_add(range.estimate.cost),
        origin: Origin::Computed,
        size,
        element_size: parts
            .last()
            .filter(|_| kind == Macro::List)
            .map(Checked::size_max),
    }
}
