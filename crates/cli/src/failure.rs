//! The text of a failed command: what failed, its causes, and then any advice.

use anyhow::{Error, anyhow};

/// The prefix of each line of an error after the first.
const INDENT: &str = "  ";

/// The context of an error that has an exit code other than 1.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct WithExitCode {
    pub(crate) code: u8,
    pub(crate) message: &'static str,
}

pub(crate) fn exit_code(error: &Error) -> u8 {
    let context = error.downcast_ref::<WithExitCode>();
    context.map_or(1, |context| context.code)
}

/// Fails if there are any problems, with a line for each.
pub(crate) fn if_any(problems: &[String]) -> Result<(), Error> {
    anyhow::ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Joins an error and its causes. The text is one line, unless a cause has several.
pub(crate) fn describe(error: &Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        let cause = cause.trim_end();
        // Some libraries repeat their cause in their own text.
        if text.contains(cause) {
            continue;
        }
        if !text.is_empty() {
            text.push_str(": ");
        }
        text.push_str(cause);
    }
    text
}

/// Returns the text to print. Line breaks are kept, because a parser points at a column of the line
/// that it quotes.
pub(crate) fn indented(error: &Error) -> String {
    describe(error).replace('\n', &format!("\n{INDENT}"))
}

/// Adds advice after an error's causes. A context would be printed before them.
pub(crate) fn advised(error: Error, advice: &str) -> Error {
    anyhow!("{}; {advice}", describe(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_of_a_parser_stays_below_its_column() {
        let error = anyhow!("parse error\n1 | a = [\n  |     ^\n").context("cannot use a.toml");
        assert_eq!(
            indented(&error),
            "cannot use a.toml: parse error\n  1 | a = [\n    |     ^"
        );
    }

    #[test]
    fn advice_follows_the_last_cause() {
        let error = anyhow!("permission denied").context("cannot read a");
        assert_eq!(
            indented(&advised(error, "delete it")),
            "cannot read a: permission denied; delete it"
        );
    }
}
