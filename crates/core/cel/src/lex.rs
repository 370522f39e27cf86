//! Splits an expression into tokens and decodes its literals.
//!
//! Source of the rules: "Lexis" in CEL's language definition.

use crate::error::Issue;

/// The class of a token, with the decoded value of a quoted literal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Class {
    Identifier,
    /// An operator, a bracket, or one of `in`, `true`, `false` and `null`.
    Symbol,
    Int,
    Uint,
    Double,
    String(String),
    Bytes(Vec<u8>),
    End,
}

#[derive(Clone, Debug)]
pub(crate) struct Token<'s> {
    pub(crate) class: Class,
    pub(crate) text: &'s str,
    /// The byte offset in the source.
    pub(crate) at: usize,
}

/// Splits the source into tokens. The last token is always [`Class::End`].
pub(crate) fn tokens(source: &str) -> Result<Vec<Token<'_>>, Issue> {
    let mut tokens = Vec::new();
    let mut rest = source;
    loop {
        rest = rest.trim_ascii_start();
        let at = source.len() - rest.len();
        if rest.is_empty() {
            tokens.push(Token {
                class: Class::End,
                text: "<EOF>",
                at,
            });
            return Ok(tokens);
        }
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
            continue;
        }
        let (class, length) = next(rest).map_err(|length| {
            let text = rest[..rest.ceil_char_boundary(length)].replace('\n', "\\n");
            Issue::new(
                at,
                format!("Syntax error: token recognition error at: '{text}'"),
            )
        })?;
        tokens.push(Token {
            class,
            text: &rest[..length],
            at,
        });
        rest = &rest[length..];
    }
}

/// Returns the first token and its length. On failure, returns the length of the unrecognized
/// input.
fn next(text: &str) -> Result<(Class, usize), usize> {
    match text.as_bytes() {
        [b'\'' | b'"', ..] => quoted(text, 0),
        [b'r' | b'R' | b'b' | b'B', b'\'' | b'"', ..] => quoted(text, 1),
        [b'b' | b'B', b'r' | b'R', b'\'' | b'"', ..] => quoted(text, 2),
        bytes @ ([b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..]) => Ok(number(bytes)),
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
            let length = text
                .bytes()
                .take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
                .count();
            let is_keyword = matches!(&text[..length], "in" | "true" | "false" | "null");
            Ok((
                if is_keyword {
                    Class::Symbol
                } else {
                    Class::Identifier
                },
                length,
            ))
        }
        [b'=' | b'!' | b'<' | b'>', b'=', ..] | [b'&', b'&', ..] | [b'|', b'|', ..] => {
            Ok((Class::Symbol, 2))
        }
        [byte, ..] if b"<>[]{}().,-!?:+*/%".contains(byte) => Ok((Class::Symbol, 1)),
        [b'=' | b'&' | b'|', ..] => Err(2),
        _ => Err(1),
    }
}

fn number(bytes: &[u8]) -> (Class, usize) {
    let digits = |from: usize| {
        from + bytes[from..]
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count()
    };
    let integer_token = |end: usize| match bytes.get(end) {
        Some(b'u' | b'U') => (Class::Uint, end + 1),
        _ => (Class::Int, end),
    };
    if matches!(bytes, [b'0', b'x', digit, ..] if digit.is_ascii_hexdigit()) {
        return integer_token(
            2 + bytes[2..]
                .iter()
                .take_while(|byte| byte.is_ascii_hexdigit())
                .count(),
        );
    }
    let integer_end = digits(0);
    let end = if matches!(bytes[integer_end..], [b'.', b'0'..=b'9', ..]) {
        digits(integer_end + 1)
    } else {
        integer_end
    };
    match bytes[end..] {
        [b'e' | b'E', b'0'..=b'9', ..] | [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => {
            (Class::Double, digits(end + 2))
        }
        _ if end > integer_end => (Class::Double, end),
        _ => integer_token(end),
    }
}

/// Reads a string or bytes literal whose opening quote follows `prefix` letters.
fn quoted(text: &str, prefix: usize) -> Result<(Class, usize), usize> {
    let (letters, rest) = text.split_at(prefix);
    let is_raw = letters.contains(['r', 'R']);
    let is_bytes = letters.contains(['b', 'B']);
    let quote = &rest.as_bytes()[..if rest.starts_with("'''") || rest.starts_with("\"\"\"") {
        3
    } else {
        1
    }];
    let bytes = text.as_bytes();
    let mut at = prefix + quote.len();
    let mut value = Vec::new();
    while !bytes[at..].starts_with(quote) {
        match bytes[at..] {
            [] => return Err(at),
            [b'\n' | b'\r', ..] if quote.len() == 1 => return Err(at + 1),
            // Normalize both `\r\n` and `\r` to `\n`.
            [b'\r', b'\n', ..] => {}
            [b'\r', ..] => value.push(b'\n'),
            [b'\\', ..] if !is_raw => {
                at += escape(&text[at + 1..], is_bytes, &mut value).ok_or(at + 2)?;
            }
            [byte, ..] => value.push(byte),
        }
        at += 1;
    }
    let class = if is_bytes {
        Class::Bytes(value)
    } else {
        Class::String(String::from_utf8(value).or(Err(at))?)
    };
    Ok((class, at + quote.len()))
}

/// Decodes the escape sequence after a backslash into `value` and returns its length.
fn escape(text: &str, is_bytes: bool, value: &mut Vec<u8>) -> Option<usize> {
    let (start, end, radix) = match text.bytes().next()? {
        b'x' | b'X' => (1, 3, 16),
        b'u' if !is_bytes => (1, 5, 16),
        b'U' if !is_bytes => (1, 9, 16),
        b'0'..=b'3' => (0, 3, 8),
        letter => {
            let index = b"abfnrtv\\'\"`?"
                .iter()
                .position(|known| *known == letter)?;
            value.push(b"\x07\x08\x0c\n\r\t\x0b\\'\"`?"[index]);
            return Some(1);
        }
    };
    // `from_str_radix` accepts a leading `+`, which is not valid in an escape.
    let code = u32::from_str_radix(
        text.get(start..end)
            .filter(|digits| !digits.starts_with('+'))?,
        radix,
    )
    .ok()?;
    if is_bytes {
        value.push(code as u8);
    } else {
        value.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes());
    }
    Some(end)
}
