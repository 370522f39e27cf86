//! YAML in and out: request bodies and manifests are read into JSON values, answers are written for
//! `Accept: application/yaml`.
//!
//! The library finds the structure of a text. The meaning of scalars, keys and `<<` is kubectl's,
//! which no library for Rust has exactly. Booleans are those of YAML 1.1, and a leading zero means
//! octal, so `defaultMode: 0644` is 420.

use std::borrow::Cow;
use std::sync::Arc;

use serde::de::IgnoredAny;
use serde_json::Value;

mod outline;
mod read;
mod scalar;
#[cfg(test)]
mod tests;
mod write;

pub use outline::Outline;
use read::{Budget, Duplicates};
pub use write::to_string;

/// The documents of one text, empty ones included.
pub const DOCUMENTS_MAX: usize = 20_000;
/// The keys and values of a request's body, and of a manifest. An alias counts as a copy.
const BODY_NODES_MAX: usize = 250_000;
const MANIFEST_NODES_MAX: usize = 500_000;

/// A place in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The line, from one.
    pub line: u64,
    /// The column in characters, from one.
    pub column: u64,
}

impl Position {
    const START: Self = Self { line: 1, column: 1 };

    /// The place behind a text that begins here.
    fn after(self, text: &str) -> Self {
        let last = text.rsplit_once('\n').map_or(text, |(_, last)| last);
        let line = 1 + text.bytes().filter(|byte| *byte == b'\n').count() as u64;
        self.plus(Self {
            line,
            column: 1 + last.chars().count() as u64,
        })
    }

    /// A place of a part that begins here, as a place of the whole text.
    fn plus(self, inner: Self) -> Self {
        let column = if inner.line <= 1 {
            self.column + inner.column - 1
        } else {
            inner.column
        };
        Self {
            line: self.line + inner.line.max(1) - 1,
            column,
        }
    }
}

/// A text that is no YAML, or not the one document that was asked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("yaml: line {line}, column {column}: {problem}")]
pub struct YamlError {
    /// The document, from one. Empty documents do not count.
    pub document: usize,
    /// The line, from one.
    pub line: u64,
    /// The column, from one.
    pub column: u64,
    /// What is wrong there.
    pub problem: YamlProblem,
}

/// What is wrong with a YAML text. It displays as one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum YamlProblem {
    /// [`parse`] found a second document.
    #[error("the text has several documents")]
    SeveralDocuments,
    /// [`parse`] found this key twice in one mapping.
    #[error("duplicate mapping key: {0}")]
    DuplicateKey(String),
    /// The text is malformed, or exceeds a limit.
    #[error("{0}")]
    Invalid(String),
}

impl YamlError {
    fn new(at: Position, message: impl Into<String>) -> Self {
        Self::of(at, YamlProblem::Invalid(message.into()))
    }

    fn of(Position { line, column }: Position, problem: YamlProblem) -> Self {
        Self {
            document: 1,
            line,
            column,
            problem,
        }
    }
}

/// One document of a text.
#[derive(Clone, Debug)]
pub struct Document {
    /// The content, never null.
    pub value: Value,
    /// The first keys that repeat an earlier key of their mapping. The last value counts, as in
    /// kubectl.
    pub duplicates: Vec<(String, Position)>,
    /// Finds the places of fields.
    pub source: Source,
}

/// The text of a document.
#[derive(Clone, Debug)]
pub struct Source {
    /// Where the content begins, behind any comments.
    pub start: Position,
    origin: Position,
    text: Arc<str>,
}

impl Source {
    /// Reads the text again, for the places of all its fields.
    pub fn outline(&self) -> Outline {
        Outline::of(&self.text, self.origin, self.start)
    }
}

/// Reads one document: the body of a request. A repeated key is an error.
pub fn parse(bytes: &[u8]) -> Result<Value, YamlError> {
    // JSON is YAML, and most YAML bodies are JSON.
    if bytes.first() == Some(&b'{')
        && let Ok(value) = serde_json::from_slice(bytes)
    {
        return Ok(value);
    }
    let mut only = None;
    read_all(
        bytes,
        BODY_NODES_MAX,
        Duplicates::Refuse,
        &mut |document| match only.replace(document.value) {
            None => Ok(()),
            Some(_) => Err(YamlError::of(
                document.source.start,
                YamlProblem::SeveralDocuments,
            )),
        },
    )?;
    Ok(only.unwrap_or_default())
}

