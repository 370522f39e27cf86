//! Implements `'%s: %d'.format([..])` as in version 2 of cel-go's string library, which formats
//! numbers for the en-US locale.

use super::convert;
use super::strings::quote;
use crate::meter::{Meter, Outcome, fault};
use crate::value::Val::{
    self, Bool, Bytes, Double, Duration, Int, Map, Null, Str, Timestamp, Uint,
};
use crate::value::{List, child_depth};

/// An invalid format string, or one that does not match its arguments.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("could not parse formatting clause: error while parsing precision")]
    InvalidPrecision,
    #[error("unexpected end of string")]
    UnexpectedEnd,
    #[error("could not parse formatting clause: unrecognized formatting clause \"{0}\"")]
    UnknownClause(char),
    #[error("index {index} out of range")]
    MissingArgument { index: usize },
    #[error("too many arguments supplied to string.format (expected {clauses}, got {arguments})")]
    TooManyArguments { clauses: usize, arguments: usize },
}

enum Segment<'t> {
    Text(&'t str),
    /// The conversion letter and the precision.
    Clause(char, usize),
}

fn next_segment<'t>(rest: &mut &'t str) -> Result<Segment<'t>, FormatError> {
    let Some(clause) = rest.strip_prefix('%') else {
        let text;
        (text, *rest) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
        return Ok(Segment::Text(text));
    };
    let (precision, clause) = match clause.strip_prefix('.') {
        None => (Ok(6), clause),
        Some(digits) => {
            let after = digits.trim_start_matches(|c: char| c.is_ascii_digit());
            (digits[..digits.len() - after.len()].parse::<u8>(), after)
        }
    };
    let precision = precision.map_err(|_| FormatError::InvalidPrecision)?;
    let letter = clause.chars().next().ok_or(FormatError::UnexpectedEnd)?;
    *rest = &clause[letter.len_utf8()..];
    match letter {
        '%' => Ok(Segment::Text("%")),
        's' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o' => {
            Ok(Segment::Clause(letter, precision.into()))
        }
        _ => Err(FormatError::UnknownClause(letter)),
    }
}

/// Checks that a constant format string is valid and has one clause per argument.
pub(crate) fn check(mut text: &str, arguments: usize) -> Result<(), FormatError> {
    let mut clauses = 0;
    while !text.is_empty() {
        clauses += usize::from(matches!(next_segment(&mut text)?, Segment::Clause(..)));
        if clauses > arguments {
            return Err(FormatError::MissingArgument { index: arguments });
        }
    }
    if clauses < arguments {
        return Err(FormatError::TooManyArguments { clauses, arguments });
    }
    Ok(())
}

pub(super) fn format<'a>(m: &Meter<'a>, mut text: &str, list: List<'a>) -> Outcome<'a> {
    let mut out = String::new();
    let mut arguments = list.iter(m);
    while !text.is_empty() {
        match next_segment(&mut text).map_err(|error| fault!(m, "{error}"))? {
            Segment::Text(text) => out.push_str(text),
            Segment::Clause(letter, precision) => {
                let value = arguments
                    .next()
                    .ok_or_else(|| fault!(m, "index {} out of range", list.len()))??;
                m.work(value.steps() * 8)?;
                let written = clause(m, letter, precision, value)?;
                m.reserve(written.len())?;
                out.push_str(&written);
            }
        }
    }
    m.string(&out)
}

