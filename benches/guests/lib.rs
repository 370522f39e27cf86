//! The response of both guests.

/// The whole answer.
pub const ANSWER: &[u8] = b"hello";
