//! Turns a panic into an error, so that one bad object does not stop the work on all others.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A panic that was caught.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Panic {
    /// The message that was passed to `panic!`.
    pub message: String,
}

/// Runs `work` and catches any panic. The panic hook has already reported its source location by
/// the time this returns.
///
/// A panic may leave data half modified, so the caller must either pass nothing mutable or discard
/// that data afterwards. If panics abort the process, this function does not return.
///
/// # Errors
///
/// Fails if `work` panics.
pub fn caught<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| Panic {
        message: message(&*panic),
    })
}

/// Extracts the message of a `panic!`. Other payloads have none.
fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .map(ToString::to_string)
        .or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a message".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_returned_with_its_message() {
        let panicked = |message: &str| {
            Err::<(), _>(Panic {
                message: message.to_owned(),
            })
        };
        assert_eq!(caught(|| 1), Ok(1));
        assert_eq!(caught(|| panic!("plain")), panicked("plain"));
        let number = 7;
        assert_eq!(caught(|| panic!("with {number}")), panicked("with 7"));
        assert_eq!(
            caught(|| std::panic::panic_any(7)),
            panicked("a panic without a message")
        );
    }
}
