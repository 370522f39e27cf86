//! String keys that are fast to compare in large ordered maps.

use std::sync::Arc;

/// A key that sorts like its string and stores the first `WORDS * 8` bytes inline.
///
/// For strings that fit, a search follows no pointers, and copying a persistent map's node changes
/// no reference counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortKey<const WORDS: usize> {
    /// Big-endian, padded with zeros.
    head: [u64; WORDS],
    /// The whole string, if `head` alone does not determine it.
    full: Option<Arc<str>>,
}

/// The key for an object's name. Most generated names fit inline.
pub type NameKey = SortKey<4>;

impl<const WORDS: usize> SortKey<WORDS> {
    /// Creates a key that shares the string if it is too long to store inline.
    pub fn of(text: &Arc<str>) -> Self {
        Self::with(text, || Arc::clone(text))
    }

    /// Creates a key that copies the string if it is too long to store inline.
    pub fn copied(text: &str) -> Self {
        Self::with(text, || text.into())
    }

    fn with(text: &str, full: impl FnOnce() -> Arc<str>) -> Self {
        let mut head = [[0_u8; 8]; WORDS];
        let length = text.len().min(WORDS * 8);
        head.as_flattened_mut()[..length].copy_from_slice(&text.as_bytes()[..length]);
        // A trailing NUL byte cannot be told apart from the padding.
        let is_ambiguous = length < text.len() || text.as_bytes().last() == Some(&0);
        Self {
            head: head.map(u64::from_be_bytes),
            full: is_ambiguous.then(full),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_order_as_their_texts_do() {
        let texts = [
            "",
            "\0",
            "a",
            "a\0",
            "a\0\0",
            "a\0b",
            "b",
            "1234567",
            "12345678",
            "123456789",
            "1234567é",
            "1234567ü",
        ];
        for a in texts {
            for b in texts {
                assert_eq!(
                    SortKey::<1>::copied(a).cmp(&SortKey::copied(b)),
                    a.cmp(b),
                    "{a:?} {b:?}"
                );
                assert_eq!(
                    NameKey::copied(a).cmp(&NameKey::copied(b)),
                    a.cmp(b),
                    "{a:?} {b:?}"
                );
            }
        }
    }
}
