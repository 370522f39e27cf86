//! String and regular expression functions. Indexes count code points.

use regex::Regex;

use super::printf;
use crate::Pattern;
use crate::compare::position;
use crate::meter::{BYTES_PER_STEP, Meter, NO_OVERLOAD, Outcome, fault};
use crate::value::Val::{self, Bool, Int, List, Str};

const SEARCH: &str = "string.(string) int; string.(string, int) int; list(A).(A) int";

functions! { m;
    "contains", "string.(string) bool", Contains { [Str(text), Str(part)] => Bool(text.contains(part)) }
    "startsWith", "string.(string) bool", Affix { [Str(text), Str(part)] => Bool(text.starts_with(part)) }
    "endsWith", "string.(string) bool", Affix { [Str(text), Str(part)] => Bool(text.ends_with(part)) }
    "lowerAscii", "string.() string", Copy { [Str(text)] => m.string(&text.to_ascii_lowercase())? }
    "upperAscii", "string.() string", Copy { [Str(text)] => m.string(&text.to_ascii_uppercase())? }
    "trim", "string.() string", Copy { [Str(text)] => Str(text.trim()) }
    "charAt", "string.(int) string", Unit {
        [Str(text), Int(index)] => {
            let rest = &text[offset(m, text, index)?..];
            Str(&rest[..rest.ceil_char_boundary(1)])
        },
    }
    "substring", "string.(int) string; string.(int, int) string", Copy {
        [Str(text), Int(start)] => Str(&text[offset(m, text, start)?..]),
        [Str(text), Int(start), Int(end)] if start <= end => Str(&text[offset(m, text, start)?..offset(m, text, end)?]),
        [Str(_), Int(start), Int(end)] => Err(fault!(m, "invalid substring range. start: {start}, end: {end}"))?,
    }
    "indexOf", SEARCH, Traverse {
        [Str(text), Str(part)] => index(text, text.find(part)),
        // Kubernetes 1.34 finds the empty string at every offset, even beyond the end.
        [Str(_), Str(""), Int(from)] => Int(from),
        [Str(text), Str(_), Int(from)] if from > Str(text).size() as i64 => Int(-1),
        [Str(text), Str(part), Int(from)] => {
            let start = offset(m, text, from)?;
            index(text, text[start..].find(part).map(|found| start + found))
        },
        [List(list), item] => Int(position(m, &mut list.iter(m), item)?.map_or(-1, |index| index as i64)),
    }
    "lastIndexOf", SEARCH, Traverse {
        [Str(text), Str(part)] => index(text, text.rfind(part)),
        [Str(_), Str(""), Int(from)] => Int(from),
        [Str(text), Str(_), Int(from)] if from >= Str(text).size() as i64 => Int(-1),
        [Str(text), Str(part), Int(from)] => {
            index(text, text[..text.floor_char_boundary(offset(m, text, from)? + part.len())].rfind(part))
        },
        [List(list), item] => Int(position(m, &mut list.iter(m).rev(), item)?.map_or(-1, |back| (list.len() - 1 - back) as i64)),
    }
    "replace", "string.(string, string) string; string.(string, string, int) string", Replace {
        [Str(text), Str(old), Str(new), ref count @ ..] => {
            let count = text.matches(old).take(limit(count)?).count();
            m.fits(count.saturating_mul(new.len()))?;
            m.string(&text.replacen(old, new, count))?
        },
    }
    "split", "string.(string) list(string); string.(string, int) list(string)", Split {
        [Str(text), Str(separator), ref count @ ..] => {
            // Unlike Go, Rust also matches an empty separator before the first character and after
            // the last.
            let parts = text.splitn(limit(count)?.saturating_add(usize::from(separator.is_empty())), separator);
            let parts = parts.skip(usize::from(separator.is_empty())).filter(|part| !part.is_empty() || !separator.is_empty());
            m.list(&m.gather(&mut parts.map(|part| Ok(Str(part))))?)?
        },
    }
    "join", "list(string).() string; list(string).(string) string", Join {
        [List(list)] => join(m, list, "")?,
        [List(list), Str(separator)] => join(m, list, separator)?,
    }
    "format", "string.(list(dyn)) string", Parse { [Str(text), List(arguments)] => printf::format(m, text, arguments)? }
    "strings.quote", "(string) string", Quote { [Str(text)] => m.string(&quote(text))? }
    "jsonpatch.escapeKey", "(string) string", Copy { [Str(key)] => m.string(&key.replace('~', "~0").replace('/', "~1"))? }

    "matches", "string.(string) bool; (string, string) bool", Match {
        [Str(text), pattern] => search(m, text, pattern, &|regex| Ok(Bool(regex.is_match(text))))?,
    }
    "find", "string.(string) string", Find {
        [Str(text), pattern] => search(m, text, pattern, &|regex| Ok(Str(regex.find(text).map_or("", |found| found.as_str()))))?,
    }
    "findAll", "string.(string) list(string); string.(string, int) list(string)", Find {
        [Str(text), pattern, ref count @ ..] => search(m, text, pattern, &|regex| {
            // Each search may read to the end of the string.
            let all = regex.find_iter(text).take(limit(count)?);
            let mut all = all.map(|found| m.work(Str(&text[found.start()..]).steps()).map(|()| Str(found.as_str())));
            m.list(&m.gather(&mut all)?)
        })?,
    }
}

