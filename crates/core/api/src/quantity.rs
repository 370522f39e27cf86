//! `resource.Quantity`: amounts such as `500m`, `512Mi`, `1e3`.
//!
//! Source of the rules:
//! <https://kubernetes.io/docs/reference/kubernetes-api/common-definitions/quantity/>.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

/// An amount between -2^63 and 2^63 whole units, with a precision of one billionth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Quantity {
    nanos: i128,
}

/// An error for a string that is not a valid quantity. The message matches that of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
)]
pub struct ParseQuantityError;

const NANO: i128 = 1_000_000_000;

impl Quantity {
    /// The quantity 0.
    pub const ZERO: Self = Self { nanos: 0 };

    /// Creates a quantity from whole units, such as bytes, cores or pods.
    pub const fn from_units(units: i64) -> Self {
        Self {
            nanos: units as i128 * NANO,
        }
    }

    /// Creates a quantity from thousandths of a unit, such as millicores.
    pub const fn from_millis(millis: i64) -> Self {
        Self {
            nanos: millis as i128 * (NANO / 1000),
        }
    }

    /// Returns the amount in whole units, rounded up.
    pub fn units(self) -> i64 {
        clamp(div_ceil(self.nanos, NANO))
    }

    /// Returns the amount in thousandths, rounded up.
    pub fn millis(self) -> i64 {
        clamp(div_ceil(self.nanos, NANO / 1000))
    }

    /// Returns the exact amount in billionths.
    pub const fn nanos(self) -> i128 {
        self.nanos
    }

    /// Whether the amount is below zero.
    pub const fn is_negative(self) -> bool {
        self.nanos < 0
    }

    /// Whether the amount is zero.
    pub const fn is_zero(self) -> bool {
        self.nanos == 0
    }

    /// Adds two quantities, saturating on overflow.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            nanos: self.nanos.saturating_add(other.nanos),
        }
    }

    /// Subtracts a quantity, saturating on overflow.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            nanos: self.nanos.saturating_sub(other.nanos),
        }
    }

    /// Returns the larger of two quantities.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Ord::max(self, other)
    }

    /// Rewrites a quantity as Kubernetes stores it: the same suffix family with the largest suffix
    /// that leaves a whole number. `1000m` becomes `1`, and `1024Mi` becomes `1Gi`.
    pub fn canonical(text: &str) -> Result<String, ParseQuantityError> {
        let quantity: Self = text.parse()?;
        let suffix =
            text.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
        Ok(if suffix.ends_with('i') {
            quantity.format_binary()
        // A lone `E` is the suffix for exa, not an exponent.
        } else if suffix.starts_with(['e', 'E']) && suffix.len() > 1 {
            quantity.format_exponent()
        } else {
            quantity.format_decimal()
        })
    }

    /// Parses a JSON string or number as a quantity.
    pub fn of(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => text.parse().ok(),
            Value::Number(number) => number.to_string().parse().ok(),
            _ => None,
        }
    }

    /// Returns the amount in units as a float, for computing ratios.
    pub fn as_f64(self) -> f64 {
        self.nanos as f64 / NANO as f64
    }

    /// Formats the quantity canonically, with a binary suffix if `model` has one and the amount
    /// allows it.
    pub fn written_like(self, model: &Value) -> String {
        let is_binary = model.as_str().is_some_and(|text| text.ends_with('i'))
            && self.nanos % (1024 * NANO) == 0;
        if is_binary {
            self.format_binary()
        } else {
            self.format_decimal()
        }
    }

    fn format_binary(self) -> String {
        // Fractions and amounts below 1Ki have no binary suffix.
        if self.nanos % NANO != 0 || self.nanos.abs() < 1024 * NANO {
            return self.format_decimal();
        }
        let mut number = self.nanos / NANO;
        let mut index = 0;
        while number != 0 && number % 1024 == 0 && index < 6 {
            number /= 1024;
            index += 1;
        }
        format!(
            "{number}{}",
            ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"][index]
        )
    }

    fn format_decimal(self) -> String {
        if self.nanos == 0 {
            return "0".into();
        }
        let suffixes = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
        let (number, index) = self.largest_power_of_thousand();
        format!("{number}{}", suffixes[index])
    }

    fn format_exponent(self) -> String {
        if self.nanos == 0 {
            return "0".into();
        }
        let (number, index) = self.largest_power_of_thousand();
        let exponent = index as i32 * 3 - 9;
        if exponent == 0 {
            number.to_string()
        } else {
            format!("{number}e{exponent}")
        }
    }

    fn largest_power_of_thousand(self) -> (i128, usize) {
        let mut number = self.nanos;
        let mut index = 0;
        while number % 1000 == 0 && index < 9 {
            number /= 1000;
            index += 1;
        }
        (number, index)
    }
}

fn div_ceil(number: i128, by: i128) -> i128 {
    number.div_euclid(by) + i128::from(number.rem_euclid(by) != 0)
}

fn clamp(number: i128) -> i64 {
    i64::try_from(number).unwrap_or(if number < 0 { i64::MIN } else { i64::MAX })
}

