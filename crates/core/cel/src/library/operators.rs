//! The operators, `size`, and the functions of optionals.

use super::{convert, time};
use crate::compare::{concatenate, equal, order, position};
use crate::meter::{Fault, Meter, NO_OVERLOAD, Outcome, fault};
use crate::value::Val::{
    self, Bool, Bytes, Double, Duration, Int, List, Map, Null, Optional, Str, Timestamp, Uint,
};

pub(super) const OVERFLOW: Fault<'static> = Fault::Failed("integer overflow");
pub(super) const UNSIGNED_OVERFLOW: Fault<'static> = Fault::Failed("unsigned integer overflow");

const ORDER: &str = "T: ordered: (T, T) bool; T: uint double: (int, T) bool; T: int double: (uint, T) bool; T: int uint: (double, T) bool";

functions! { m;
    // These three evaluate their operands lazily, so the evaluator has nodes for them.
    "_?_:_", "(bool, A, A) A", Unit {}
    "or", "optional(A).(optional(A)) optional(A)", Unit {}
    "orValue", "optional(A).(A) A", Unit {}

    "!_", "(bool) bool", Unit { [Bool(a)] => Bool(!a) }
    "_==_", "(A, A) bool", Equal { [a, b] => Bool(equal(m, a, b)?) }
    "_!=_", "(A, A) bool", Unequal { [a, b] => Bool(!equal(m, a, b)?) }
    "_<_", ORDER, Order { [a, b] => Bool(order(a, b)?.is_lt()) }
    "_<=_", ORDER, Order { [a, b] => Bool(order(a, b)?.is_le()) }
    "_>_", ORDER, Order { [a, b] => Bool(order(a, b)?.is_gt()) }
    "_>=_", ORDER, Order { [a, b] => Bool(order(a, b)?.is_ge()) }
    "-_", "T: int double: (T) T", Unit { [Int(a)] => Int(a.checked_neg().ok_or(OVERFLOW)?), [Double(a)] => Double(-a) }
    "_+_", "T: int uint double string bytes duration list(A): (T, T) T; (timestamp, duration) timestamp; \
            (duration, timestamp) timestamp", Concatenate {
        [Str(a), Str(b)] => m.string(&[a, b].concat())?,
        [Bytes(a), Bytes(b)] => Bytes(m.alloc_slice(&[a, b].concat())?),
        [List(a), List(b)] => concatenate(m, a, b)?,
        [Timestamp(at, zone), Duration(by)] | [Duration(by), Timestamp(at, zone)] => time::shift(at, zone, by.into())?,
        [a, b] => add(a, b)?,
    }
    "_-_", "T: int uint double duration: (T, T) T; (timestamp, duration) timestamp; (timestamp, timestamp) duration", Unit {
        [Int(a), Int(b)] => Int(a.checked_sub(b).ok_or(OVERFLOW)?),
        [Uint(a), Uint(b)] => Uint(a.checked_sub(b).ok_or(UNSIGNED_OVERFLOW)?),
        [Double(a), Double(b)] => Double(a - b),
        [Duration(a), Duration(b)] => Duration(a.checked_sub(b).ok_or(OVERFLOW)?),
        [Timestamp(at, zone), Duration(by)] => time::shift(at, zone, -i128::from(by))?,
        [Timestamp(a, _), Timestamp(b, _)] => Duration(a.duration_since(b).as_nanos().try_into().or(Err(OVERFLOW))?),
    }
    "_*_", "T: int uint double: (T, T) T", Unit {
        [Int(a), Int(b)] => Int(a.checked_mul(b).ok_or(OVERFLOW)?),
        [Uint(a), Uint(b)] => Uint(a.checked_mul(b).ok_or(UNSIGNED_OVERFLOW)?),
        [Double(a), Double(b)] => Double(a * b),
    }
    "_/_", "T: int uint double: (T, T) T", Unit {
        [Int(_), Int(0)] | [Uint(_), Uint(0)] => Err(Fault::Failed("division by zero"))?,
        [Int(a), Int(b)] => Int(a.checked_div(b).ok_or(OVERFLOW)?),
        [Uint(a), Uint(b)] => Uint(a / b),
        [Double(a), Double(b)] => Double(a / b),
    }
    "_%_", "T: int uint: (T, T) T", Unit {
        [Int(_), Int(0)] | [Uint(_), Uint(0)] => Err(Fault::Failed("modulus by zero"))?,
        [Int(a), Int(b)] => Int(a.checked_rem(b).ok_or(OVERFLOW)?),
        [Uint(a), Uint(b)] => Uint(a % b),
    }
    "@in", "(A, list(A)) bool; (A, map(A, B)) bool", Member {
        [item, List(list)] => Bool(position(m, &mut list.iter(m), item)?.is_some()),
        [key, Map(map)] => Bool(map.find(m, key)?.is_some()),
    }
    "_[_]", "(list(A), int) A; (map(A, B), A) B; (optional(list(A)), int) optional(A); \
             (optional(map(A, B)), A) optional(B)", Index {
        [from @ Optional(_), key] => m.optional(look_up(m, from, key)?)?,
        [from, key] => look_up(m, from, key)?.ok_or_else(|| {
            let problem = if matches!(from, List(_)) { "index out of bounds" } else { "no such key" };
            fault!(m, "{problem}: {}", convert::text(key).unwrap_or(key.type_name().into()))
        })?,
    }
    "_[?_]", "T: list(A) optional(list(A)): (T, int) optional(A); T: map(A,B) optional(map(A,B)): (T, A) optional(B)", Unit {
        [from, key] => m.optional(look_up(m, from, key)?)?,
    }
    "size", "T: string bytes list(A) map(A,B): (T) int; T: string bytes list(A) map(A,B): T.() int", Unit {
        [value @ (Str(_) | Bytes(_) | List(_) | Map(_))] => Int(value.size() as i64),
    }

    "optional.of", "(A) optional(A)", Unit { [value] => m.optional(Some(value))? }
    "optional.ofNonZeroValue", "(A) optional(A)", Unit { [value] => m.optional((!is_zero(value)).then_some(value))? }
    "optional.none", "() optional(A)", Unit { [] => Optional(None) }
    "hasValue", "optional(A).() bool", Unit { [Optional(content)] => Bool(content.is_some()) }
    "value", "optional(A).() A", Unit { [Optional(content)] => *content.ok_or(Fault::Failed("optional.none() dereference"))? }
}

