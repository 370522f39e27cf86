//! The response shared by the HTTP guests.

/// The response body.
pub const ANSWER: &[u8] = b"hello";
