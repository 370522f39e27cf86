//! A quantity together with Kubernetes' internal representation of it: digits times a power of ten,
//! held in 64 bits or as a long decimal.
//!
//! The representation depends on how the quantity was written, and two functions expose it. For
//! example, Kubernetes treats `1536Mi` as an integer, but not `1.5Gi`.

use std::str::FromStr;

use coracle_api::Quantity;

/// The exponent of the smallest representable amount.
const NANO: i32 = -9;
/// The number of decimal digits that always fit into 64 bits.
const DIGITS: usize = 18;
/// The digit limit for an amount with a binary suffix, where each step of the suffix counts as
/// three digits.
const BINARY_DIGITS: usize = 14;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Amount {
    pub(crate) value: Quantity,
    /// The power of ten, from [`NANO`] to [`DIGITS`].
    exponent: i32,
    /// Whether Kubernetes holds the digits as a long decimal.
    is_long: bool,
}

impl FromStr for Amount {
    type Err = <Quantity as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let value = text.parse()?;
        let rest = text.trim_start_matches(['+', '-']).trim_start_matches('0');
        let (number, suffix) = rest.split_at(rest.find(char::is_alphabetic).unwrap_or(rest.len()));
        let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = integer.len().max(1) + fraction.len();
        let position = |suffixes: &[&str]| suffixes.iter().position(|known| *known == suffix);
        let exponent = if let Some(steps) = position(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]) {
            (fraction.is_empty() && digits + 3 * (steps + 1) <= BINARY_DIGITS).then_some(0)
        } else {
            let named = position(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"])
                .map(|steps| NANO + 3 * steps as i32);
            let exponent = named
                .or_else(|| suffix.get(1..)?.parse().ok())
                .filter(|_| digits <= DIGITS);
            exponent
                .map(|exponent| exponent.saturating_sub(fraction.len() as i32))
                .filter(|exponent| *exponent >= NANO)
        };
        Ok(Self {
            value,
            exponent: exponent.unwrap_or(NANO).min(DIGITS as i32),
            is_long: exponent.is_none(),
        })
    }
}

impl Amount {
    pub(crate) fn from_units(units: i64) -> Self {
        Self {
            value: Quantity::from_units(units),
            exponent: 0,
            is_long: false,
        }
    }

    /// Returns the amount if Kubernetes treats it as an integer. The parser caps amounts at
    /// `i64::MAX`, so that value stands for all larger amounts and is excluded.
    pub(crate) fn integer(self) -> Option<i64> {
        Some(self.value.units()).filter(|units| {
            !self.is_long && self.exponent >= 0 && units.unsigned_abs() < i64::MAX.unsigned_abs()
        })
    }

    /// Multiplies the digits by the power of ten. Both are rounded first, so `700m` is not exactly
    /// 0.7.
    pub(crate) fn approximate(self) -> f64 {
        let power = 10_i64.pow(self.exponent.unsigned_abs()) as f64;
        self.digits() as f64
            * if self.exponent < 0 {
                1.0 / power
            } else {
                power
            }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.combined(other, self.value.plus(other.value))
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.combined(other, self.value.minus(other.value))
    }

    fn digits(self) -> i128 {
        self.value.nanos() / 10_i128.pow(self.exponent.abs_diff(NANO))
    }

    /// Determines the representation of a sum or difference. It has the smaller exponent, except
    /// that a zero in 64-bit form is ignored.
    fn combined(self, other: Self, value: Quantity) -> Self {
        let is_long = self.is_long || other.is_long;
        let exponent = match (is_long, self.value.is_zero(), other.value.is_zero()) {
            (false, _, true) => self.exponent,
            (false, true, _) => other.exponent,
            _ => self.exponent.min(other.exponent),
        };
        let sum = Self {
            value,
            exponent,
            is_long,
        };
        Self {
            is_long: is_long || i64::try_from(sum.digits()).is_err(),
            ..sum
        }
    }
}
