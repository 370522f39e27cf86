//! Reads YAML request bodies and manifests into JSON values, and writes responses for
//! `Accept: application/yaml`.
//!
//! A library parses the structure. Scalars, keys and `<<` are interpreted here, because no Rust
//! library matches kubectl exactly. Booleans follow YAML 1.1, and a leading zero means octal, so
//! `defaultMode: 0644` is 420.

use std::ops::ControlFlow;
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
use read::{ExpansionLimit, Input};
pub use write::to_string;

/// The maximum number of documents in one input, including empty ones.
pub const DOCUMENTS_MAX: usize = 20_000;
/// The maximum number of keys and values in a request body and in a manifest, respectively. An
/// alias counts as a copy.
const BODY_NODES_MAX: usize = 250_000;
const MANIFEST_NODES_MAX: usize = 500_000;

/// A position in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The line, starting at 1.
    pub line: u64,
    /// The column in characters, starting at 1.
    pub column: u64,
}

impl Position {
    const START: Self = Self { line: 1, column: 1 };

    /// Returns the position just after `text`, assuming that it starts at `self`.
    fn after(self, text: &str) -> Self {
        let last = text.rsplit_once('\n').map_or(text, |(_, last)| last);
        let line = 1 + text.bytes().filter(|byte| *byte == b'\n').count() as u64;
        self.plus(Self {
            line,
            column: 1 + last.chars().count() as u64,
        })
    }

    /// Converts a position within a part that starts at `self` to a position in the whole input.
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

/// An error for input that is not valid YAML, or has more documents than expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("yaml: line {line}, column {column}: {problem}")]
pub struct YamlError {
    /// The number of the document, starting at 1. Empty documents do not count.
    pub document: usize,
    /// The line, starting at 1.
    pub line: u64,
    /// The column, starting at 1.
    pub column: u64,
    /// The cause of the error.
    pub problem: YamlProblem,
}

/// The cause of a [`YamlError`]. Its message is a single line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum YamlProblem {
    /// [`parse`] found a second document.
    #[error("the text has several documents")]
    SeveralDocuments,
    /// [`parse`] found this key twice in one mapping.
    #[error("duplicate mapping key: {0}")]
    DuplicateKey(String),
    /// The input is malformed or exceeds a limit.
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

/// One document of a YAML stream.
#[derive(Clone, Debug)]
pub struct Document {
    /// The content, never null.
    pub value: Value,
    /// The first few keys that repeat an earlier key in their mapping. The last value wins, as in
    /// kubectl.
    pub duplicates: Vec<(String, Position)>,
    /// The source text, for finding the positions of fields.
    pub source: Source,
}

/// The source text of a document.
#[derive(Clone, Debug)]
pub struct Source {
    /// Where the content begins, after any leading comments.
    pub start: Position,
    origin: Position,
    text: Arc<str>,
}

impl Source {
    /// Parses the source again to find the positions of all its fields.
    pub fn outline(&self) -> Outline {
        Outline::of(&self.text, self.origin, self.start)
    }
}

/// Parses a single document, such as a request body. A duplicate key is an error.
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
        Input::Body,
        &mut |document| match only.replace(document.value) {
            None => Ok(ControlFlow::Continue(())),
            Some(_) => Err(YamlError::of(
                document.source.start,
                YamlProblem::SeveralDocuments,
            )),
        },
    )?;
    Ok(only.unwrap_or_default())
}

/// Parses every document of a manifest, skipping empty ones.
pub fn parse_documents(bytes: &[u8]) -> Result<Vec<Value>, YamlError> {
    Ok(documents(bytes)?
        .into_iter()
        .map(|document| document.value)
        .collect())
}

