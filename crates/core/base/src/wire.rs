//! The binary encoding of the log, snapshots, backups and peer messages:
//! [postcard](https://postcard.jamesmunns.com/wire-format).
//!
//! The encoding contains no field or variant names, so the order of a type's fields and variants is
//! part of its format. Changing that order requires a new format version. Each format has a test
//! that pins its bytes.
//!
//! Decoding is safe for untrusted input. Corrupt bytes produce a [`WireError`] and never a panic,
//! and a length that exceeds the input does not cause an allocation.

use std::borrow::Cow;

use postcard::{DecodeError, DeserializerError};
use serde::{Deserialize, Serialize};

/// Encoding cannot fail, because postcard only rejects sequences of unknown length and no encoded
/// type has one.
const ENCODABLE: &str = "the value has a known length";

/// An error from decoding corrupt or unsupported bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WireError(pub Cow<'static, str>);

impl From<&'static str> for WireError {
    fn from(text: &'static str) -> Self {
        Self(text.into())
    }
}

impl From<String> for WireError {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

/// Encodes a value into a buffer of exactly the right size. A versioned format encodes the pair
/// `(version, value)`.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    // Measure first, because a growing buffer would copy large values repeatedly.
    let mut bytes = Vec::with_capacity(size(value));
    append(&mut bytes, value);
    bytes
}

/// Returns the length of a value's encoding.
pub fn size(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).expect(ENCODABLE)
}

/// Appends an encoded value.
pub fn append(bytes: &mut Vec<u8>, value: &impl Serialize) {
    postcard::serialize_with_flavor(value, bytes).expect(ENCODABLE);
}

/// Decodes a value that spans all of `bytes`. A decoded `Bytes` is a copy, so it does not keep the
/// input in memory.
///
/// # Errors
///
/// Fails if the bytes are truncated, are malformed, or continue after the value.
pub fn decode<'a, T: Deserialize<'a>>(mut bytes: &'a [u8]) -> Result<T, WireError> {
    let value = take(&mut bytes)?;
    if bytes.is_empty() {
        Ok(value)
    } else {
        Err(format!("{} bytes are left over", bytes.len()).into())
    }
}

/// Decodes one value from the front of `bytes` and advances `bytes` past it.
///
/// # Errors
///
/// Fails if the bytes are truncated or malformed.
pub fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, WireError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|error| match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => WireError::from("it ends early"),
        DeserializerError::Custom(_) => "it has a value that this version does not know".into(),
        other => format!("it is malformed ({other})").into(),
    })?;
    *bytes = rest;
    Ok(value)
}

/// Checks the leading format version and returns the bytes after it.
///
/// # Errors
///
/// Fails if the version is missing or is not `known`.
pub fn strip_version(known: u8, mut bytes: &[u8]) -> Result<&[u8], WireError> {
    let version: u8 = take(&mut bytes)?;
    if version == known {
        Ok(bytes)
    } else {
        Err(format!("its format version is {version}, not {known}").into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn numbers_of_any_size_are_read_as_written_and_longer_ones_refused() {
        for number in [
            0,
            1,
            127,
            128,
            16_383,
            16_384,
            u64::from(u32::MAX),
            u64::MAX,
        ] {
            assert_eq!(decode(&encode(&number)), Ok(number));
        }
        assert!(decode::<u64>(&[0xff; 10]).is_err());
        assert!(decode::<u64>(&[0x80; 11]).is_err());
    }

    #[test]
    fn a_length_beyond_the_input_is_rejected() {
        let length = encode(&usize::MAX);
        let early = Some(WireError::from("it ends early"));
        assert_eq!(decode::<String>(&length).err(), early);
        assert_eq!(decode::<Vec<u64>>(&length).err(), early);
        assert_eq!(decode::<BTreeMap<String, String>>(&length).err(), early);
    }

    #[test]
    fn what_was_written_is_read_in_order() {
        let mut bytes = encode(&(7_u8, "a"));
        append(&mut bytes, &vec![Some(-7_i64), None]);
        assert_eq!(
            strip_version(8, &bytes),
            Err("its format version is 7, not 8".into())
        );
        let mut rest = strip_version(7, &bytes).unwrap();
        assert_eq!(decode::<&str>(rest), Err("4 bytes are left over".into()));
        assert_eq!(take(&mut rest), Ok("a"));
        assert_eq!(decode(rest), Ok(vec![Some(-7_i64), None]));
    }
}
