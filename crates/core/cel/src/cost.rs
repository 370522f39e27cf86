//! Kubernetes' costs for functions and macros, and how they are charged at run time.
//! `check/estimate.rs` applies the same costs to size limits.
//!
//! cel-go prices each overload separately, so two forms of one function may differ. Some charges at
//! run time are simplified, and err on the low side. The meter separately counts the actual work,
//! which these costs may miss.

use crate::Type;
use crate::library::Overload;
use crate::meter::{Meter, Outcome};
use crate::node::Macro;
use crate::types::Kind;
use crate::value::Val;

pub(crate) const LIST_COST: u64 = 10;
pub(crate) const MAP_COST: u64 = 30;
pub(crate) const OBJECT_COST: u64 = 40;

/// How the cost of a call and the size of its result depend on the arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    Unit,
    /// `dyn`: the result is the argument.
    Identity,
    Index,
    Equal,
    /// `!=`, which lacks the fixed prices that `==` has for Kubernetes' own types.
    Unequal,
    Order,
    /// `+` over strings or bytes.
    Concatenate,
    /// `+` over lists.
    Append,
    /// `in` over a list.
    Member,
    ToBytes,
    ToString,
    /// One pass over the first argument.
    Parse,
    /// Two passes over the first argument.
    ParseTwice,
    /// One pass over the first argument, with a result that is no longer than it.
    Copy,
    /// One pass over the second argument in an estimate, but over the first at run time.
    Affix,
    Contains,
    ContainsIp,
    ContainsIpString,
    ContainsCidr,
    ContainsCidrString,
    Match,
    /// A match whose result is no longer than the first argument.
    Find,
    Replace,
    Split,
    Join,
    Quote,
    /// One pass over a list or a string.
    Traverse,
    /// Every item of one list is compared with every item of the other.
    Pairs,
    /// Like `Pairs`, in both directions.
    PairsTwice,
    /// Every item of a list is compared with every other item.
    Square,
    /// Like `Square`, with a surcharge for strings and bytes.
    Sort,
    /// The result is a new list like the first argument.
    Rebuild,
    /// Like `Rebuild`, once for each of the levels that the second argument gives.
    Flatten,
    Slice,
    Range,
    Validate,
    Selector,
    Authorize,
}

/// The cost of one pass over a string, at one unit per ten characters.
pub(crate) fn pass(size: u64) -> u64 {
    size.div_ceil(10)
}

impl Cost {
    /// Returns the cost class for one overload of a function.
    pub(crate) fn of_overload(self, overload: &Overload) -> Self {
        let parameters = &overload.parameters;
        let (Some(first), Some(last)) = (parameters.first(), parameters.last()) else {
            return self;
        };
        let applies = match self {
            Self::Concatenate if matches!(first.kind, Kind::List(_)) => return Self::Append,
            Self::ContainsIp if last.is_text() => return Self::ContainsIpString,
            Self::ContainsCidr if last.is_text() => return Self::ContainsCidrString,
            Self::Sort if !first.element().is_some_and(Type::is_text) => return Self::Square,
            Self::Flatten if parameters.len() == 1 => return Self::Rebuild,
            Self::Concatenate | Self::Order | Self::Parse => first.is_text(),
            // cel-go prices `text.matches(pattern)`, but not `matches(text, pattern)`.
            Self::Match => overload.is_method,
            Self::Member => matches!(last.kind, Kind::List(_)),
            Self::Index => first.element().is_some(),
            Self::ToBytes => first.is_string(),
            Self::ToString => first.kind == Kind::Bytes,
            _ => true,
        };
        if applies { self } else { Self::Unit }
    }

