//! Quantities and semantic versions, whose comparison functions share the same names.

use std::cmp::Ordering;

use semver::Version;

use super::quantity::Amount;
use crate::meter::{Fault, Meter, NO_OVERLOAD, Outcome, fault};
use crate::value::Val::{self, Bool, Double, Int, Quantity, Semver, Str};

functions! { m;
    "quantity", "(string) Quantity", Parse {
        [Str(text)] => Quantity(m.alloc(text.parse::<Amount>().map_err(|error| fault!(m, "{error}"))?)?),
    }
    "isQuantity", "(string) bool", Parse { [Str(text)] => Bool(text.parse::<Amount>().is_ok()) }
    "sign", "(Quantity) int", Unit { [Quantity(amount)] => Int(amount.value.nanos().signum() as i64) }
    "isInteger", "Quantity.() bool", Unit { [Quantity(amount)] => Bool(amount.integer().is_some()) }
    "asInteger", "Quantity.() int", Unit {
        [Quantity(amount)] => Int(amount.integer().ok_or(Fault::Failed("cannot convert value to integer"))?),
    }
    "asApproximateFloat", "Quantity.() double", Unit { [Quantity(amount)] => Double(amount.approximate()) }
    "add", "T: Quantity int: Quantity.(T) Quantity", Unit { [Quantity(a), b] => Quantity(m.alloc(a.plus(amount(b)?))?) }
    "sub", "T: Quantity int: Quantity.(T) Quantity", Unit { [Quantity(a), b] => Quantity(m.alloc(a.minus(amount(b)?))?) }

    "isGreaterThan", "T: Quantity Semver: T.(T) bool", Unit { [a, b] => Bool(compare(m, a, b)?.is_gt()) }
    "isLessThan", "T: Quantity Semver: T.(T) bool", Unit { [a, b] => Bool(compare(m, a, b)?.is_lt()) }
    "compareTo", "T: Quantity Semver: T.(T) int", Unit { [a, b] => Int(compare(m, a, b)? as i64) }

    "semver", "(string) Semver; (string, bool) Semver", Parse {
        [Str(text)] | [Str(text), Bool(false)] => version(m, text).map(|_| Semver(text))?,
        [Str(text), Bool(true)] => Semver(m.alloc_str(&version(m, &normalize(text))?.to_string())?),
    }
    "isSemver", "(string) bool; (string, bool) bool", Parse {
        [Str(text)] | [Str(text), Bool(false)] => Bool(Version::parse(text).is_ok()),
        [Str(text), Bool(true)] => Bool(Version::parse(&normalize(text)).is_ok()),
    }
    "major", "Semver.() int", Unit { [Semver(text)] => Int(version(m, text)?.major as i64) }
    "minor", "Semver.() int", Unit { [Semver(text)] => Int(version(m, text)?.minor as i64) }
    "patch", "Semver.() int", Unit { [Semver(text)] => Int(version(m, text)?.patch as i64) }
}

fn amount(value: Val<'_>) -> Outcome<'_, Amount> {
    match value {
        Quantity(amount) => Ok(*amount),
        Int(units) => Ok(Amount::from_units(units)),
        _ => Err(NO_OVERLOAD),
    }
}

fn compare<'a>(m: &Meter<'a>, a: Val<'a>, b: Val<'a>) -> Outcome<'a, Ordering> {
    match (a, b) {
        (Quantity(a), Quantity(b)) => Ok(a.value.cmp(&b.value)),
        (Semver(a), Semver(b)) => order_of_versions(m, a, b),
        _ => Err(NO_OVERLOAD),
    }
}

fn version<'a>(m: &Meter<'a>, text: &str) -> Outcome<'a, Version> {
    m.work(text.len() / 4)?;
    Version::parse(text).map_err(|error| match text.split('.').nth(2) {
        None => Fault::Failed("No Major.Minor.Patch elements found"),
        Some(_) => fault!(m, "{error}"),
    })
}

pub(crate) fn order_of_versions<'a>(m: &Meter<'a>, a: &str, b: &str) -> Outcome<'a, Ordering> {
    Ok(version(m, a)?.cmp_precedence(&version(m, b)?))
}

/// Drops a leading `v` and leading zeros, and fills in a missing minor or patch number.
fn normalize(text: &str) -> String {
    let mut parts = ["0"; 3];
    for (part, mut given) in parts
        .iter_mut()
        .zip(text.strip_prefix('v').unwrap_or(text).splitn(3, '.'))
    {
        while matches!(given.as_bytes(), [b'0', b'0'..=b'9', ..]) {
            given = &given[1..];
        }
        *part = given;
    }
    parts.join(".")
}