/// Reads every document of a manifest, leaving out the empty ones.
pub fn parse_documents(bytes: &[u8]) -> Result<Vec<Value>, YamlError> {
    Ok(documents(bytes)?
        .into_iter()
        .map(|document| document.value)
        .collect())
}

/// The same with the documents' places. The text is YAML or a sequence of JSON objects, in UTF-8,
/// or in UTF-16 with a byte order mark.
pub fn documents(bytes: &[u8]) -> Result<Vec<Document>, YamlError> {
    let mut documents = Vec::new();
    read_all(
        bytes,
        MANIFEST_NODES_MAX,
        Duplicates::Note,
        &mut |document| {
            documents.push(document);
            Ok(())
        },
    )?;
    Ok(documents)
}

fn read_all(
    bytes: &[u8],
    nodes: usize,
    duplicates: Duplicates,
    take: &mut dyn FnMut(Document) -> Result<(), YamlError>,
) -> Result<(), YamlError> {
    let text = decode(bytes)?;
    let mut budget = Budget::new(nodes, text.len());
    let mut next = Position::START;
    let mut number = 1;
    let pieces = parts(&text).flat_map(|part| match json_objects(part) {
        Some(objects) => objects.into_iter().map(|object| (object, true)).collect(),
        None => vec![(part, false)],
    });
    for (index, (piece, is_json)) in pieces.enumerate() {
        let origin = next;
        next = origin.after(piece);
        let document = match index {
            DOCUMENTS_MAX.. => Err(YamlError::new(
                origin,
                format!("the text has more than {DOCUMENTS_MAX} documents"),
            )),
            _ if is_json => read::json(piece, origin, &mut budget),
            _ => read::yaml(piece, origin, duplicates, &mut budget),
        };
        let numbered = |error| YamlError {
            document: number,
            ..error
        };
        let document = document.map_err(numbered)?;
        if !document.value.is_null() {
            take(document).map_err(numbered)?;
            number += 1;
        }
    }
    Ok(())
}

/// The characters of a file. PowerShell's `>` writes UTF-16.
fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, YamlError> {
    let wide = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        let text = text.ok().filter(|_| odd.is_empty());
        text.map(Cow::Owned)
            .ok_or_else(|| YamlError::new(Position::START, "the text is not valid UTF-16"))
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            str::from_utf8(rest).map(Cow::Borrowed).map_err(|error| {
                let valid = String::from_utf8_lossy(&rest[..error.valid_up_to()]);
                YamlError::new(Position::START.after(&valid), "the text is not valid UTF-8")
            })
        }
    }
}

/// Cuts a text before each line `---`, which ends a document wherever it stands. A directive stays
/// with its document.
fn parts(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut length = 0;
        let mut has_directive = false;
        for line in text.split_inclusive('\n') {
            let is_marker = line
                .strip_prefix("---")
                .is_some_and(|rest| rest.chars().next().is_none_or(is_blank));
            if is_marker && length > 0 && !has_directive {
                break;
            }
            has_directive = line.starts_with('%');
            length += line.len();
        }
        let part;
        (part, text) = text.split_at(length);
        (length > 0).then_some(part)
    })
}

fn is_blank(letter: char) -> bool {
    matches!(letter, ' ' | '\t' | '\r' | '\n')
}

/// Cuts a text that is nothing but JSON objects behind each of them.
fn json_objects(mut text: &str) -> Option<Vec<&str>> {
    let mut objects = Vec::new();
    while text.trim_start_matches(is_blank).starts_with('{') {
        let mut stream = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        stream.next()?.ok()?;
        let rest = text[stream.byte_offset()..].trim_start_matches(is_blank);
        objects.push(&text[..text.len() - rest.len()]);
        text = rest;
        if objects.len() > DOCUMENTS_MAX {
            return Some(objects);
        }
    }
    text.is_empty().then_some(objects)
}
