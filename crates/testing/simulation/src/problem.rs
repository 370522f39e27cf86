//! The ways in which a run can fail.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use coracle_base::{causes, exact_duration};
use coracle_runtime::FaultTarget;
use coracle_why::line;

/// A container's exit with a code other than 0, or that of a server with any code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exit {
    pub(crate) pod: FaultTarget,
    pub(crate) container: String,
    pub(crate) code: i32,
    /// The last line of the container's output, or what it printed before a trap.
    pub(crate) last_words: Option<String>,
}

/// Formats as `exited with 1: "balance is 90"`.
impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exited with {}", self.code)?;
        match &self.last_words {
            Some(words) => write!(f, ": \"{}\"", line(words)),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("{job} {exit}")]
    JobExited { job: String, exit: Exit },
    /// The Job has failed without a main container's exit, for example at its deadline.
    #[error("{job} has failed: {}", line(.message))]
    JobFailed { job: String, message: String },
    #[error("the container {} of {} {}", .exit.container, .exit.pod, .exit)]
    Crashed { exit: Exit },
    #[error("the container {} of {} should keep running, but {}", .exit.container, .exit.pod, .exit)]
    Quit { exit: Exit },
    /// A guest has trapped in a request or a call, which its container survives.
    #[error("a handler in the container {container} of {pod} trapped: \"{}\"", line(.cause))]
    Trapped {
        pod: FaultTarget,
        container: String,
        /// The error that the guest printed, or else the trap's message.
        cause: String,
    },
    /// A node has stopped a container for a failed probe or hook, which no fault explains.
    #[error("the container {container} of {pod} failed its {}", line(.probe))]
    Unhealthy {
        pod: FaultTarget,
        container: String,
        probe: String,
    },
    /// A closure has returned an error, or has panicked.
    #[error("{check}: {}", indented(.message))]
    Closure {
        check: String,
        message: String,
        /// Where it has panicked.
        location: Option<String>,
    },
    /// Other code of the host has panicked, such as a closure's task or a function's HTTP handler.
    #[error("a task panicked: {}", indented(.message))]
    Panicked {
        message: String,
        location: Option<String>,
    },
    #[error("{check} did not finish within the timeout of {}", exact_duration(*.timeout))]
    TimedOut { check: String, timeout: Duration },
    #[error("the application did not start: {}", line(.cause))]
    NotStarted { cause: String },
    #[error("the application did not recover: {}", line(.cause))]
    NotRecovered { cause: String },
    #[error("the virtual clock stands still, because a task never waits")]
    Stalled,
    /// The cluster itself has panicked or stopped, or cannot inject or heal a fault.
    #[error("the cluster broke down: {message}")]
    BrokeDown { message: String },
}

/// Keeps the lines of a message apart, so that both sides of an `assert_eq!` line up.
/// Nothing is shortened, because they may differ only at the end, and are printed nowhere else.
fn indented(message: &str) -> String {
    let printable = |line: &str| line.replace(char::is_control, " ");
    let lines: Vec<String> = message.lines().map(printable).collect();
    lines.join("\n    ")
}

pub(crate) fn with_causes(error: &dyn Error) -> String {
    causes(error).fold(error.to_string(), |text, cause| {
        format!("{text}\ncaused by: {cause}")
    })
}

impl Problem {
    /// Returns whether another run has probably hit the same bug. The details may differ, because
    /// a smaller plan leads to other numbers and names.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
            && self.check() == other.check()
            && self.location() == other.location()
            && self.exit().map(|exit| exit.code) == other.exit().map(|exit| exit.code)
    }

    fn check(&self) -> Option<&str> {
        match self {
            Self::JobExited { job, .. } | Self::JobFailed { job, .. } => Some(job),
            Self::Closure { check, .. } | Self::TimedOut { check, .. } => Some(check),
            _ => None,
        }
    }

    pub(crate) fn location(&self) -> Option<&str> {
        match self {
            Self::Closure { location, .. } | Self::Panicked { location, .. } => location.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn exit(&self) -> Option<&Exit> {
        match self {
            Self::JobExited { exit, .. } | Self::Crashed { exit } | Self::Quit { exit } => {
                Some(exit)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exited(job: &str, code: i32, words: &str) -> Problem {
        Problem::JobExited {
            job: job.to_owned(),
            exit: Exit {
                pod: FaultTarget::pod("verify-x"),
                container: "c".to_owned(),
                code,
                last_words: Some(words.to_owned()),
            },
        }
    }

    #[test]
    fn two_assertions_of_one_closure_are_different_problems() {
        let failed = |location: &str, message: &str| Problem::Closure {
            check: "orders".to_owned(),
            message: message.to_owned(),
            location: Some(location.to_owned()),
        };
        assert!(failed("a.rs:1:1", "2 != 1").is_like(&failed("a.rs:1:1", "3 != 1")));
        assert!(!failed("a.rs:1:1", "2 != 1").is_like(&failed("a.rs:9:1", "2 != 1")));
    }

    #[test]
    fn problems_are_alike_if_the_same_check_fails_in_the_same_way() {
        let problem = exited("job/a", 1, "balance is 90");
        assert!(problem.is_like(&exited("job/a", 1, "balance is 10")));
        assert!(!problem.is_like(&exited("job/a", 2, "balance is 90")));
        assert!(!problem.is_like(&exited("job/b", 1, "balance is 90")));
        assert!(!problem.is_like(&Problem::TimedOut {
            check: "job/a".to_owned(),
            timeout: Duration::from_secs(1),
        }));
    }
}
