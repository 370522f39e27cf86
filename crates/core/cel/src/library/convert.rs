//! The conversions between types.

use std::borrow::Cow;

use super::operators::{OVERFLOW, UNSIGNED_OVERFLOW};
use super::time;
use crate::meter::{Fault, Meter, NO_OVERLOAD, Outcome, fault};
use crate::types::{DURATION, TIMESTAMP};
use crate::value::Val::{self, Bool, Bytes, Cidr, Double, Duration, Int, Ip, Str, Timestamp, Uint};

functions! { m;
    "dyn", "(A) dyn", Identity { [value] => value }
    "type", "(A) type", Unit { [value] => Val::Type(value.type_name()) }
    "bool", "T: bool string: (T) bool", Unit {
        [Bool(true) | Str("1" | "t" | "T" | "true" | "TRUE" | "True")] => Bool(true),
        [Bool(false) | Str("0" | "f" | "F" | "false" | "FALSE" | "False")] => Bool(false),
        [Str(_)] => parsed(m, None, "bool")?,
    }
    "int", "T: int uint double string duration timestamp: (T) int", Unit {
        [Int(value) | Duration(value)] => Int(value),
        [Uint(value)] => Int(value.try_into().or(Err(OVERFLOW))?),
        [Double(value)] => (value.abs() < i64::MAX as f64).then_some(Int(value as i64)).ok_or(OVERFLOW)?,
        [Str(text)] => parsed(m, text.parse().ok().map(Int), "int")?,
        [Timestamp(at, _)] => Int(time::seconds(at)),
    }
    "uint", "T: int uint double string: (T) uint", Unit {
        [Uint(value)] => Uint(value),
        [Int(value)] => Uint(value.try_into().or(Err(UNSIGNED_OVERFLOW))?),
        [Double(value)] => (0.0..u64::MAX as f64).contains(&value).then_some(Uint(value as u64)).ok_or(UNSIGNED_OVERFLOW)?,
        [Str(text)] => parsed(m, text.parse().ok().map(Uint), "uint")?,
    }
    "double", "T: int uint double string: (T) double", Unit {
        [Double(value)] => Double(value),
        [Int(value)] => Double(value as f64),
        [Uint(value)] => Double(value as f64),
        [Str(text)] => parsed(m, text.parse().ok().map(Double), "double")?,
    }
    "bytes", "T: bytes string: (T) bytes", ToBytes { [Bytes(bytes)] => Bytes(bytes), [Str(text)] => Bytes(text.as_bytes()) }
    "string", "T: ordered IP CIDR: (T) string", ToString {
        [Str(text)] => Str(text),
        [Bytes(bytes)] => Str(str::from_utf8(bytes).or(Err(Fault::Failed("invalid UTF-8 in bytes, cannot convert to string")))?),
        [value] => m.string(&text(value).ok_or(NO_OVERLOAD)?)?,
    }
    "duration", "T: duration string int: (T) duration", Unit {
        [Duration(nanos) | Int(nanos)] => Duration(nanos),
        [Str(text)] => parsed(m, time::duration(text).map(Duration), DURATION)?,
    }
    "timestamp", "T: timestamp string int: (T) timestamp", Unit {
        [value @ Timestamp(..)] => value,
        [Int(seconds)] => time::shift(time::EPOCH, 0, i128::from(seconds) * i128::from(time::SECOND))?,
        [Str(text)] => parsed(m, time::timestamp(text), TIMESTAMP)?,
    }
}

fn parsed<'a>(m: &Meter<'a>, value: Option<Val<'a>>, to: &str) -> Outcome<'a> {
    value.ok_or_else(|| fault!(m, "type conversion error from 'string' to '{to}'"))
}

/// Converts a scalar other than bytes as `string()` does.
pub(crate) fn text(value: Val<'_>) -> Option<Cow<'_, str>> {
    Some(Cow::Owned(match value {
        Str(text) => return Some(text.into()),
        Bool(value) => value.to_string(),
        Int(value) => value.to_string(),
        Uint(value) => value.to_string(),
        Double(value) => shortest(value),
        Duration(nanos) => format!(
            "{}s",
            (nanos / time::SECOND) as f64 + (nanos % time::SECOND) as f64 / 1e9
        ),
        Timestamp(at, offset) => time::text(at, offset),
        Ip(address) => address.to_string(),
        Cidr(address, prefix) => format!("{address}/{prefix}"),
        _ => return None,
    }))
}

/// Formats a number like Go's `%g`.
fn shortest(value: f64) -> String {
    let scientific = format!("{value:e}");
    match scientific
        .split_once('e')
        .and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)))
    {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => {
            format!("{digits}e{exponent:+03}")
        }
        None if value.is_infinite() => format!("{value:+}").replace('i', "I"),
        _ => value.to_string(),
    }
}
