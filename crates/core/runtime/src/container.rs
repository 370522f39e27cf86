//! Identifies a container, and describes its output and its exit.

use std::fmt;

use coracle_api::Uid;
use serde::{Deserialize, Serialize};

/// Identifies one instance of a pod's container. Every restart creates a new instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ContainerId {
    pub pod: Uid,
    /// The container's name, which is unique within the pod, including among init containers.
    pub container: String,
    /// The instance number, which starts at 0 and increases each time the container is created.
    pub instance: u32,
}

/// Formats as `<pod uid>/<container>/<instance>`.
impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.pod, self.container, self.instance)
    }
}

/// A container's exit status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, which is 137 if the container was killed.
    pub code: i32,
    /// The signal that killed the container, if any.
    pub signal: Option<i32>,
    /// A more specific reason than the exit code, such as `OOMKilled` or `FuelExhausted`.
    pub reason: Option<String>,
    /// The contents of the termination message file, or a trap's message. At most 4,096 bytes.
    pub message: Option<String>,
    /// The end of the container's output, limited to [`LOG_TAIL_BYTES`] and [`LOG_TAIL_LINES`].
    /// Runtimes leave this empty. The driver fills it in, and the agent uses it if
    /// `terminationMessagePolicy` says so.
    #[serde(default)]
    pub log_tail: Option<String>,
}

impl Exit {
    /// The exit code of a killed container: 128 plus `SIGKILL`.
    pub const KILLED: i32 = 137;
    /// The exit code of a container that has no handler for the stop signal: 128 plus `SIGTERM`.
    pub const TERMINATED: i32 = 143;

    /// Creates an exit status with this code and no other details.
    pub fn of(code: i32) -> Self {
        Self {
            code,
            signal: None,
            reason: None,
            message: None,
            log_tail: None,
        }
    }
}

/// The [`Exit::message`] of a WebAssembly component that failed without passing on its exit code.
/// It says little, so `FallbackToLogsOnError` shows the end of the log instead.
pub const EXIT_STATUS_UNKNOWN: &str =
    "the program reported a failure without a status: WASI's `exit` knows only success and failure";
/// The maximum number of log bytes in a termination message, as in Kubernetes.
pub const LOG_TAIL_BYTES: usize = 2048;
/// The maximum number of log lines in a termination message.
pub const LOG_TAIL_LINES: usize = 80;

/// One of a container's output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStream {
    Stdout,
    Stderr,
}
