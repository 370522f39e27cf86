//! The reader that implements [`Fields`]. It scans JSON and builds only the selected fields.
//!
//! Skipped parts are not validated. Use it for stored objects, and use `serde_json` for untrusted
//! input.

use serde::de::Error as _;
use serde_json::{Error, Map, Value};

use super::{Fields, Parts};

/// A cursor over serialized JSON.
pub(super) struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    parts: Parts<'a>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self::with(text, Parts::default())
    }

    /// Creates a reader that skips the known `parts` without scanning them.
    pub(super) fn with(text: &'a [u8], parts: Parts<'a>) -> Self {
        Self { text, at: 0, parts }
    }

    /// Reads the selected parts of a value. Returns `None` if nothing is selected.
    pub(super) fn value(&mut self, fields: Fields) -> Result<Option<Value>, Error> {
        match (fields, self.peek()?) {
            (Fields::Nothing, _) => self.raw().map(|_| None),
            (Fields::Only(_) | Fields::Except(_), b'{') => self.object(fields).map(Some),
            (Fields::Only(_) | Fields::Except(_), b'[') => self.array(fields).map(Some),
            _ => decode(self.raw()?).map(Some),
        }
    }

    /// Checks that only whitespace remains.
    pub(super) fn end(&mut self) -> Result<(), Error> {
        self.skip_space();
        if self.at == self.text.len() {
            Ok(())
        } else {
            Err(Error::custom("trailing characters"))
        }
    }

    /// Skips a value and returns its raw JSON.
    pub(super) fn raw(&mut self) -> Result<&'a [u8], Error> {
        let first = self.peek()?;
        let start = self.at;
        match first {
            b'"' => self.skip_text()?,
            b'{' | b'[' => self.skip_brackets()?,
            _ => self.skip_scalar(),
        }
        Ok(&self.text[start..self.at])
    }

    /// Returns the maximum nesting depth of the remaining input.
    pub(super) fn depth(&mut self) -> usize {
        let mut depth = 0_usize;
        let mut deepest = 0;
        while let Some(byte) = self.text.get(self.at) {
            match byte {
                // Brackets inside strings do not count.
                b'"' => {
                    if self.skip_text().is_err() {
                        break;
                    }
                    continue;
                }
                b'{' | b'[' => {
                    depth += 1;
                    deepest = deepest.max(depth);
                }
                b'}' | b']' => depth = depth.saturating_sub(1),
                _ => {}
            }
            self.at += 1;
        }
        deepest
    }

    /// Calls `each` with the unquoted name and the raw value of each field of an object.
    pub(super) fn each_field(
        &mut self,
        mut each: impl FnMut(&'a [u8], &'a [u8]),
    ) -> Result<(), Error> {
        self.skip_byte(b'{')?;
        let mut is_closed = self.peek()? == b'}';
        while !is_closed {
            let [b'"', name @ .., b'"'] = self.raw()? else {
                return Err(Error::custom("expected a field name"));
            };
            self.skip_byte(b':')?;
            each(name, self.raw()?);
            is_closed = self.is_last(b'}')?;
        }
        Ok(())
    }

    /// Returns the raw JSON of each item in a list.
    pub(super) fn items(&mut self) -> Result<Vec<&'a [u8]>, Error> {
        self.skip_byte(b'[')?;
        let mut items = Vec::new();
        let mut is_closed = self.peek()? == b']';
        while !is_closed {
            items.push(self.raw()?);
            is_closed = self.is_last(b']')?;
        }
        Ok(items)
    }

    fn skip_byte(&mut self, expected: u8) -> Result<(), Error> {
        let found = self.peek()?;
        self.at += 1;
        if found == expected {
            Ok(())
        } else {
            Err(Error::custom("an unexpected character"))
        }
    }

    fn object(&mut self, fields: Fields) -> Result<Value, Error> {
        let mut map = Map::new();
        self.at += 1;
        if self.peek()? == b'}' {
            self.at += 1;
            return Ok(Value::Object(map));
        }
        loop {
            if self.peek()? != b'"' {
                return Err(Error::custom("expected a field name"));
            }
            let name = self.raw()?;
            // Match the raw name, so that only the names of selected fields are decoded.
            let below = fields.below(&name[1..name.len() - 1]);
            if self.peek()? != b':' {
                return Err(Error::custom("expected a field value"));
            }
            self.at += 1;
            if let Some(value) = self.value(below)?
                && let Value::String(name) = decode(name)?
            {
                map.insert(name, value);
            }
            if self.is_last(b'}')? {
                return Ok(Value::Object(map));
            }
        }
    }

    fn array(&mut self, fields: Fields) -> Result<Value, Error> {
        let mut items = Vec::new();
        self.at += 1;
        if self.peek()? == b']' {
            self.at += 1;
            return Ok(Value::Array(items));
        }
        loop {
            items.extend(self.value(fields)?);
            if self.is_last(b']')? {
                return Ok(Value::Array(items));
            }
        }
    }

    /// Consumes a comma or the `closing` bracket, and returns whether it was the bracket.
    fn is_last(&mut self, closing: u8) -> Result<bool, Error> {
        let next = self.peek()?;
        self.at += 1;
        match next {
            b',' => Ok(false),
            other if other == closing => Ok(true),
            _ => Err(Error::custom("expected a comma or a closing bracket")),
        }
    }

    /// Skips whitespace and returns the next byte without consuming it.
    fn peek(&mut self) -> Result<u8, Error> {
        self.skip_space();
        self.text.get(self.at).copied().ok_or_else(unexpected_end)
    }

    fn skip_space(&mut self) {
        while self.text.get(self.at).is_some_and(u8::is_ascii_whitespace) {
            self.at += 1;
        }
    }

    fn skip_scalar(&mut self) {
        let ends = |byte: &u8| matches!(byte, b',' | b'}' | b']') || byte.is_ascii_whitespace();
        self.at += self.text[self.at..]
            .iter()
            .position(ends)
            .unwrap_or(self.text.len() - self.at);
    }

    fn skip_brackets(&mut self) -> Result<(), Error> {
        let rest = &self.text[self.at..];
        self.at += self
            .parts
            .length_at(rest)
            .or_else(|| brackets_end(rest))
            .ok_or_else(unexpected_end)?;
        Ok(())
    }

    /// Skips a string, including both quotes.
    fn skip_text(&mut self) -> Result<(), Error> {
        self.at = text_end(self.text, self.at + 1).ok_or_else(unexpected_end)?;
        Ok(())
    }
}

