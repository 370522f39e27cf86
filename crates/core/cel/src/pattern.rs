//! Regular expressions in Go's syntax, implemented with the `regex` crate.
//!
//! The two syntaxes differ in details that published schemas rely on. In Go, `\d`, `\w`, `\s` and
//! `\b` are ASCII-only, a brace without a count is a literal, and classes support neither nesting
//! nor set operations. This module translates those details.

use std::fmt::Write as _;
use std::sync::OnceLock;

use regex::{Regex, RegexBuilder};
use regex_syntax::hir::{Class, Hir, HirKind};

/// The maximum length of a pattern in bytes.
const LENGTH_MAX: usize = 64 << 10;
/// The maximum number of character ranges in a pattern once repetitions are expanded.
/// `[\p{L}\p{N}]{1,256}` has about 200,000.
pub(crate) const WEIGHT_MAX: usize = 500_000;
/// The maximum repetition count, as in Go. Nested counts multiply.
const COUNT_MAX: u32 = 1000;
/// The maximum nesting depth of groups, repetitions and classes. The compiler in `regex` is
/// recursive.
const DEPTH_MAX: u32 = 64;

/// An invalid regular expression, with Go's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {reason}: `{pattern}`")]
pub struct PatternError {
    reason: &'static str,
    pattern: String,
}

/// A valid regular expression. It is compiled on the first search, so an unused pattern only stores
/// its source.
#[derive(Debug)]
pub struct Pattern {
    source: Box<str>,
    /// The number of character ranges, which determines the compile time.
    pub(crate) weight: usize,
    /// The number of positions, which determines the worst-case search time per byte.
    pub(crate) positions: usize,
    compiled: OnceLock<Option<Regex>>,
}

impl Pattern {
    /// Validates a pattern.
    pub fn new(source: &str) -> Result<Self, PatternError> {
        let error = |reason: &'static str| PatternError {
            reason,
            pattern: source.to_owned(),
        };
        // Parsing can itself be expensive, so estimate the weight from the source first.
        if source.len() > LENGTH_MAX || weight_of_text(source) > WEIGHT_MAX {
            return Err(error("expression too large"));
        }
        let mut parser = regex_syntax::ParserBuilder::new()
            .nest_limit(DEPTH_MAX)
            .build();
        let tree = parser
            .parse(&translate(source).map_err(error)?)
            .map_err(|cause| error(reason(&cause)))?;
        if nested_count(&tree) > COUNT_MAX {
            return Err(error("invalid repeat count"));
        }
        let weight = measure(&tree, true).max(weight_of_text(source));
        let positions = measure(&tree, false);
        if weight > WEIGHT_MAX {
            return Err(error("expression too large"));
        }
        Ok(Self {
            source: source.into(),
            weight,
            positions,
            compiled: OnceLock::new(),
        })
    }

    /// The source that was passed to [`Pattern::new`].
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Whether the pattern matches anywhere in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex().is_some_and(|regex| regex.is_match(text))
    }

    /// Returns the compiled regex. This is never `None` in practice, because `new` has parsed the
    /// same source and the weight limit replaces the library's size limit.
    pub(crate) fn regex(&self) -> Option<&Regex> {
        let compile = || {
            RegexBuilder::new(&translate(&self.source).ok()?)
                .size_limit(usize::MAX)
                .build()
                .ok()
        };
        self.compiled.get_or_init(compile).as_ref()
    }
}

/// Estimates the parser's work, in units of weight, from the source alone. The parser expands each
/// Unicode class, and with the `i` flag it visits every character of a large class.
pub(crate) fn weight_of_text(source: &str) -> usize {
    let count = |parts: &[&str]| {
        parts
            .iter()
            .map(|part| source.matches(part).count())
            .sum::<usize>()
    };
    let unicode = count(&["\\p", "\\P"]);
    let folds_case = source
        .split("(?")
        .skip(1)
        .any(|flags| flags.trim_start_matches(['m', 's', 'U']).starts_with('i'));
    let wide = || {
        let ranges = source
            .split('-')
            .skip(1)
            .filter(|end| end.starts_with(|c: char| !c.is_ascii()))
            .count();
        unicode + ranges + count(&["\\D", "\\S", "\\W", "[:^", "-\\x{"])
    };
    source.len() + unicode * 1000 + if folds_case { wide() * 20_000 } else { 0 }
}