/// The sum of two numbers or durations.
pub(super) fn add<'a>(a: Val<'a>, b: Val<'a>) -> Outcome<'a> {
    match (a, b) {
        (Int(a), Int(b)) => a.checked_add(b).map(Int).ok_or(OVERFLOW),
        (Uint(a), Uint(b)) => a.checked_add(b).map(Uint).ok_or(UNSIGNED_OVERFLOW),
        (Double(a), Double(b)) => Ok(Double(a + b)),
        (Duration(a), Duration(b)) => a.checked_add(b).map(Duration).ok_or(OVERFLOW),
        _ => Err(NO_OVERLOAD),
    }
}

fn look_up<'a>(m: &Meter<'a>, from: Val<'a>, key: Val<'a>) -> Outcome<'a, Option<Val<'a>>> {
    match from {
        Map(map) | Optional(Some(&Map(map))) => map.find(m, key),
        List(list) | Optional(Some(&List(list))) => {
            let index = match key {
                Int(index) => usize::try_from(index),
                Uint(index) => usize::try_from(index),
                Double(index) if index.fract() == 0.0 => usize::try_from(index as i64),
                _ => {
                    return Err(fault!(
                        m,
                        "unsupported index type '{}' in list",
                        key.type_name()
                    ));
                }
            };
            index
                .ok()
                .filter(|index| *index < list.len())
                .map(|index| list.at(m, index))
                .transpose()
        }
        _ => Ok(None),
    }
}

fn is_zero(value: Val<'_>) -> bool {
    match value {
        Null | Bool(false) | Int(0) | Uint(0) | Double(0.0) | Duration(0) => true,
        Timestamp(at, _) => at == time::EARLIEST,
        _ => value.size() == 0,
    }
}