    /// Returns the cost, given the sizes of the first two arguments. The size of a CIDR range is
    /// the length of its prefix in bytes.
    pub(crate) fn price(self, a: u64, b: u64) -> u64 {
        let new_list = |size: u64| size.saturating_add(LIST_COST + 1);
        match self {
            Self::Unit | Self::Identity | Self::Index | Self::Append => 1,
            Self::Equal | Self::Unequal | Self::Order => pass(a.min(b)),
            Self::Concatenate => pass(a.saturating_add(b)),
            Self::Member => b,
            Self::ToBytes
            | Self::ToString
            | Self::Parse
            | Self::Copy
            | Self::Quote
            | Self::Traverse
            | Self::Join => pass(a),
            Self::Affix => pass(b),
            Self::Contains => pass(a).saturating_mul(pass(b)),
            Self::ContainsIp => pass(a.saturating_mul(2)),
            Self::ContainsIpString => Self::ContainsIp.price(a, b) + pass(b),
            Self::ContainsCidr => Self::ContainsIp.price(a, b) + pass(a) + 1,
            Self::ContainsCidrString => Self::ContainsCidr.price(a, b) + pass(b),
            Self::Match | Self::Find => pass(a.saturating_add(1)).saturating_mul(b.div_ceil(4)),
            Self::ParseTwice | Self::Replace | Self::Split => a.div_ceil(5),
            Self::Pairs => a.saturating_mul(b).saturating_add(1),
            Self::PairsTwice => Self::Pairs.price(a, b.saturating_mul(2)),
            Self::Square => new_list(a.saturating_mul(a).saturating_mul(2)),
            // An estimate in cel-go rounds this surcharge up, which may add one unit.
            Self::Sort => Self::Square
                .price(a, b)
                .saturating_add(a.saturating_mul(a) / 10),
            Self::Flatten => new_list(a.saturating_mul(b)),
            Self::Rebuild | Self::Slice | Self::Range => new_list(a),
            Self::Validate => pass(b).saturating_mul(32),
            Self::Selector => b
                .div_ceil(2)
                .saturating_mul(LIST_COST + OBJECT_COST)
                .saturating_add(LIST_COST + pass(b)),
            Self::Authorize => 350_000,
        }
    }

    /// Charges for a call before it runs.
    pub(crate) fn charge<'a>(self, m: &Meter<'a>, arguments: &[Val<'a>]) -> Outcome<'a, ()> {
        // These operations stop at the end of the shorter string, so avoid counting the characters
        // of the longer one.
        if let (Self::Equal | Self::Unequal | Self::Order, [Val::Str(a), Val::Str(b)]) =
            (self, arguments)
        {
            return m.charge(pass(Val::Str(if a.len() < b.len() { a } else { b }).size()));
        }
        m.work(arguments.iter().map(|argument| argument.steps()).sum())?;
        m.charge(match (self, arguments) {
            // Kubernetes charges for the key or for the access, not for both.
            (Self::Index | Self::Identity, _) => 0,
            (Self::Unit, _) | (_, []) => 1,
            (Self::Traverse | Self::Join, [a, ..]) => a.size() / 10,
            (Self::Affix, [text, _]) => pass(text.size()),
            (
                Self::ContainsIp
                | Self::ContainsIpString
                | Self::ContainsCidr
                | Self::ContainsCidrString,
                [Val::Cidr(_, prefix), other],
            ) => self.price(u64::from(*prefix).div_ceil(8), other.size()),
            (Self::Flatten, [list, Val::Int(levels)]) => {
                self.price(list.size(), (*levels).max(0) as u64)
            }
            (Self::Validate, [_, text]) => pass(text.size()) * 8,
            (Self::Range, [Val::Int(end)]) => self.price((*end).max(0) as u64, 0),
            // `slice` charges for its items itself, once it has checked the indexes.
            (Self::Slice, _) => self.price(0, 0),
            (_, [a]) => self.price(a.size(), 0),
            (_, [a, b, ..]) => self.price(a.size(), b.size()),
        })
    }
}

impl Macro {
    /// The cost of one iteration of the loop that cel-go expands this macro to, excluding the
    /// user's expressions.
    pub(crate) fn cost_of_step(self) -> u64 {
        match self {
            Self::ExistsOne | Self::TransformMapEntry | Self::OptFlatMap => 2,
            Self::All | Self::TransformMap | Self::OptMap => 3,
            Self::Exists => 4,
            Self::List | Self::SortBy => LIST_COST + 2,
        }
    }
}
