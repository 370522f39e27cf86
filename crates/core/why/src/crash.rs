//! Finds the line of a log that explains a crash.
//!
//! That line is rarely the last: most languages print a stack after it, and the node appends its
//! own backtrace to a trap. The rules know the formats of Rust, C, Go and Python. For other
//! programs they look for words such as "error".

use crate::value::line;

/// How many of the last lines of output, not counting stack traces, may explain a crash. The
/// program evidently survived any older errors.
const RECENT_MAX: usize = 15;
/// The maximum number of log lines that an explanation shows.
const SHOWN_MAX: usize = 15;
/// The maximum number of lines to quote from a Rust panic message. `assert_eq!` prints three.
const PANIC_LINES_MAX: usize = 3;

/// The first line of the node's report about a trap contains one of these.
const TRAP_REPORTS: [&str; 3] = [
    "a request failed: ",
    "a call failed: ",
    "error while executing at wasm backtrace:",
];
/// The node's log line for a request that a trap aborted contains one of these, after the method
/// and the path.
const FAILED_REQUESTS: [&str; 2] = [
    ": the guest exited without a response",
    ": the response was truncated: ",
];
/// componentize-py prints a Python exception, and then panics with this message in its own Rust
/// code.
const PYTHON_GLUE_PANIC: &str = "Python function threw an unexpected exception";

/// The part of a program's output that describes its failure.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Quote {
    /// The index of the log line where the quote starts.
    index: usize,
    pub(crate) text: String,
    /// Whether the quote reports an error. If not, it is just the last line that the program
    /// printed.
    pub(crate) is_error: bool,
}

impl Quote {
    /// Returns whether the quote is more informative than the message of the trap that followed it.
    ///
    /// A program that has reported an error aborts with the `unreachable` instruction. Any other
    /// trap was unexpected, so the earlier output does not explain it.
    pub(crate) fn explains(&self, trap: &str) -> bool {
        self.is_error && trap.contains("`unreachable`")
    }
}