/// Returns the end of the object or list at the start of `text`.
fn brackets_end(text: &[u8]) -> Option<usize> {
    let mut at = 0_usize;
    let mut depth = 0_usize;
    loop {
        let byte = *text.get(at)?;
        at += 1;
        match byte {
            b'"' => at = text_end(text, at)?,
            b'{' | b'[' => depth += 1,
            b'}' | b']' if depth == 1 => return Some(at),
            b'}' | b']' => depth -= 1,
            _ => {}
        }
    }
}

/// Returns the position after a string's closing quote. `at` must be after the opening quote.
#[inline]
fn text_end(text: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match quote_or_backslash(text, at)? {
            (found, b'"') => return Some(found + 1),
            // Skip the backslash and the escaped byte, which may be a quote.
            (found, _) => at = found + 2,
        }
    }
}

/// Finds the first quote or backslash at or after `at`. It checks eight bytes at a time, because
/// most of a stored object consists of strings to skip.
#[inline]
fn quote_or_backslash(text: &[u8], mut at: usize) -> Option<(usize, u8)> {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    const HIGHS: u64 = u64::from_ne_bytes([0x80; 8]);
    // The lowest set bit of the result marks the first zero byte. Higher bits may be false
    // positives.
    let zeros = |word: u64| word.wrapping_sub(ONES) & !word & HIGHS;
    while let Some(word) = text.get(at..).and_then(<[u8]>::first_chunk::<8>) {
        let word = u64::from_le_bytes(*word);
        let found =
            zeros(word ^ (ONES * u64::from(b'"'))) | zeros(word ^ (ONES * u64::from(b'\\')));
        if found != 0 {
            at += (found.trailing_zeros() / 8) as usize;
            return Some((at, text[at]));
        }
        at += 8;
    }
    let rest = text.get(at..)?;
    let offset = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
    Some((at + offset, rest[offset]))
}

/// Decodes a raw JSON value. A string without escapes bypasses the parser.
fn decode(raw: &[u8]) -> Result<Value, Error> {
    if let [b'"', inside @ .., b'"'] = raw
        && !inside.contains(&b'\\')
    {
        return std::str::from_utf8(inside)
            .map(Value::from)
            .map_err(Error::custom);
    }
    super::parse(raw)
}

fn unexpected_end() -> Error {
    Error::custom("unexpected end of input")
}
