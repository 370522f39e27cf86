//! The response of the guests that serve.

/// The whole answer.
pub const ANSWER: &[u8] = b"hello";
