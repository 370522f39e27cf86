//! Sessions in containers: `exec` and `attach`, as byte streams that never pass through the agent.

use std::fmt;
use std::pin::Pin;

use coracle_api::Uid;

use super::OpenError;

/// The kind of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// Runs an additional command in the container. Holds the program and its arguments, and is
    /// never empty.
    Exec(Vec<String>),
    /// Attaches to the container's main program.
    Attach,
}

/// A session to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionSpec {
    pub pod: Uid,
    /// The container's name in the pod.
    pub container: String,
    pub kind: SessionKind,
    /// Whether the client writes to standard input.
    pub stdin: bool,
    /// Whether the client reads standard output.
    pub stdout: bool,
    /// Whether the client reads standard error. This is never set together with `tty`.
    pub stderr: bool,
    /// Whether the session has a terminal.
    pub tty: bool,
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TerminalSize {
    /// The number of columns.
    pub width: u16,
    /// The number of rows.
    pub height: u16,
}

/// A source of bytes.
pub type ByteReader = Pin<Box<dyn futures_io::AsyncRead + Send>>;
/// A sink of bytes.
pub type ByteWriter = Pin<Box<dyn futures_io::AsyncWrite + Send>>;
/// Resizes a terminal without blocking.
pub type Resize = Box<dyn FnMut(TerminalSize) + Send>;
/// A future that resolves to the program's exit code, or to the reason why it is unknown.
pub type SessionExit = Pin<Box<dyn Future<Output = Result<i32, OpenError>> + Send>>;
/// A future that resolves to an open session.
pub type Opening = Pin<Box<dyn Future<Output = Result<Session, OpenError>> + Send>>;

/// An open session. A runtime guarantees:
///
/// - The session belongs to the container instance that is running when it is opened. Opening
///   fails if none is running.
/// - Exactly the requested streams are present. With `tty` there is no `stderr`, because a
///   terminal has only one output.
/// - Streams apply backpressure. A client that does not read blocks the program, and loses nothing.
/// - The program sees EOF when `stdin` is closed or dropped. `stdout` and `stderr` reach EOF after
///   the program's last write.
/// - `exit` resolves when the program exits, which may be before its output has been read.
/// - Dropping the session closes the streams. That may terminate a program started by `exec`, but
///   never one joined by `attach`.
pub struct Session {
    /// The program's standard input, if requested.
    pub stdin: Option<ByteWriter>,
    /// The program's standard output, if requested.
    pub stdout: Option<ByteReader>,
    /// The program's standard error, if requested.
    pub stderr: Option<ByteReader>,
    /// Present if the session has a terminal.
    pub resize: Option<Resize>,
    pub exit: SessionExit,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("stdin", &self.stdin.is_some())
            .field("stdout", &self.stdout.is_some())
            .field("stderr", &self.stderr.is_some())
            .field("resize", &self.resize.is_some())
            .finish_non_exhaustive()
    }
}