fn reason(error: &regex_syntax::Error) -> &'static str {
    use regex_syntax::ast::ErrorKind;
    let regex_syntax::Error::Parse(error) = error else {
        return "invalid character class range";
    };
    match error.kind() {
        ErrorKind::GroupUnclosed => "missing closing )",
        ErrorKind::GroupUnopened => "unexpected )",
        ErrorKind::ClassRangeInvalid | ErrorKind::ClassRangeLiteral => {
            "invalid character class range"
        }
        ErrorKind::RepetitionMissing => "missing argument to repetition operator",
        ErrorKind::RepetitionCountInvalid => "invalid repeat count",
        ErrorKind::NestLimitExceeded(_) => "expression nests too deeply",
        _ => "invalid or unsupported Perl syntax",
    }
}

fn measure(tree: &Hir, counts_ranges: bool) -> usize {
    let parts = tree.kind().subs().iter().fold(0, |sum: usize, part| {
        sum.saturating_add(measure(part, counts_ranges))
    });
    match tree.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Unicode(class)) if counts_ranges => class.ranges().len(),
        HirKind::Repetition(repetition) => {
            parts.saturating_mul(repetition.max.unwrap_or(repetition.min).max(1) as usize)
        }
        _ => parts.max(1),
    }
}

/// Returns the largest product of the counts of nested repetitions.
fn nested_count(tree: &Hir) -> u32 {
    let parts = tree.kind().subs().iter();
    let inner = parts.map(nested_count).max().unwrap_or(1);
    match tree.kind() {
        HirKind::Repetition(repetition) => {
            inner.saturating_mul(repetition.max.unwrap_or(repetition.min).max(1))
        }
        _ => inner,
    }
}

fn literal(c: char, out: &mut String) {
    if regex_syntax::is_meta_character(c) {
        out.push('\\');
    }
    out.push(c);
}

fn take(rest: &mut &str) -> Option<char> {
    let first = rest.chars().next()?;
    *rest = &rest[first.len_utf8()..];
    Some(first)
}

fn copy(length: usize, rest: &mut &str, out: &mut String) {
    out.push_str(&rest[..length]);
    *rest = &rest[length..];
}

fn translate(mut rest: &str) -> Result<String, &'static str> {
    let mut out = String::with_capacity(rest.len());
    while let Some(c) = take(&mut rest) {
        match c {
            '\\' if rest.starts_with('Q') => {
                let (quoted, after) = rest[1..].split_once("\\E").unwrap_or((&rest[1..], ""));
                quoted.chars().for_each(|c| literal(c, &mut out));
                rest = after;
            }
            '\\' if rest.starts_with(['b', 'B', 'A', 'z']) => {
                let _ = write!(out, "(?-u:\\{})", &rest[..1]);
                rest = &rest[1..];
            }
            '\\' => drop(escape(&mut rest, &mut out)?),
            '[' => class(&mut rest, &mut out)?,
            '(' => {
                let flags = rest
                    .strip_prefix('?')
                    .map(|flags| flags.trim_start_matches(['i', 'm', 's', 'U', '-']));
                if flags.is_some_and(|after| !after.starts_with([':', ')', 'P', '<'])) {
                    return Err("invalid or unsupported Perl syntax");
                }
                // Drop group names. Nothing reads them, and Go allows names that `regex` rejects.
                let name = rest.strip_prefix("?P<").or(rest.strip_prefix("?<"));
                let after = name.map(|name| {
                    name.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_')
                });
                let body = after.and_then(|after| after.strip_prefix('>'));
                rest = body.unwrap_or(rest);
                // Emit `(?:` rather than `(`. Otherwise, a `?` after a dropped name or an empty
                // `\Q\E` would set flags that the weight estimate has not seen.
                out.push_str(if flags.is_none() || body.is_some() {
                    "(?:"
                } else {
                    "("
                });
            }
            '{' => {
                let Some(counts) = repetition_counts(rest) else {
                    out.push_str("\\{");
                    continue;
                };
                if !counts
                    .split_terminator(',')
                    .all(|count| count.parse().is_ok_and(|n: u32| n <= COUNT_MAX))
                {
                    return Err("invalid repeat count");
                }
                out.push('{');
                copy(counts.len() + 1, &mut rest, &mut out);
                end_repetition(&mut rest, &mut out)?;
            }
            '*' | '+' | '?' => {
                out.push(c);
                end_repetition(&mut rest, &mut out)?;
            }
            _ => out.push(c),
        }
    }
    Ok(out)
}