impl FromStr for Quantity {
    type Err = ParseQuantityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (negative, rest) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            _ => (false, text),
        };
        let end = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let (digits, suffix) = rest.split_at(end);
        let (integer, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        if (integer.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(ParseQuantityError);
        }
        let scale = Scale::of(suffix).ok_or(ParseQuantityError)?;
        let mantissa = format!("{integer}{fraction}");
        let mantissa: i128 = mantissa.trim_start_matches('0').parse().or_else(
            |error: std::num::ParseIntError| {
                if *error.kind() == std::num::IntErrorKind::Empty {
                    Ok(0)
                } else {
                    Err(ParseQuantityError)
                }
            },
        )?;
        let decimals = i32::try_from(fraction.len()).map_err(|_| ParseQuantityError)?;
        // As in Kubernetes, cap amounts that are too large and round excess precision away from
        // zero.
        let limit = i128::from(i64::MAX) * NANO;
        let nanos = scale.nanos(mantissa, decimals).min(limit);
        Ok(Self {
            nanos: if negative { -nanos } else { nanos },
        })
    }
}

/// The factor that a suffix stands for: `multiplier` times ten to the power of `exponent`.
#[derive(Clone, Copy)]
struct Scale {
    multiplier: i128,
    exponent: i32,
}

impl Scale {
    fn of(suffix: &str) -> Option<Self> {
        let binary = |power: u32| Self {
            multiplier: 1024_i128.pow(power),
            exponent: 0,
        };
        let decimal = |exponent: i32| Self {
            multiplier: 1,
            exponent,
        };
        Some(match suffix {
            "" => decimal(0),
            "n" => decimal(-9),
            "u" => decimal(-6),
            "m" => decimal(-3),
            "k" => decimal(3),
            "M" => decimal(6),
            "G" => decimal(9),
            "T" => decimal(12),
            "P" => decimal(15),
            "E" => decimal(18),
            "Ki" => binary(1),
            "Mi" => binary(2),
            "Gi" => binary(3),
            "Ti" => binary(4),
            "Pi" => binary(5),
            "Ei" => binary(6),
            _ => {
                let exponent: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
                if exponent.unsigned_abs() > i128::MAX.ilog10() {
                    return None;
                }
                decimal(exponent)
            }
        })
    }

    /// Scales a non-negative number, whose last `decimals` digits are its fraction, to billionths.
    /// The result is rounded up, and saturates.
    fn nanos(self, mantissa: i128, decimals: i32) -> i128 {
        let shift = (self.exponent + 9).saturating_sub(decimals);
        // Long multiplication of the digits below a billionth. Multiplying the whole mantissa first
        // could overflow although the result is small.
        let mut integer = mantissa;
        let mut carry = 0;
        for _ in shift..0 {
            carry = div_ceil(carry + integer % 10 * self.multiplier, 10);
            integer /= 10;
        }
        integer
            .saturating_mul(10_i128.saturating_pow(shift.max(0).unsigned_abs()))
            .saturating_mul(self.multiplier)
            .saturating_add(carry)
    }
}

/// Formats the quantity in its canonical decimal form.
impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.format_decimal())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_read_and_rewritten_as_kubernetes_does() {
        for (text, canonical) in [
            ("500m", "500m"),
            ("1000m", "1"),
            ("512Mi", "512Mi"),
            ("1024Mi", "1Gi"),
            ("0.5", "500m"),
            ("1e3", "1e3"),
            ("128974848", "128974848"),
            ("129e6", "129e6"),
            ("129M", "129M"),
            ("123Mi", "123Mi"),
            ("0", "0"),
            ("0Mi", "0"),
            ("100Ki", "100Ki"),
            ("1.5Gi", "1536Mi"),
            ("-1", "-1"),
            ("2000k", "2M"),
        ] {
            assert_eq!(
                Quantity::canonical(text).as_deref(),
                Ok(canonical),
                "{text}"
            );
        }
        for text in ["", "1x", "Mi", "1.2.3", "one", "1 Mi", "1mm"] {
            assert_eq!(text.parse::<Quantity>(), Err(ParseQuantityError), "{text}");
        }
        assert_eq!("1500m".parse::<Quantity>().unwrap().units(), 2);
        assert_eq!("512Mi".parse::<Quantity>().unwrap().units(), 512 << 20);
    }

    #[test]
    fn a_long_fraction_is_rounded_up_and_only_a_large_amount_is_capped() {
        let limit = i128::from(i64::MAX) * NANO;
        for (text, nanos) in [
            ("1.000000000000Ei", (1 << 60) * NANO),
            ("1.500000000000000000000000000000000000Ei", (3 << 59) * NANO),
            ("1.000000000000000000000000000001Ei", (1 << 60) * NANO + 1),
            ("0.3333333333333333333333333333333", 333_333_334),
            ("-0.3333333333333333333333333333333", -333_333_334),
            ("0.00000000000000000000000000000001e32", NANO),
            ("1e-38", 1),
            ("0e38", 0),
            ("1e38", limit),
            ("8.000000000000Ei", limit),
            ("99999999999999999999999999.999999999999Ei", limit),
        ] {
            assert_eq!(text.parse().map(Quantity::nanos), Ok(nanos), "{text}");
        }
    }
}
