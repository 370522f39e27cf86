//! Errors from calling a component's exports.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use wasmtime::WasmBacktrace;

use crate::exports::usage::CallUsage;
use crate::host_failure::HostFailure;

/// The most characters of a host's failure in its caller's error.
const HOST_MESSAGE_CHARS_MAX: usize = 4_096;

/// Marks an error in a dynamic call as coming from the guest.
#[derive(Debug, thiserror::Error)]
#[error("in the function {0}")]
pub(crate) struct InFunction(pub(crate) String);

/// Whether a guest has passed more data than its store lets the host copy.
pub(crate) fn is_too_much_data(error: &wasmtime::Error) -> bool {
    error.downcast_ref() == Some(&wasmtime::Trap::HostcallFuelExhausted)
}

/// The category of a failed call. Coracle never retries a call that has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CallErrorKind {
    /// The target object does not exist.
    NotFound,
    /// No pod started the call, so it is safe to retry.
    Unavailable,
    /// The function, arguments or bindings do not match the component, the closure returned its own
    /// error, or the guest returned a malformed value to the closure.
    Invalid,
    /// The guest trapped or exited. The message includes the guest's panic message and backtrace.
    /// Files and lines are only in the container's log.
    Trap,
    /// The call exceeded its pod's time limit or its caller's timeout, and was terminated.
    Timeout,
    /// The call or its container ran out of fuel.
    OutOfFuel,
    /// The call or its container exceeded its memory limit, or the node had no memory for the call.
    OutOfMemory,
    /// The function returned, but its result exceeds a size limit or its member's spare memory.
    ResultTooLarge,
    /// The pod or its member went away. The call may have run in full, in part, or not at all.
    Unknown,
    /// A host function returned an error, or it or the call's closure panicked. The message also
    /// goes to `tracing`, but never to the container's log.
    Host,
}

/// A failed call of a component's export.
///
/// If the call's closure or a host function has failed, its error is the [source](Error::source).
/// From a host function on another member, only the message arrives. Comparisons ignore the source.
#[derive(Clone, Serialize, Deserialize)]
pub struct CallError {
    kind: CallErrorKind,
    message: String,
    usage: CallUsage,
    #[serde(skip)]
    cause: Option<Arc<wasmtime::Error>>,
}

impl CallError {
    /// Creates an error with a message for the caller.
    #[doc(hidden)]
    pub fn new(kind: CallErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            usage: CallUsage::default(),
            cause: None,
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_usage(self, usage: CallUsage) -> Self {
        Self { usage, ..self }
    }

    /// Creates a [`CallErrorKind::Unknown`] error with the given cause.
    #[doc(hidden)]
    pub fn unknown(cause: impl fmt::Display) -> Self {
        Self::new(
            CallErrorKind::Unknown,
            format!("the outcome of the call is unknown: {cause}"),
        )
    }

    /// Reveals the cause of an error to the caller, if it is a [`HostFailure`].
    pub(crate) fn of_host(error: &wasmtime::Error) -> Option<Self> {
        let cause = error.downcast_ref::<HostFailure>()?.cause();
        let failure = Self::new(CallErrorKind::Host, "").because(Arc::clone(cause));
        let chain = coracle_base::causes(&failure);
        let text = Vec::from_iter(chain.map(ToString::to_string)).join(": ");
        Some(Self {
            message: format!("{text:.HOST_MESSAGE_CHARS_MAX$}"),
            ..failure
        })
    }

    pub(crate) fn because(mut self, cause: Arc<wasmtime::Error>) -> Self {
        self.cause = Some(cause);
        self
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(CallErrorKind::Invalid, message)
    }

    /// The error's category.
    pub fn kind(&self) -> CallErrorKind {
        self.kind
    }

    /// What the call had used when it failed. It is zero if no pod started the call, or if the
    /// pod's member didn't answer.
    pub fn usage(&self) -> CallUsage {
        self.usage
    }
}

/// Prints the message unescaped, so that a backtrace stays readable when `unwrap` fails.
impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.message)
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for CallError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        let cause = self.cause.as_deref()?;
        // Skip the context that the error has gathered on its way out of the guest.
        let contexts = [
            cause.is::<InFunction>(),
            #[cfg(feature = "diagnostics")]
            cause.is::<wasmtime::WasmCoreDump>(),
            cause.is::<WasmBacktrace>(),
        ];
        let added = contexts.into_iter().map(usize::from).sum();
        cause.chain().nth(added)
    }
}

impl PartialEq for CallError {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.message == other.message && self.usage == other.usage
    }
}

impl Eq for CallError {}
