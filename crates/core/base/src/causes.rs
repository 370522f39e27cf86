//! The chain of an error's causes.

use std::error::Error;

/// Returns the causes of an error, the innermost last.
pub fn causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// Returns an error and its causes on one line.
pub fn with_causes(error: &dyn Error) -> String {
    causes(error).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<dyn Error + Send + Sync>>);

    #[test]
    fn causes_follow_their_error_from_the_outside_in() {
        let inner = Layer("inner", None);
        assert_eq!(with_causes(&inner), "inner");
        let middle = Layer("middle", Some(inner.into()));
        let outer = Layer("outer", Some(middle.into()));
        assert_eq!(with_causes(&outer), "outer: middle: inner");
    }
}
