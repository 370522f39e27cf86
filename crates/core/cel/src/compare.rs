//! Equality, ordering and list concatenation. As in Kubernetes, order does not matter in a list of
//! type `set` or `map`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::library::amounts::order_of_versions;
use crate::meter::{Fault, Meter, NO_OVERLOAD, Outcome};
use crate::types::Kind;
use crate::value::{List, Val, child_depth};

/// Compares two scalars. Numbers of different types are comparable.
fn partial_order(a: Val<'_>, b: Val<'_>) -> Option<Ordering> {
    Some(match (a, b) {
        (Val::Str(a), Val::Str(b)) => a.cmp(b),
        (Val::Int(a), Val::Int(b)) | (Val::Duration(a), Val::Duration(b)) => a.cmp(&b),
        (Val::Uint(a), Val::Uint(b)) => a.cmp(&b),
        (Val::Bool(a), Val::Bool(b)) => a.cmp(&b),
        (Val::Bytes(a), Val::Bytes(b)) => a.cmp(b),
        (Val::Timestamp(a, _), Val::Timestamp(b, _)) => a.cmp(&b),
        (Val::Int(a), Val::Uint(b)) => i128::from(a).cmp(&i128::from(b)),
        (Val::Double(a), Val::Double(b)) => a.partial_cmp(&b)?,
        (Val::Double(a), Val::Int(b)) => a.partial_cmp(&(b as f64))?,
        (Val::Double(a), Val::Uint(b)) => a.partial_cmp(&(b as f64))?,
        (Val::Uint(_), Val::Int(_)) | (Val::Int(_) | Val::Uint(_), Val::Double(_)) => {
            partial_order(b, a)?.reverse()
        }
        _ => return None,
    })
}

pub(crate) fn order<'a>(a: Val<'a>, b: Val<'a>) -> Outcome<'a, Ordering> {
    partial_order(a, b).ok_or_else(|| {
        let is_nan = |value| matches!(value, Val::Double(number) if number.is_nan());
        if is_nan(a) || is_nan(b) {
            Fault::Failed("NaN values cannot be ordered")
        } else {
            NO_OVERLOAD
        }
    })
}

/// A total order for map keys, and for orderable values of one type.
pub(crate) fn order_of_keys(a: Val<'_>, b: Val<'_>) -> Ordering {
    let rank = |value| match value {
        Val::Bool(_) => 0,
        Val::Int(_) | Val::Uint(_) => 1,
        Val::Double(number) if !number.is_nan() => 1,
        Val::Str(_) => 2,
        _ => 3,
    };
    partial_order(a, b).unwrap_or_else(|| rank(a).cmp(&rank(b)))
}

pub(crate) fn equal<'a>(m: &Meter<'a>, a: Val<'a>, b: Val<'a>) -> Outcome<'a, bool> {
    equal_at(m, a, b, 0)
}

fn equal_at<'a>(m: &Meter<'a>, a: Val<'a>, b: Val<'a>, depth: usize) -> Outcome<'a, bool> {
    m.work(a.steps().min(b.steps()))?;
    Ok(match (a, b) {
        (Val::Str(a), Val::Str(b))
        | (Val::Type(a), Val::Type(b))
        | (Val::Format(a), Val::Format(b)) => a == b,
        (Val::Null, Val::Null) | (Val::Optional(None), Val::Optional(None)) => true,
        (Val::Optional(Some(a)), Val::Optional(Some(b))) => {
            equal_at(m, *a, *b, child_depth(depth)?)?
        }
        (Val::List(a), Val::List(b)) => {
            a.len() == b.len() && equal_lists(m, a, b, child_depth(depth)?)?
        }
        (Val::Map(a), Val::Map(b)) if a.len() == b.len() && a.object_name() == b.object_name() => {
            for (a, b) in a.entries(m)?.into_iter().zip(b.entries(m)?) {
                if !equal(m, a.0, b.0)? || !equal_at(m, a.1, b.1, child_depth(depth)?)? {
                    return Ok(false);
                }
            }
            true
        }
        (Val::Quantity(a), Val::Quantity(b)) => a.value == b.value,
        (Val::Semver(a), Val::Semver(b)) => order_of_versions(m, a, b)?.is_eq(),
        (Val::Url(a), Val::Url(b)) => a == b,
        (Val::Ip(a), Val::Ip(b)) => a == b,
        (Val::Cidr(a, a_prefix), Val::Cidr(b, b_prefix)) => (a, a_prefix) == (b, b_prefix),
        _ => partial_order(a, b) == Some(Ordering::Equal),
    })
}

/// Compares two lists of equal length. The type of the left list decides whether order matters.
fn equal_lists<'a>(m: &Meter<'a>, a: List<'a>, b: List<'a>, depth: usize) -> Outcome<'a, bool> {
    // Compare in order first, so that only lists that differ pay for building an index.
    let mut same = 0;
    while same < a.len() && equal_at(m, a.at(m, same)?, b.at(m, same)?, depth)? {
        same += 1;
    }
    let Some(keys) = keys_of(a).filter(|_| same < a.len()) else {
        return Ok(same == a.len());
    };
    let positions = positions(m, a, keys)?;
    for index in same..b.len() {
        let item = b.at(m, index)?;
        match positions.get(&identity(m, item, keys)?) {
            Some(position) if equal_at(m, a.at(m, *position)?, item, depth)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

fn keys_of(list: List<'_>) -> Option<&[String]> {
    match &list.declared().kind {
        Kind::List(of) => of.keys.as_deref(),
        _ => None,
    }
}

/// Returns a string that identifies an item of a `set` or `map` list.
fn identity<'a>(m: &Meter<'a>, item: Val<'a>, keys: &'a [String]) -> Outcome<'a, String> {
    let text = |value: Val<'a>| value.to_json(m, None, 0).map(|json| json.to_string() + ",");
    m.work(1 + keys.len())?;
    match item {
        Val::Map(map) if !keys.is_empty() => keys
            .iter()
            .map(|key| text(map.field(m, key, 0)?.unwrap_or(Val::Null)))
            .collect(),
        _ => text(item),
    }
}

fn positions<'a>(
    m: &Meter<'a>,
    list: List<'a>,
    keys: &'a [String],
) -> Outcome<'a, BTreeMap<String, usize>> {
    let mut positions = BTreeMap::new();
    for (index, item) in list.iter(m).enumerate() {
        positions.insert(identity(m, item?, keys)?, index);
    }
    Ok(positions)
}

/// Computes `a + b`. In a `set` or `map` list, an item of `b` replaces the item of `a` with the
/// same identity.
pub(crate) fn concatenate<'a>(m: &Meter<'a>, a: List<'a>, b: List<'a>) -> Outcome<'a> {
    let Some(keys) = keys_of(a) else {
        return m.list(&m.gather(&mut a.iter(m).chain(b.iter(m)))?);
    };
    let mut items = m.gather(&mut a.iter(m))?;
    let mut positions = positions(m, a, keys)?;
    for item in b.iter(m) {
        let position = *positions
            .entry(identity(m, item?, keys)?)
            .or_insert(items.len());
        match items.get_mut(position) {
            Some(place) => *place = item?,
            None => items.push(item?),
        }
    }
    Ok(Val::List(List::Built(m.alloc_slice(&items)?, a.declared())))
}

/// The position of the first item that equals `target`.
pub(crate) fn position<'a>(
    m: &Meter<'a>,
    items: &mut dyn Iterator<Item = Outcome<'a>>,
    target: Val<'a>,
) -> Outcome<'a, Option<usize>> {
    for (index, item) in items.enumerate() {
        if equal(m, item?, target)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}
