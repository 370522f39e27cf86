//! The calls and answers of the guests' key-value store: plain data, carried by the host.

use std::pin::Pin;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A call of one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyValueCall {
    /// Whether there is such a bucket for the pod: [`KeyValueAnswer::Done`].
    Open,
    /// The values of these keys, in this order: [`KeyValueAnswer::Values`].
    Get(Vec<String>),
    /// Writes all of them or none: [`KeyValueAnswer::Done`]. Of a key that is there twice the last
    /// counts.
    Set(Vec<(String, Bytes)>),
    /// Removes the keys and ignores missing ones: [`KeyValueAnswer::Done`].
    Delete(Vec<String>),
    /// The next keys behind a cursor that an earlier answer gave: [`KeyValueAnswer::Keys`].
    Keys {
        /// The cursor; `None`: from the first on.
        after: Option<u64>,
    },
    /// Adds to the stored decimal number, or to 0. [`KeyValueAnswer::Number`] has the sum.
    Increment {
        /// The key.
        key: String,
        /// The amount to add. The sum must fit the same type.
        delta: i64,
    },
    /// Writes a key only if it has the expected value: [`KeyValueAnswer::Done`]. Otherwise
    /// [`KeyValueAnswer::Values`] has its value.
    Swap {
        /// The key.
        key: String,
        /// `None`: the key must be absent.
        expected: Option<Bytes>,
        /// The new value.
        value: Bytes,
    },
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyValueAnswer {
    /// The write is durable.
    Done,
    /// A value for each key that was asked for; `None`: it is not there.
    Values(Vec<Option<Bytes>>),
    /// Some of the keys.
    Keys {
        /// In no particular order.
        keys: Vec<String>,
        /// Where the next are; `None`: there are no more.
        next: Option<u64>,
    },
    /// The number.
    Number(i64),
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum KeyValueError {
    /// There cannot be a bucket of this name.
    #[error("no such store")]
    NoSuchStore,
    /// The pod may not use it.
    #[error("access denied")]
    AccessDenied,
    /// Any other failure, with the message for the guest.
    #[error("{0}")]
    Other(String),
}

/// Each of these takes the answer that belongs to a call. Another answer is an error of the host.
impl KeyValueAnswer {
    /// The answer of `Open`, `Set` and `Delete`.
    pub fn done(self) -> Result<(), KeyValueError> {
        if self == Self::Done {
            Ok(())
        } else {
            Err(unexpected())
        }
    }

    /// The answer of `Get`.
    pub fn values(self) -> Result<Vec<Option<Bytes>>, KeyValueError> {
        if let Self::Values(values) = self {
            Ok(values)
        } else {
            Err(unexpected())
        }
    }

    /// The answer of `Get` for one key, and of a `Swap` that did not write.
    pub fn value(self) -> Result<Option<Bytes>, KeyValueError> {
        <[_; 1]>::try_from(self.values()?)
            .map(|[value]| value)
            .map_err(|_| unexpected())
    }

    /// The answer of `Keys`: some keys, and the cursor of the next ones.
    pub fn page(self) -> Result<(Vec<String>, Option<u64>), KeyValueError> {
        if let Self::Keys { keys, next } = self {
            Ok((keys, next))
        } else {
            Err(unexpected())
        }
    }

    /// The answer of `Increment`.
    pub fn number(self) -> Result<i64, KeyValueError> {
        if let Self::Number(number) = self {
            Ok(number)
        } else {
            Err(unexpected())
        }
    }
}

fn unexpected() -> KeyValueError {
    KeyValueError::Other("the key-value store gave another answer than it was asked for".into())
}

/// A call that is being answered.
pub type KeyValueAnswering =
    Pin<Box<dyn Future<Output = Result<KeyValueAnswer, KeyValueError>> + Send>>;
