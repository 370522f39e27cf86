//! Scalars that are encoded as strings: quantities, times and base64. Errors use Go's wording.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use serde_json::Value;

use crate::Quantity;
use crate::quantity::ParseQuantityError;

/// An invalid quantity, time or base64 string.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScalarError {
    #[error(transparent)]
    QuantityFormat(ParseQuantityError),
    #[error("unable to parse numeric part of quantity")]
    QuantityNumber,
    #[error("unable to parse quantity's suffix")]
    QuantitySuffix,
    #[error("illegal base64 data at input byte {offset}")]
    Base64 { offset: usize },
    #[error("parsing time {text:?} as {layout:?}: cannot parse {rest:?} as {element:?}")]
    TimeLayout {
        text: String,
        layout: &'static str,
        rest: String,
        element: &'static str,
    },
    #[error("parsing time {text:?}: {element} out of range")]
    TimeRange { text: String, element: &'static str },
    #[error("parsing time {text:?}: extra text: {rest:?}")]
    TimeExtraText { text: String, rest: String },
}

/// Converts a number as Go writes a `float64`. A whole number has no fraction, so `2.0` becomes the
/// integer 2.
pub fn float(number: f64) -> Value {
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        (number as i64).into()
    } else {
        number.into()
    }
}

/// Rewrites a quantity in its canonical form.
pub(super) fn quantity(text: &str) -> Result<Value, ScalarError> {
    let text = text.trim();
    Quantity::canonical(text)
        .map(Value::String)
        .map_err(|error| {
            // Kubernetes has three different messages for an invalid quantity. Work out which one
            // it would return.
            let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
            let suffix = unsigned.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
            let number = &unsigned[..unsigned.len() - suffix.len()];
            let exponent = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
            let digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
            if number.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
                ScalarError::QuantityFormat(error)
            } else if number.matches('.').count() > 1 || number == "." {
                ScalarError::QuantityNumber
            } else {
                ScalarError::QuantitySuffix
            }
        })
}

/// Matches Go's `base64.StdEncoding`, which requires padding, skips line breaks and accepts nonzero
/// trailing bits.
const GO_BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::RequireCanonical),
);

/// Validates base64 and re-encodes it without line breaks.
pub(super) fn base64(text: &str) -> Result<Value, ScalarError> {
    let joined: String;
    let compact = if text.contains(['\r', '\n']) {
        joined = text.replace(['\r', '\n'], "");
        &joined
    } else {
        text
    };
    match GO_BASE64.decode(compact) {
        Ok(bytes) => Ok(Value::String(GO_BASE64.encode(bytes))),
        Err(_) => Err(ScalarError::Base64 {
            offset: corrupt_byte(text),
        }),
    }
}

/// Returns the offset that Go's decoder reports: the first invalid byte, or the start of a
/// truncated final group.
fn corrupt_byte(text: &str) -> usize {
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/';
    let mut bytes = text
        .bytes()
        .enumerate()
        .filter(|(_, byte)| !matches!(byte, b'\r' | b'\n'));
    loop {
        for place in 0..4 {
            match bytes.next() {
                None => return text.len() - place,
                Some((_, byte)) if is_digit(byte) => {}
                Some((at, b'=')) if place < 2 => return at,
                Some((_, b'=')) if place == 2 => {
                    return match bytes.next() {
                        None => text.len(),
                        Some((_, b'=')) => bytes.next().map_or(text.len(), |(at, _)| at),
                        Some((at, _)) => at,
                    };
                }
                Some((_, b'=')) => return bytes.next().map_or(text.len(), |(at, _)| at),
                Some((at, _)) => return at,
            }
        }
    }
}

const RFC3339: &str = "2006-01-02T15:04:05Z07:00";
const RFC3339_MICRO: &str = "2006-01-02T15:04:05.000000Z07:00";
/// The length of a time with microsecond precision, excluding its zone.
const MICRO_LENGTH: usize = "2006-01-02T15:04:05.000000".len();
/// Go's zero time.
const ZERO_TIME: DateTime = date(1, 1, 1).at(0, 0, 0, 0);

/// Normalizes a `metav1.Time` by truncating it to seconds and converting it to UTC.
pub(super) fn time(text: &str) -> Result<Value, ScalarError> {
    let time = read_time(text, RFC3339, Fraction::Any)?;
    // A valid time of this length has neither a fraction nor an offset, so it is canonical.
    if time.is_some() && text.len() == "2006-01-02T15:04:05Z".len() {
        return Ok(text.into());
    }
    Ok(time.map_or(Value::Null, |time| {
        Value::String(format!("{}Z", without_fraction(time)))
    }))
}

/// Normalizes a `metav1.MicroTime` to UTC with exactly six fractional digits.
pub(super) fn micro_time(text: &str) -> Result<Value, ScalarError> {
    let time = read_time(text, RFC3339_MICRO, Fraction::Micro)?;
    Ok(time.map_or(Value::Null, |time| Value::String(format!("{time:.6}Z"))))
}

fn without_fraction(time: DateTime) -> DateTime {
    time.date().at(time.hour(), time.minute(), time.second(), 0)
}

/// The fraction that may follow the seconds.
#[derive(Clone, Copy)]
enum Fraction {
    Any,
    Micro,
}

