//! The calls and responses of the guests' key-value store. They are plain data that the host passes
//! on.

use std::pin::Pin;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// An operation on one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyValueCall {
    /// Checks that the pod has this bucket. Returns [`KeyValueResponse::Done`].
    Open,
    /// Reads these keys. Returns [`KeyValueResponse::Values`] in the same order.
    Get(Vec<String>),
    /// Writes all pairs atomically. If a key appears twice, the last value wins. Returns
    /// [`KeyValueResponse::Done`].
    Set(Vec<(String, Bytes)>),
    /// Removes the keys, ignoring missing ones. Returns [`KeyValueResponse::Done`].
    Delete(Vec<String>),
    /// Lists one page of keys. Returns [`KeyValueResponse::Keys`].
    Keys {
        /// The cursor from an earlier response, or `None` for the first page.
        after: Option<u64>,
    },
    /// Adds to the stored decimal number, which defaults to 0. Returns the sum as
    /// [`KeyValueResponse::Number`].
    Increment {
        key: String,
        /// The amount to add. The sum must fit the same type.
        delta: i64,
    },
    /// Writes a key only if it has the expected value. Returns [`KeyValueResponse::Done`], or
    /// [`KeyValueResponse::Values`] with the current value on a mismatch.
    Swap {
        key: String,
        /// The expected value, or `None` if the key must be absent.
        expected: Option<Bytes>,
        /// The new value.
        value: Bytes,
    },
}

impl KeyValueCall {
    /// Returns whether the call may change its bucket.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Open | Self::Get(_) | Self::Keys { .. })
    }
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyValueResponse {
    /// The write is durable.
    Done,
    /// A value for each requested key, or `None` if the key is missing.
    Values(Vec<Option<Bytes>>),
    /// One page of keys.
    Keys {
        /// The keys, in no particular order.
        keys: Vec<String>,
        /// The cursor of the next page, or `None` if this is the last one.
        next: Option<u64>,
    },
    /// The result of an increment.
    Number(i64),
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum KeyValueError {
    /// No bucket can have this name.
    #[error("no such store")]
    NoSuchStore,
    /// The pod may not use the bucket.
    #[error("access denied")]
    AccessDenied,
    /// Any other failure, with the message for the guest.
    #[error("{0}")]
    Other(String),
}

/// Each method unwraps the response to one kind of call. Any other response is a bug in the host,
/// and yields an error.
impl KeyValueResponse {
    /// Unwraps the response to `Open`, `Set` or `Delete`.
    pub fn done(self) -> Result<(), KeyValueError> {
        if self == Self::Done {
            Ok(())
        } else {
            Err(unexpected())
        }
    }

    /// Unwraps the response to `Get`.
    pub fn values(self) -> Result<Vec<Option<Bytes>>, KeyValueError> {
        if let Self::Values(values) = self {
            Ok(values)
        } else {
            Err(unexpected())
        }
    }

    /// Unwraps the response to a single-key `Get`, or to a `Swap` that did not write.
    pub fn value(self) -> Result<Option<Bytes>, KeyValueError> {
        <[_; 1]>::try_from(self.values()?)
            .map(|[value]| value)
            .map_err(|_| unexpected())
    }

    /// Unwraps the response to `Keys`: a page of keys and the cursor of the next page.
    pub fn page(self) -> Result<(Vec<String>, Option<u64>), KeyValueError> {
        if let Self::Keys { keys, next } = self {
            Ok((keys, next))
        } else {
            Err(unexpected())
        }
    }

    /// Unwraps the response to `Increment`.
    pub fn number(self) -> Result<i64, KeyValueError> {
        if let Self::Number(number) = self {
            Ok(number)
        } else {
            Err(unexpected())
        }
    }
}

fn unexpected() -> KeyValueError {
    KeyValueError::Other("the key-value store returned an unexpected response".into())
}

/// A future that resolves to the response to a call.
pub type KeyValueFuture =
    Pin<Box<dyn Future<Output = Result<KeyValueResponse, KeyValueError>> + Send>>;
