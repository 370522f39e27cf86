//! Runs `kubectl exec` commands and `exec` probes and hooks through the function's own handler.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::{ByteReader, OpenError, ProbeResult, Session, SessionSpec};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, stream};
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use tokio_util::io::StreamReader;

use crate::error::ExecError;

/// A command's output: `Ok` if it succeeded, and `Err` if it failed.
pub(crate) type ExecOutcome = Result<String, ExecError>;
pub(crate) type Running = BoxFuture<'static, ExecOutcome>;

/// The maximum number of bytes of probe output to report. The kubelet has the same limit.
const PROBE_OUTPUT_MAX: usize = 10 << 10;

/// The handler that a function registered for exec commands.
#[derive(Clone)]
pub(crate) struct ExecHandler(pub(crate) Arc<dyn Fn(Vec<String>) -> Running + Send + Sync>);

impl fmt::Debug for ExecHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecHandler")
    }
}

/// Runs a command as a probe.
pub(crate) async fn probe(command: Result<Running, OpenError>, timeout: Duration) -> ProbeResult {
    let command = match command {
        Ok(command) => command,
        Err(error) => return ProbeResult::Failure(error.message),
    };
    match tokio::time::timeout(timeout, command).await {
        Ok(Ok(_)) => ProbeResult::Success,
        Ok(Err(error)) => {
            let output = error.to_string();
            ProbeResult::Failure(output[..output.floor_char_boundary(PROBE_OUTPUT_MAX)].to_owned())
        }
        Err(_) => ProbeResult::Failure(format!(
            "command timed out after {}s",
            timeout.as_secs_f64()
        )),
    }
}

/// Creates a session that delivers all output at once, when the command exits.
pub(crate) fn session(command: Running, spec: &SessionSpec) -> Session {
    let command = command.shared();
    let has_stderr = spec.stderr;
    let output = |is_stderr: bool| {
        let text = command.clone().map(move |outcome| match outcome {
            Ok(text) if !is_stderr => text,
            // The error goes to stdout if the session has no stderr.
            Err(error) if is_stderr == has_stderr => format!("{}\n", error.to_string().trim_end()),
            _ => String::new(),
        });
        let bytes =
            stream::once(text.map(|text| Ok::<_, std::io::Error>(bytes::Bytes::from(text))));
        Box::pin(StreamReader::new(bytes).compat()) as ByteReader
    };
    Session {
        stdin: None,
        stdout: spec.stdout.then(|| output(false)),
        stderr: spec.stderr.then(|| output(true)),
        resize: None,
        exit: Box::pin(command.map(|outcome| Ok(i32::from(outcome.is_err())))),
    }
}