enum TimeError {
    Shape { at: usize, element: &'static str },
    Range(&'static str),
    Extra { at: usize },
}

/// Parses a time like Go's `time.Parse` and converts it to UTC. Only the years 0 to 9999 are valid.
/// Returns `None` for Go's zero time.
fn read_time(
    text: &str,
    layout: &'static str,
    fraction: Fraction,
) -> Result<Option<DateTime>, ScalarError> {
    let out_of_range = |element: &'static str| ScalarError::TimeRange {
        text: text.to_owned(),
        element,
    };
    match scan_time(text.as_bytes(), fraction) {
        Ok(()) => {
            let time = utc(text).ok_or_else(|| out_of_range("day"))?;
            Ok(Some(time).filter(|time| *time != ZERO_TIME))
        }
        Err(TimeError::Shape { at, element }) => Err(ScalarError::TimeLayout {
            text: text.to_owned(),
            layout,
            rest: text[at..].to_owned(),
            element,
        }),
        Err(TimeError::Range(element)) => Err(out_of_range(element)),
        Err(TimeError::Extra { at }) => Err(ScalarError::TimeExtraText {
            text: text.to_owned(),
            rest: text[at..].to_owned(),
        }),
    }
}

/// Converts a well-formed time to UTC. The range of `jiff::Timestamp` ends a day too early for
/// this, because clients write 9999-12-31 to mean "never".
fn utc(text: &str) -> Option<DateTime> {
    let (local, offset) = if let Some(local) = text.strip_suffix('Z') {
        (local, SignedDuration::ZERO)
    } else {
        let (local, zone) = text.split_at_checked(text.len().checked_sub(6)?)?;
        let minutes = zone[1..3].parse::<i64>().ok()? * 60 + zone[4..].parse::<i64>().ok()?;
        (
            local,
            SignedDuration::from_mins(if zone.starts_with('-') {
                -minutes
            } else {
                minutes
            }),
        )
    };
    // Go accepts any number of fractional digits, but nothing finer than a microsecond is ever
    // written.
    let local = local.get(..MICRO_LENGTH).unwrap_or(local);
    let time = local.parse::<DateTime>().ok()?;
    let time = if offset.is_zero() {
        time
    } else {
        time.checked_sub(offset).ok()?
    };
    (time.year() >= 0).then_some(time)
}

/// Checks the input against the layout. Offsets in errors are character boundaries, because
/// everything before them is ASCII.
fn scan_time(bytes: &[u8], fraction: Fraction) -> Result<(), TimeError> {
    const PARTS: [(&str, usize, &str, u32, u32, &str); 6] = [
        ("", 4, "2006", 0, 9999, "year"),
        ("-", 2, "01", 1, 12, "month"),
        ("-", 2, "02", 1, 31, "day"),
        ("T", 2, "15", 0, 23, "hour"),
        (":", 2, "04", 0, 59, "minute"),
        (":", 2, "05", 0, 59, "second"),
    ];
    let mut at = 0;
    for (separator, width, element, least, most, name) in PARTS {
        if !bytes[at..].starts_with(separator.as_bytes()) {
            return Err(TimeError::Shape {
                at,
                element: separator,
            });
        }
        at += separator.len();
        let number = digits(bytes, at, width).ok_or(TimeError::Shape { at, element })?;
        if !(least..=most).contains(&number) {
            return Err(TimeError::Range(name));
        }
        at += width;
    }
    // Go also accepts a comma before the fraction.
    let has_fraction = matches!(bytes.get(at), Some(b'.' | b','));
    match fraction {
        Fraction::Micro if has_fraction && digits(bytes, at + 1, 6).is_some() => at += 7,
        Fraction::Micro => {
            return Err(TimeError::Shape {
                at,
                element: ".000000",
            });
        }
        Fraction::Any if has_fraction && digits(bytes, at + 1, 1).is_some() => {
            at += 1 + bytes[at + 1..]
                .iter()
                .take_while(|byte| byte.is_ascii_digit())
                .count();
        }
        Fraction::Any => {}
    }
    at += scan_zone(bytes, at)?;
    if at < bytes.len() {
        Err(TimeError::Extra { at })
    } else {
        Ok(())
    }
}

fn scan_zone(bytes: &[u8], at: usize) -> Result<usize, TimeError> {
    let shape = TimeError::Shape {
        at,
        element: "Z07:00",
    };
    match bytes.get(at) {
        Some(b'Z') => Ok(1),
        Some(b'+' | b'-') if bytes.get(at + 3) == Some(&b':') => {
            match (digits(bytes, at + 1, 2), digits(bytes, at + 4, 2)) {
                (Some(hours), Some(minutes)) if hours <= 24 && minutes < 60 => Ok(6),
                (Some(_), Some(_)) => Err(TimeError::Range("time zone offset")),
                _ => Err(shape),
            }
        }
        _ => Err(shape),
    }
}

fn digits(bytes: &[u8], at: usize, width: usize) -> Option<u32> {
    let part = bytes.get(at..at + width)?;
    part.iter().all(u8::is_ascii_digit).then(|| {
        part.iter()
            .fold(0, |n, digit| n * 10 + u32::from(digit - b'0'))
    })
}