/// Finds the quote in the log of a program that exited on its own.
pub(crate) fn before_exit(log: &[String]) -> Option<Quote> {
    quote(&log.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Returns the position in a line where the node's trap report starts.
fn report_at(line: &str) -> Option<usize> {
    TRAP_REPORTS
        .iter()
        .filter_map(|report| line.find(report))
        .min()
}

/// Returns whether a log contains a trap report from the node.
pub(crate) fn has_trap(log: &[String]) -> bool {
    log.iter().any(|line| report_at(line).is_some())
}

/// Finds the quote before the last trap in a log. Returns `None` if there is no trap report or
/// nothing to quote.
pub(crate) fn before_trap(log: &[String]) -> Option<Quote> {
    let (index, column) = log
        .iter()
        .enumerate()
        .rev()
        .find_map(|(index, line)| Some((index, report_at(line)?)))?;
    let mut output: Vec<&str> = log[..index].iter().map(String::as_str).collect();
    // If the program's last line has no newline, the report is appended to it.
    output.push(&log[index][..column]);
    quote(&output)
}

/// Returns what a program printed about its failure before the last trap in its log.
pub fn words_before_trap(log: &[String]) -> Option<String> {
    before_trap(log).map(|quote| quote.text)
}

/// Returns the last error that a program has recently printed.
pub fn last_error(log: &[String]) -> Option<String> {
    let quote = before_exit(log)?;
    quote.is_error.then_some(quote.text)
}

/// Returns whether a log has the report of a Go panic, or of a fatal error of Go's runtime. Both
/// end with an ordinary exit, and are followed by the stack of a goroutine.
pub fn has_go_panic(log: &[String]) -> bool {
    let is_start = |line: &str| line.starts_with("panic: ") || line.starts_with("fatal error: ");
    let mut report = log.iter().skip_while(|line| !is_start(line));
    report.any(|line| line.starts_with("goroutine ") && line.ends_with("]:"))
}

/// Selects the log lines that an explanation shows: the last ones, plus those around the quote if a
/// stack trace has pushed it further up.
pub(crate) fn excerpt(log: &[String]) -> Vec<String> {
    const BEFORE_QUOTE: usize = 2;
    const AROUND_QUOTE: usize = 7;
    let tail_start = log.len().saturating_sub(SHOWN_MAX);
    let quote = before_trap(log).or_else(|| before_exit(log));
    let Some(quote) = quote.filter(|quote| quote.index < tail_start) else {
        return log[tail_start..].iter().map(|text| line(text)).collect();
    };
    let around = log[quote.index.saturating_sub(BEFORE_QUOTE)..]
        .iter()
        .take(AROUND_QUOTE)
        .map(|text| line(text));
    // Shorten the tail by the lines around the quote and the ellipsis, to stay within `SHOWN_MAX`.
    let tail = log[tail_start + AROUND_QUOTE + 1..]
        .iter()
        .map(|text| line(text));
    around.chain(["...".to_owned()]).chain(tail).collect()
}

/// Quotes the last recent line that reports an error, or else the last line.
fn quote(output: &[&str]) -> Option<Quote> {
    let newest_first = || {
        (0..output.len())
            .rev()
            .filter(|index| is_message(output, *index))
    };
    let candidates =
        newest_first().filter(|index| !is_indented(output[*index]) && !is_in_panic(output, *index));
    let error = candidates.take(RECENT_MAX).find_map(|index| {
        let text = error_at(output, index)?;
        Some(Quote {
            index,
            text,
            is_error: true,
        })
    });
    error.or_else(|| {
        let index = newest_first().next()?;
        Some(Quote {
            index,
            text: output[index].trim().to_owned(),
            is_error: false,
        })
    })
}

fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

/// Returns whether a line may be quoted. Rust's hints, Go's stack frames and the node's own lines
/// may not.
fn is_message(output: &[&str], index: usize) -> bool {
    let line = output[index];
    let next = output.get(index + 1).copied().unwrap_or_default();
    // Go does not indent a frame's function, only the file name on the next line.
    let is_go_frame = next.starts_with('\t') && (next.contains(".go:") || next.contains(".s:"));
    let is_of_node = line == "Caused by:"
        || report_at(line) == Some(0)
        || FAILED_REQUESTS.iter().any(|part| line.contains(part));
    !(line.trim().is_empty() || is_hint(line) || is_go_frame || is_of_node)
}

/// Whether a line is one of those that Rust prints after the message of a panic.
fn is_hint(line: &str) -> bool {
    line.starts_with("note: ") || line == "stack backtrace:"
}

/// Returns the error that a line reports or introduces.
fn error_at(output: &[&str], index: usize) -> Option<String> {
    let line = output[index];
    if line == PYTHON_GLUE_PANIC {
        return None;
    }
    if let Some(place) = place_of_rust_panic(line) {
        let lines = panic_message(output, index)
            .iter()
            .map(|line| line.trim())
            .filter(|line| !line.is_empty());
        let message = lines.take(PANIC_LINES_MAX).collect::<Vec<_>>().join(" ");
        return (!message.starts_with(PYTHON_GLUE_PANIC))
            .then(|| format!("{message} (a panic at {place})"));
    }
    let lower = line.to_lowercase();
    let names_an_error = ["error", "fatal", "exception", "panic:", "failed"]
        .iter()
        .any(|sign| lower.contains(sign));
    (names_an_error || ends_python_traceback(output, index)).then(|| line.trim().to_owned())
}

/// Returns the message lines that follow a panic's first line. They end at Rust's hint. If there is
/// no hint, only the next few lines count.
fn panic_message<'a>(output: &'a [&'a str], first: usize) -> &'a [&'a str] {
    let rest = &output[first + 1..];
    let before_next_panic = rest
        .iter()
        .take_while(|line| place_of_rust_panic(line).is_none());
    let hint = before_next_panic.clone().position(|line| is_hint(line));
    let end = hint.unwrap_or_else(|| {
        before_next_panic
            .take(PANIC_LINES_MAX)
            .take_while(|line| !line.is_empty())
            .count()
    });
    &rest[..end]
}

/// Returns whether a line is part of a panic message. Such lines are skipped, because the panic's
/// first line yields the whole quote, including the location.
fn is_in_panic(output: &[&str], index: usize) -> bool {
    let first = output[..index]
        .iter()
        .rposition(|line| place_of_rust_panic(line).is_some());
    first.is_some_and(|first| index <= first + panic_message(output, first).len())
}

/// Extracts `src/main.rs:4:5` from `thread 'main' (1) panicked at src/main.rs:4:5:`.
fn place_of_rust_panic(line: &str) -> Option<&str> {
    line.strip_prefix("thread '")?
        .split_once(" panicked at ")?
        .1
        .strip_suffix(':')
}

/// Returns whether a line ends a Python traceback. Python prints the exception on the first
/// unindented line, and its class can have any name.
fn ends_python_traceback(output: &[&str], index: usize) -> bool {
    output[..index].iter().rfind(|line| !is_indented(line))
        == Some(&"Traceback (most recent call last):")
}

#[cfg(test)]
mod tests;