fn clause<'a>(
    m: &Meter<'a>,
    letter: char,
    precision: usize,
    value: Val<'a>,
) -> Outcome<'a, String> {
    Ok(match (letter, value) {
        ('s', _) => plain(m, value, 0)?,
        ('X', _) => clause(m, 'x', 0, value)?.to_ascii_uppercase(),
        ('d' | 'b' | 'x' | 'o', Int(number)) => {
            format!(
                "{}{}",
                if number < 0 { "-" } else { "" },
                clause(m, letter, 0, Uint(number.unsigned_abs()))?
            )
        }
        ('d', Uint(number)) => number.to_string(),
        ('b', Uint(number)) => format!("{number:b}"),
        ('o', Uint(number)) => format!("{number:o}"),
        ('x', Uint(number)) => format!("{number:x}"),
        ('b', Bool(value)) => u8::from(value).to_string(),
        ('x', Str(text)) => clause(m, 'x', 0, Bytes(text.as_bytes()))?,
        ('x', Bytes(bytes)) => hex::encode(bytes),
        ('f' | 'e', Str(name @ ("NaN" | "Infinity" | "-Infinity"))) => {
            name.replace("Infinity", "∞")
        }
        ('f' | 'e', Double(number)) if !number.is_finite() => {
            number.to_string().replace("inf", "∞")
        }
        ('f', Double(number)) => {
            let mut text = format!("{number:.precision$}");
            // Insert thousands separators from the right, so that the remaining offsets stay valid.
            let whole =
                usize::from(number.is_sign_negative()) + 1..=text.find('.').unwrap_or(text.len());
            whole
                .rev()
                .step_by(3)
                .skip(1)
                .for_each(|at| text.insert(at, ','));
            text
        }
        ('e', Double(number)) => {
            let text = format!("{number:.precision$e}");
            let (digits, exponent) = text.split_once('e').unwrap_or_default();
            let (sign, exponent) = exponent
                .strip_prefix('-')
                .map_or(("", exponent), |exponent| ("⁻", exponent));
            let raise = |digit: u8| "⁰¹²³⁴⁵⁶⁷⁸⁹".chars().nth(usize::from(digit - b'0'));
            let exponent: String = format!("{exponent:0>2}")
                .bytes()
                .filter_map(raise)
                .collect();
            format!("{digits}×10{sign}{exponent}")
        }
        _ => {
            let rule = match letter {
                'd' => "decimal clause can only be used on integers",
                'f' => "fixed-point clause can only be used on doubles",
                'e' => "scientific clause can only be used on doubles",
                'b' => "only integers and bools can be formatted as binary",
                'o' => "octal clause can only be used on integers",
                _ => "only integers, byte buffers, and strings can be formatted as hex",
            };
            return Err(fault!(
                m,
                "error during formatting: {rule}, was given {}",
                value.type_name()
            ));
        }
    })
}

/// Formats a value for `%s`. Inside a list or map, a value is written as a literal.
fn plain<'a>(m: &Meter<'a>, value: Val<'a>, depth: usize) -> Outcome<'a, String> {
    let text = match value {
        Null => "null".to_owned(),
        Val::Type(name) => name.to_owned(),
        Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Val::List(list) => {
            let items = list
                .iter(m)
                .map(|item| plain(m, item?, child_depth(depth)?));
            format!("[{}]", items.collect::<Result<Vec<_>, _>>()?.join(", "))
        }
        Map(map) => {
            let mut entries = Vec::new();
            for (key, value) in map.entries(m)? {
                entries.push(format!(
                    "{}:{}",
                    plain(m, key, 1)?,
                    plain(m, value, child_depth(depth)?)?
                ));
            }
            format!("{{{}}}", entries.join(", "))
        }
        _ => convert::text(value)
            .ok_or_else(|| {
                fault!(
                    m,
                    "error during formatting: no formatting function for {}",
                    value.type_name()
                )
            })?
            .into_owned(),
    };
    m.reserve(size_of::<String>() + text.len())?;
    Ok(match value {
        _ if depth == 0 => text,
        Double(number) if number.is_finite() => format!("{number:.6}"),
        Str(_) | Double(_) => quote(&text),
        Bytes(_) => format!("b{}", quote(&text)),
        Timestamp(..) => format!("timestamp(\"{text}\")"),
        Duration(_) => format!("duration(\"{text}\")"),
        _ => text,
    })
}
