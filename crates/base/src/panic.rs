//! Turns a panic into a value, so that one bad object does not stop the work on all others.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Does a piece of work; `Err` has the text of the panic that ended it. The panic hook has reported
/// the place in the program by then.
///
/// The work may leave its data half changed. So the caller passes nothing mutable, or discards that
/// data afterwards. Where panics abort the process, this function does not return.
///
/// # Errors
///
/// When the work panics.
pub fn caught<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| text(&*panic))
}

/// The message of a `panic!`. Other payloads have no text.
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
