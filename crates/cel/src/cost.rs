//! Kubernetes' costs for functions and macros, and how they are charged at run time.
//! `check/estimate.rs` applies the same costs to size limits.
//!
//! A cost here never exceeds the cost in Kubernetes. The meter separately counts the actual work,
//! which these costs may miss.

use crate::Type;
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
    /// One pass over the first argument, with a result that is no longer than it.
    Copy,
    /// One pass over the second argument.
    Affix,
    Contains,
    Match,
    Replace,
    Split,
    Join,
    Quote,
    /// One pass over a list or a string.
    Traverse,
    /// Every item of one list is compared with every item of the other.
    Pairs,
    /// Every item of a list is compared with every other item.
    Square,
    /// The result is a new list like the first argument.
    Rebuild,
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
    pub(crate) fn of_overload(self, parameters: &[Type]) -> Self {
        let (Some(first), Some(last)) = (parameters.first(), parameters.last()) else {
            return self;
        };
        let applies = match self {
            Self::Concatenate if matches!(first.kind, Kind::List(_)) => return Self::Append,
            Self::Concatenate | Self::Order | Self::Parse => first.is_text(),
            Self::Affix => last.is_text(),
            Self::Member => matches!(last.kind, Kind::List(_)),
            Self::Index => first.element().is_some(),
            Self::ToBytes => first.is_string(),
            Self::ToString => first.kind == Kind::Bytes,
            _ => true,
        };
        if applies { self } else { Self::Unit }
    }

    /// Returns the cost, given the sizes of the first two arguments.
    pub(crate) fn price(self, a: u64, b: u64) -> u64 {
        let new_list = |size: u64| size.saturating_add(LIST_COST + 1);
        match self {
            Self::Unit | Self::Identity | Self::Index | Self::Append => 1,
            Self::Equal | Self::Order => pass(a.min(b)),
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
            Self::Match => pass(a.saturating_add(1)).saturating_mul(b.div_ceil(4)),
            Self::Replace | Self::Split => a.div_ceil(5),
            Self::Pairs => a.saturating_mul(b).saturating_add(1),
            Self::Square => new_list(a.saturating_mul(a).saturating_mul(2)),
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
        if let (Self::Equal | Self::Order | Self::Affix, [Val::Str(a), Val::Str(b)]) =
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