/// Returns the counts after a `{`, such as `2,5`, or `None` if that brace is a literal.
fn repetition_counts(rest: &str) -> Option<&str> {
    let after = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
    let counts = &rest[..rest.len() - after.len()];
    let is_repetition = counts.starts_with(|c| c != ',')
        && counts.matches(',').count() <= 1
        && after.starts_with('}');
    is_repetition.then_some(counts)
}

/// Copies the `?` that makes a repetition lazy. Unlike `regex`, Go allows no further operator.
fn end_repetition(rest: &mut &str, out: &mut String) -> Result<(), &'static str> {
    copy(usize::from(rest.starts_with('?')), rest, out);
    let has_counts = rest.strip_prefix('{').and_then(repetition_counts).is_some();
    if has_counts || rest.starts_with(['*', '+', '?']) {
        return Err("invalid nested repetition operator");
    }
    Ok(())
}

/// Translates the escape after a backslash. Returns whether it stands for a single character.
fn escape(rest: &mut &str, out: &mut String) -> Result<bool, &'static str> {
    const INVALID: &str = "invalid escape sequence";
    let c = take(rest).ok_or("trailing backslash at end of expression")?;
    let not = if c.is_ascii_uppercase() { "^" } else { "" };
    match c {
        'd' | 'D' => out.extend(["[", not, "0-9]"]),
        'w' | 'W' => out.extend(["[", not, "0-9A-Za-z_]"]),
        's' | 'S' => out.extend(["[", not, "\\t\\n\\f\\r ]"]),
        'p' | 'P' if rest.starts_with("{^") => {
            out.push_str(if c == 'p' { "\\P{" } else { "\\p{" });
            *rest = &rest[2..];
            copy(rest.find('}').ok_or(INVALID)? + 1, rest, out);
        }
        'p' | 'P' | 'x' => {
            out.extend(['\\', c]);
            let short = rest.ceil_char_boundary(if c == 'x' { 2 } else { 1 });
            copy(
                if rest.starts_with('{') {
                    rest.find('}').ok_or(INVALID)? + 1
                } else {
                    short
                },
                rest,
                out,
            );
        }
        // Go treats a lone `\1` to `\7` as an unsupported backreference rather than as octal.
        '0'..='7' if c == '0' || rest.starts_with(|c: char| c.is_digit(8)) => {
            let mut digits = String::from(c);
            copy(
                rest.chars().take(2).take_while(|c| c.is_digit(8)).count(),
                rest,
                &mut digits,
            );
            literal(
                u32::from_str_radix(&digits, 8)
                    .ok()
                    .and_then(char::from_u32)
                    .ok_or(INVALID)?,
                out,
            );
        }
        'a' | 'f' | 'n' | 'r' | 't' | 'v' => out.extend(['\\', c]),
        _ if c.is_ascii() && !c.is_ascii_alphanumeric() => literal(c, out),
        _ => return Err(INVALID),
    }
    Ok(!"dDwWsSpP".contains(c))
}

/// Translates a character class, starting after its `[`.
fn class(rest: &mut &str, out: &mut String) -> Result<(), &'static str> {
    let member = |rest: &mut &str, out: &mut String| match take(rest).ok_or("missing closing ]")? {
        '\\' => escape(rest, out),
        c => {
            literal(c, out);
            Ok(true)
        }
    };
    out.push('[');
    copy(usize::from(rest.starts_with('^')), rest, out);
    loop {
        let name = rest
            .strip_prefix("[:")
            .map(|name| name.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '^'));
        if let Some(after) = name.and_then(|end| end.strip_prefix(":]")) {
            copy(rest.len() - after.len(), rest, out);
        } else if member(rest, out)? && rest.starts_with('-') && !rest.starts_with("-]") {
            copy(1, rest, out);
            if !member(rest, out)? {
                return Err("invalid escape sequence");
            }
        }
        // Check for the end only after a member, so that a leading `]` is a literal.
        if rest.starts_with(']') {
            copy(1, rest, out);
            return Ok(());
        }
    }
}
