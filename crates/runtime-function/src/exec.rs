//! Commands in a container: `kubectl exec`, and probes and hooks of the kind `exec`. The function's
//! own handler answers them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coracle_runtime::{ByteReader, OpenError, ProbeResult, Session, SessionSpec};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, stream};
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use tokio_util::io::StreamReader;

/// The output of a command that succeeded, or of one that failed.
pub(crate) type Answer = Result<String, String>;
/// A command that runs.
pub(crate) type Running = BoxFuture<'static, Answer>;

/// The most of a probe's output that is told, as the kubelet has it.
const PROBE_OUTPUT_MAX: usize = 10 << 10;

/// A function's handler of commands.
#[derive(Clone)]
pub(crate) struct ExecHandler(pub(crate) Arc<dyn Fn(Vec<String>) -> Running + Send + Sync>);

impl fmt::Debug for ExecHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecHandler")
    }
}

/// The result of a command as a probe's.
pub(crate) async fn probe(command: Result<Running, OpenError>, timeout: Duration) -> ProbeResult {
    let command = match command {
        Ok(command) => command,
        Err(error) => return ProbeResult::Failure(error.message),
    };
    match tokio::time::timeout(timeout, command).await {
        Ok(Ok(_)) => ProbeResult::Success,
        Ok(Err(output)) => {
            ProbeResult::Failure(output[..output.floor_char_boundary(PROBE_OUTPUT_MAX)].to_owned())
        }
        Err(_) => ProbeResult::Failure(format!(
            "command timed out after {}s",
            timeout.as_secs_f64()
        )),
    }
}

/// A session whose output comes whole, when the command has ended.
pub(crate) fn session(command: Running, spec: &SessionSpec) -> Session {
    let command = command.shared();
    let has_stderr = spec.stderr;
    let output = |is_stderr: bool| {
        let text = command.clone().map(move |answer| match answer {
            Ok(text) if !is_stderr => text,
            Err(text) if is_stderr == has_stderr => format!("{}\n", text.trim_end()),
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
        exit: Box::pin(command.map(|answer| Ok(i32::from(answer.is_err())))),
    }
}
