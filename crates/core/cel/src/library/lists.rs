//! Kubernetes' list library, and cel-go's libraries for lists and sets.

use std::cmp::Ordering;

use super::operators::add;
use crate::compare::{order, position};
use crate::meter::{Fault, Meter, NO_OVERLOAD, Outcome, fault};
use crate::types::Kind;
use crate::value::Val::{self, Bool, Double, Duration, Int, List, Optional, Uint};
use crate::value::{List as Items, child_depth, sort_by_first};

const OF_SETS: &str = "(list(A), list(A)) bool";

functions! { m;
    "isSorted", "T: ordered: list(T).() bool", Traverse {
        [List(list)] => {
            for index in 1..list.len() {
                if compare(m, list.at(m, index - 1)?, list.at(m, index)?)?.is_gt() {
                    return Ok(Bool(false));
                }
            }
            Bool(true)
        },
    }
    "sum", "T: int uint double duration: list(T).() T", Traverse {
        [List(list), _] if list.len() > 0 => list.iter(m).skip(1).try_fold(list.at(m, 0)?, |sum, item| add(sum, item?))?,
        // The checker passes the zero of the static type, because an empty list has no type at run
        // time.
        [List(_), zero] => zero,
    }
    "min", "T: ordered: list(T).() T", Traverse { [List(list)] => extreme(m, list, Ordering::Less, "min")? }
    "max", "T: ordered: list(T).() T", Traverse { [List(list)] => extreme(m, list, Ordering::Greater, "max")? }
    "first", "list(A).() optional(A)", Unit { [List(list)] => m.optional(list.iter(m).next().transpose()?)? }
    "last", "list(A).() optional(A)", Unit { [List(list)] => m.optional(list.iter(m).next_back().transpose()?)? }
    "optional.unwrap", "(list(optional(A))) list(A)", Unit { [List(list)] => unwrap(m, list)? }
    "unwrapOpt", "list(optional(A)).() list(A)", Unit { [List(list)] => unwrap(m, list)? }
    "reverse", "list(A).() list(A)", Rebuild { [List(list)] => m.list(&m.gather(&mut list.iter(m).rev())?)? }
    "lists.range", "(int) list(int)", Range { [Int(end)] => m.list(&m.gather(&mut (0..end).map(|index| Ok(Int(index))))?)? }
    "slice", "list(A).(int, int) list(A)", Slice { [List(list), Int(start), Int(end)] => slice(m, list, start, end)? }
    "flatten", "list(list(A)).() list(A); list(dyn).(int) list(dyn)", Flatten {
        [List(_), Int(..0)] => Err(Fault::Failed("level must be non-negative"))?,
        [List(list), Int(levels)] => m.list(&flatten(m, list, levels, 0, Vec::new())?)?,
        [List(list)] => m.list(&flatten(m, list, 1, 0, Vec::new())?)?,
    }
    "sort", "T: ordered: list(T).() list(T)", Sort {
        [List(list)] => sort(m, m.gather(&mut list.iter(m))?.into_iter().map(|item| (item, item)).collect())?,
    }
    "distinct", "list(A).() list(A)", Square {
        [List(list)] => {
            let mut distinct = Vec::new();
            for item in list.iter(m) {
                if position(m, &mut distinct.iter().copied().map(Ok), item?)?.is_none() {
                    distinct.push(item?);
                }
            }
            m.list(&distinct)?
        },
    }
    "sets.contains", OF_SETS, Pairs { [List(a), List(b)] => Bool(!any(m, b, a, false)?) }
    "sets.equivalent", OF_SETS, PairsTwice { [List(a), List(b)] => Bool(!any(m, b, a, false)? && !any(m, a, b, false)?) }
    "sets.intersects", OF_SETS, Pairs { [List(a), List(b)] => Bool(any(m, a, b, true)?) }
}

/// The sum of an empty list of this type.
pub(crate) fn zero(of: &crate::Type) -> Val<'static> {
    match of.kind {
        Kind::Uint => Uint(0),
        Kind::Double => Double(0.0),
        Kind::Duration => Duration(0),
        _ => Int(0),
    }
}

fn compare<'a>(m: &Meter<'a>, a: Val<'a>, b: Val<'a>) -> Outcome<'a, Ordering> {
    m.work(a.steps().min(b.steps()))?;
    order(a, b)
}

fn extreme<'a>(m: &Meter<'a>, list: Items<'a>, target: Ordering, name: &str) -> Outcome<'a> {
    let mut items = list.iter(m);
    let first = items
        .next()
        .ok_or_else(|| fault!(m, "{name} called on empty list"))??;
    items.try_fold(first, |best, item| {
        if compare(m, item?, best)? == target {
            item
        } else {
            Ok(best)
        }
    })
}

/// Whether any of `items` is a member of `set`. If `is_member` is false, whether any is not.
fn any<'a>(m: &Meter<'a>, items: Items<'a>, set: Items<'a>, is_member: bool) -> Outcome<'a, bool> {
    for item in items.iter(m) {
        if position(m, &mut set.iter(m), item?)?.is_some() == is_member {
            return Ok(true);
        }
    }
    Ok(false)
}

fn unwrap<'a>(m: &Meter<'a>, list: Items<'a>) -> Outcome<'a> {
    let mut values = Vec::new();
    for item in list.iter(m) {
        let Optional(content) = item? else {
            return Err(NO_OVERLOAD);
        };
        values.extend(content);
    }
    m.list(&values)
}

fn slice<'a>(m: &Meter<'a>, list: Items<'a>, start: i64, end: i64) -> Outcome<'a> {
    let problem = if start < 0 || end < 0 {
        "negative indexes not supported".to_owned()
    } else if start > end {
        "start index must be less than or equal to end index".to_owned()
    } else if end > list.len() as i64 {
        format!("list is length {}", list.len())
    } else {
        m.charge((end - start) as u64)?;
        return m.list(&m.gather(&mut (start..end).map(|index| list.at(m, index as usize)))?);
    };
    Err(fault!(m, "cannot slice({start}, {end}), {problem}"))
}

fn flatten<'a>(
    m: &Meter<'a>,
    list: Items<'a>,
    levels: i64,
    depth: usize,
    mut flat: Vec<Val<'a>>,
) -> Outcome<'a, Vec<Val<'a>>> {
    for item in list.iter(m) {
        match item? {
            List(inner) if levels > 0 => {
                flat = flatten(m, inner, levels - 1, child_depth(depth)?, flat)?;
            }
            item => flat.push(item),
        }
        m.fits(size_of_val(&flat[..]))?;
    }
    Ok(flat)
}

/// Sorts the pairs by their first values and returns the second values.
pub(crate) fn sort<'a>(m: &Meter<'a>, mut pairs: Vec<(Val<'a>, Val<'a>)>) -> Outcome<'a> {
    // The sort itself cannot fail, so charge for its comparisons and check the keys beforehand.
    for (key, _) in &pairs {
        m.work((1 + key.steps()) * (1 + pairs.len().ilog2() as usize))?;
        order(*key, *key).or(Err(Fault::Failed("list elements must be comparable")))?;
        if key.type_name() != pairs[0].0.type_name() {
            return Err(Fault::Failed("list elements must have the same type"));
        }
    }
    sort_by_first(&mut pairs);
    m.list(&pairs.iter().map(|(_, value)| *value).collect::<Vec<_>>())
}
