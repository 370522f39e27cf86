//! Compilation and evaluation errors, worded as in Kubernetes and cel-go.

use std::fmt::{self, Write as _};

/// A compilation reports at most this many issues, as cel-go does.
pub(crate) const ISSUES_MAX: usize = 100;
/// The length in bytes of the longest source line that a report quotes. Each issue repeats its
/// line.
const SNIPPET_MAX: usize = 1024;

/// One error in an expression.
#[derive(Debug)]
pub(crate) struct Issue {
    /// The byte offset in the source, or `None` if the issue concerns the whole expression.
    pub(crate) at: Option<usize>,
    pub(crate) message: String,
}

impl Issue {
    pub(crate) fn new(at: usize, message: String) -> Self {
        Self {
            at: Some(at),
            message,
        }
    }
}

/// The reason why an expression does not compile. `Display` produces the complete detail of
/// Kubernetes' field error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompileError {
    /// Syntax or type errors such as `ERROR: <input>:1:5: undefined field 'x'`, each followed by
    /// its source line.
    Issues(String),
    /// A constant cannot be evaluated, as in `int('x')`.
    Instantiation(String),
}

impl CompileError {
    pub(crate) fn of(source: &str, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.at);
        let report = |Issue { at, message }: &Issue| {
            let Some(at) = *at else {
                return format!("ERROR: <input>:-1:0: {message}");
            };
            let start = source[..at].rfind('\n').map_or(0, |newline| newline + 1);
            let number = source[..start].matches('\n').count() + 1;
            let column = source[start..at].chars().count() + usize::from(!source.is_empty());
            let mut text = format!("ERROR: <input>:{number}:{column}: {message}");
            let line = source[start..].split('\n').next().unwrap_or_default();
            if !source.is_empty() && line.len() <= SNIPPET_MAX {
                // Like cel-go, pad with a full-width dot under each non-ASCII character to keep the
                // caret aligned.
                let dots: String = source[start..at]
                    .chars()
                    .map(|c| if c.is_ascii() { '.' } else { '．' })
                    .collect();
                let _ = write!(text, "\n | {}\n | {dots}^", line.replace('\t', " "));
            }
            text
        };
        Self::Issues(issues.iter().map(report).collect::<Vec<_>>().join("\n"))
    }
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Issues(text) => write!(f, "compilation failed: {text}"),
            Self::Instantiation(text) => write!(f, "program instantiation failed: {text}"),
        }
    }
}

impl std::error::Error for CompileError {}

/// The reason why an evaluation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The expression failed with a message such as `no such key: x` or `division by zero`.
    Failed(String),
    /// An operator or function was called with types that it does not accept.
    NoOverload,
    /// The evaluation exceeded [`CALL_COST_MAX`](crate::CALL_COST_MAX) or the memory limit.
    CostLimit,
    /// The evaluation cost more than the caller's remaining budget.
    OutOfBudget,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Failed(text) => text,
Self::NoOverload => "no such overload",
            Self::CostLimit => "operation cancelled: actual cost limit exceeded",
            Self::OutOfBudget => {
                "validation failed due to running out of cost budget, no further validation rules will be run"
            }
        })
    }
}

impl std::error::Error for Error {}
