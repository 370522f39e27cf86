//! Percent-encoding that matches Go's `net/url`, where a `%` without two hexadecimal digits is an
//! error rather than a literal.

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// An invalid escape, with Go's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid URL escape \"%{0}\"")]
pub struct InvalidEscape(String);

/// Decodes every escape. A `+` stays as it is.
///
/// # Errors
///
/// Returns the first invalid escape.
pub fn decode(text: &str) -> Result<Vec<u8>, InvalidEscape> {
    if !text.contains('%') {
        return Ok(text.into());
    }
    // `percent_decode_str` passes invalid escapes through, so check for them first.
    let mut escapes = text
        .split('%')
        .skip(1)
        .map(|rest| &rest[..rest.ceil_char_boundary(2)]);
    match escapes
        .find(|digits| digits.len() != 2 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
    {
        Some(digits) => Err(InvalidEscape(digits.to_owned())),
        None => Ok(percent_decode_str(text).collect()),
    }
}

/// Like [`decode`], but returns `None` for an invalid escape or a result that is not UTF-8.
pub fn decode_text(text: &str) -> Option<String> {
    String::from_utf8(decode(text).ok()?).ok()
}

/// Escapes every byte except ASCII letters, digits and the ASCII characters of `plain`.
pub fn encode(bytes: impl AsRef<[u8]>, plain: &str) -> String {
    let mut text = String::with_capacity(bytes.as_ref().len());
    for &byte in bytes.as_ref() {
        if byte.is_ascii_alphanumeric() || plain.as_bytes().contains(&byte) {
            text.push(byte.into());
        } else {
            text.push_str(percent_encode_byte(byte));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_decoded_as_it_was_encoded() {
        assert_eq!(encode("a/é +%", "/"), "a/%C3%A9%20%2B%25");
        assert_eq!(decode_text("a/%C3%a9%20+%25").as_deref(), Some("a/é +%"));
    }

    #[test]
    fn the_error_names_the_invalid_escape() {
        for escape in ["%", "%4", "%+4", "%zz", "%é"] {
            let error = decode(&format!("%20a{escape}")).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("invalid URL escape \"{escape}\"")
            );
        }
        assert_eq!(decode_text("%ff"), None);
    }
}