/// Converts a code point index to a byte offset. The index may equal the length.
fn offset<'a>(m: &Meter<'a>, text: &str, index: i64) -> Outcome<'a, usize> {
    let mut starts = text.char_indices().map(|(at, _)| at).chain([text.len()]);
    usize::try_from(index)
        .ok()
        .and_then(|index| starts.nth(index))
        .ok_or_else(|| fault!(m, "index out of range: {index}"))
}

fn index(text: &str, offset: Option<usize>) -> Val<'static> {
    Int(offset.map_or(-1, |offset| text[..offset].chars().count() as i64))
}

/// Reads an optional last argument that limits a count. A negative value means no limit.
fn limit(argument: &[Val<'_>]) -> Outcome<'static, usize> {
    match *argument {
        [] => Ok(usize::MAX),
        [Int(count)] => Ok(usize::try_from(count).unwrap_or(usize::MAX)),
        _ => Err(NO_OVERLOAD),
    }
}

fn join<'a>(m: &Meter<'a>, list: crate::value::List<'a>, separator: &str) -> Outcome<'a> {
    let mut joined = String::new();
    for (index, item) in list.iter(m).enumerate() {
        let Str(text) = item? else {
            return Err(NO_OVERLOAD);
        };
        m.work((separator.len() + text.len()) / BYTES_PER_STEP)?;
        joined.extend([if index == 0 { "" } else { separator }, text]);
        m.fits(joined.len())?;
    }
    m.string(&joined)
}

pub(super) fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(c) {
            Some(index) => quoted.extend(["\\", &"abfnrtv\\\""[index..=index]]),
            None => quoted.push(c),
        }
    }
    quoted + "\""
}

fn search<'a>(
    m: &Meter<'a>,
    text: &str,
    pattern: Val<'a>,
    run: &dyn Fn(&Regex) -> Outcome<'a>,
) -> Outcome<'a> {
    let computed;
    let pattern = match pattern {
        Val::Pattern(pattern) => pattern,
        Str(source) => {
            // A pattern that is not constant is compiled on every call. One step corresponds to a
            // few dozen nanoseconds of compiling.
            m.work(500 + crate::pattern::weight_of_text(source).saturating_mul(16))?;
            computed =
                Pattern::new(source).map_err(|message| fault!(m, "Illegal regex: {message}"))?;
            m.work(computed.weight * 8)?;
            &computed
        }
        _ => return Err(NO_OVERLOAD),
    };
    m.work(text.len().saturating_mul(pattern.positions) / BYTES_PER_STEP)?;
    run(pattern
        .regex()
        .ok_or_else(|| fault!(m, "Illegal regex: {}", pattern.source()))?)
}
