//! Why a call of a component's export failed.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The category of a failed call. Coracle never repeats a call that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CallErrorKind {
    /// The target object does not exist.
    NotFound,
    /// No pod has begun the call, so the caller may repeat it.
    Unavailable,
    /// The function, the arguments or the bindings do not fit the component, or the closure
    /// returned an error of its own.
    Invalid,
    /// The guest trapped or exited, or a host function failed or panicked. The message has the
    /// guest's backtrace.
    Trap,
    /// The call exceeded its time, and the node ended its instance.
    Timeout,
    /// The call or its container exceeded its fuel.
    OutOfFuel,
    /// The call or its container exceeded its memory.
    OutOfMemory,
    /// The function returned, but its result exceeds the bound for values that travel.
    ResultTooLarge,
    /// The pod or its member went away. The call may have run in full, in part, or not at all.
    Unknown,
}

/// A failed call of a component's export.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    kind: CallErrorKind,
    message: String,
}

impl CallError {
    /// An error with a sentence for the caller.
    pub fn new(kind: CallErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
        }
    }

    /// An error of the kind [`CallErrorKind::Unknown`] with this cause.
    pub fn unknown(cause: impl fmt::Display) -> Self {
        Self::new(
            CallErrorKind::Unknown,
            format!("the outcome of the call is unknown: {cause}"),
        )
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(CallErrorKind::Invalid, message)
    }

    /// The error's category.
    pub fn kind(&self) -> CallErrorKind {
        self.kind
    }
}

/// Keeps the lines of a backtrace, because a failed `unwrap` prints this form.
impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.message)
    }
}