/// Like [`parse_documents`], but also returns source positions. The input is YAML or a sequence of
/// JSON objects, encoded as UTF-8 or as UTF-16 with a byte order mark.
pub fn documents(bytes: &[u8]) -> Result<Vec<Document>, YamlError> {
    let mut documents = Vec::new();
    read_all(
        bytes,
        MANIFEST_NODES_MAX,
        Input::Manifest,
        &mut |document| {
            documents.push(document);
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(documents)
}

/// Returns the first result of [`parse_documents`], or null, without parsing the later documents.
pub fn parse_first_document(bytes: &[u8]) -> Result<Value, YamlError> {
    let mut first = Value::Null;
    read_all(
        bytes,
        MANIFEST_NODES_MAX,
        Input::Manifest,
        &mut |document| {
            first = document.value;
            Ok(ControlFlow::Break(()))
        },
    )?;
    Ok(first)
}

fn read_all(
    bytes: &[u8],
    nodes: usize,
    input: Input,
    take: &mut dyn FnMut(Document) -> Result<ControlFlow<()>, YamlError>,
) -> Result<(), YamlError> {
    // A byte order mark selects UTF-16, which PowerShell's `>` writes.
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = normalize(&text);
    // All documents share one budget, so splitting the input does not evade the limits.
    let mut budget = ExpansionLimit::new(nodes, text.len());
    let mut next = Position::START;
    let mut number = 1;
    let documents = parts(&text).flat_map(|part| match json_objects(part) {
        Some(objects) => objects.into_iter().map(|object| (object, true)).collect(),
        None => vec![(part, false)],
    });
    for (index, (document_text, is_json)) in documents.enumerate() {
        let origin = next;
        next = origin.after(document_text);
        let document = match index {
            DOCUMENTS_MAX.. => Err(YamlError::new(
                origin,
                format!("the text has more than {DOCUMENTS_MAX} documents"),
            )),
            _ if is_json => read::json(document_text, origin, &mut budget),
            _ => read::yaml(document_text, origin, input, &mut budget),
        };
        let numbered = |error| YamlError {
            document: number,
            ..error
        };
        let document = document.map_err(numbered)?;
        if is_malformed {
            check_is_decoded(&document, encoding.name()).map_err(numbered)?;
        }
        if !document.value.is_null() {
            if take(document).map_err(numbered)?.is_break() {
                break;
            }
            number += 1;
        }
    }
    Ok(())
}

/// Rewrites the lines that kubectl accepts where files were joined: a byte order mark may begin a
/// line, and any space or a comment may follow a separator directly.
fn normalize(text: &str) -> String {
    let mut normal = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let line = line.trim_start_matches('\u{feff}');
        let rest = line.strip_prefix("---").map(str::trim);
        let is_separator = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('#'));
        normal.push_str(if is_separator { "---\n" } else { line });
    }
    normal
}

/// Fails if bytes that could not be decoded are part of a key or a value. A comment may have them.
fn check_is_decoded(document: &Document, encoding: &str) -> Result<(), YamlError> {
    const REPLACEMENT: char = char::REPLACEMENT_CHARACTER;
    if !document.value.to_string().contains(REPLACEMENT) {
        return Ok(());
    }
    let Source { origin, text, .. } = &document.source;
    let mut at = *origin;
    let places = text.split_inclusive('\n').filter_map(|line| {
        let start = at;
        at = at.after(line);
        let (before, _) = line.split_once(REPLACEMENT)?;
        Some((before.contains('#'), start.after(before)))
    });
    let place = places.min_by_key(|(may_be_comment, _)| *may_be_comment);
    Err(YamlError::new(
        place.map_or(*origin, |(_, place)| place),
        format!("the text is not valid {encoding}"),
    ))
}

/// Splits the input before each `---` line, which ends a document wherever it appears. A directive
/// stays with its document.
fn parts(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut length = 0;
        let mut has_directive = false;
        for line in text.split_inclusive('\n') {
            let is_marker = line
                .strip_prefix("---")
                .is_some_and(|rest| rest.chars().next().is_none_or(is_blank));
            // Don't split at a marker that begins this part, or that follows a directive such as
            // `%YAML`, which belongs to the document after it.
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

/// Splits input that consists only of JSON objects into those objects. Returns `None` for any other
/// input.
fn json_objects(mut text: &str) -> Option<Vec<&str>> {
    let mut objects = Vec::new();
    while text.trim_start_matches(is_blank).starts_with('{') {
        let mut stream = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        stream.next()?.ok()?;
        let rest = text[stream.byte_offset()..].trim_start_matches(is_blank);
        objects.push(&text[..text.len() - rest.len()]);
        text = rest;
        // Stop early. The caller rejects the input when it reaches the extra document.
        if objects.len() > DOCUMENTS_MAX {
            return Some(objects);
        }
    }
    text.is_empty().then_some(objects)
}
