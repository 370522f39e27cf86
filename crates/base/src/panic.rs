//! Turns a panic into an error, so that one bad object does not stop the work on all others.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `work` and catches any panic. The panic hook has already reported its source location by
/// the time this returns.
///
/// A panic may leave data half modified, so the caller must either pass nothing mutable or discard
/// that data afterwards. If panics abort the process, this function does not return.
///
/// # Errors
///
/// Returns the panic message if `work` panics.
pub fn caught<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| text(&*panic))
}

/// Extracts the message of a `panic!`. Other payloads have none.
fn text(panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .map(ToString::to_string)
        .or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a text".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_comes_back_with_its_text() {
        assert_eq!(caught(|| 1), Ok(1));
        assert_eq!(caught(|| panic!("plain")), Err::<(), _>("plain".to_owned()));
        let number = 7;
        assert_eq!(
            caught(|| panic!("with {number}")),
            Err::<(), _>("with 7".to_owned())
        );
        assert_eq!(
            caught(|| std::panic::panic_any(7)),
            Err::<(), _>("a panic without a text".to_owned())
        );
    }
}
