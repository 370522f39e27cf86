//! The helper: a copy of this binary that runs in a container, as root in the host's network
//! namespace. It makes the network changes that this process lacks permission for, and can change
//! nothing else. Its stdin closes when this process exits, and the helper then exits too.

use std::path::PathBuf;
use std::time::Duration;

use bollard::Docker;
use bollard::container::{AttachContainerResults, LogOutput};
use coracle_runtime::ByteStream;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use crate::engine::{Engine, sentence};
use crate::machine::{self, Errand};
use crate::watch;

/// The path of the binary inside the container.
const PROGRAM: &str = "/helper";
/// `NET_ADMIN` to change the network, and `DAC_OVERRIDE` to run a binary that only its owner may
/// read.
const CAPABILITIES: [&str; 2] = ["NET_ADMIN", "DAC_OVERRIDE"];
/// The buffer size in each direction, in bytes.
const BUFFER: usize = 64 << 10;
/// How long the helper may take to exit after its stdin has closed.
const END_WAIT: Duration = Duration::from_secs(5);

/// The options of a helper.
#[derive(Clone, Debug)]
pub struct HelperOptions {
    /// The path of the Engine's socket.
    pub socket: PathBuf,
    /// The cluster's unique name on this Engine.
    pub cluster: String,
    /// The arguments that tell the binary to act as the helper.
    pub arguments: Vec<String>,
}

/// Starts a helper and returns a stream connected to its stdin and stdout. The helper exits when
/// its stdin is closed or this process exits. EOF on the stream means that the helper has been
/// removed.
///
/// # Errors
///
/// Returns the reason why the helper did not start.
pub fn start_helper(options: HelperOptions) -> BoxFuture<'static, Result<ByteStream, String>> {
    Box::pin(async move {
        // Spawn a task, so that canceling the caller does not abandon the start halfway.
        let starting = tokio::spawn(async move { start(&options).await });
        starting
            .await
            .unwrap_or_else(|error| Err(format!("the start of a helper failed: {error}")))
    })
}

async fn start(options: &HelperOptions) -> Result<ByteStream, String> {
    let (docker, _) = Engine::new(options.socket.clone()).connect().await?;
    let program = std::env::current_exe()
        .map_err(|error| format!("this program's file is not known: {error}"))?;
    let program = current(program);
    let errand = Errand {
        cluster: &options.cluster,
        command: std::iter::once(PROGRAM.to_owned())
            .chain(options.arguments.iter().cloned())
            .collect(),
        capabilities: &CAPABILITIES,
        network: "host",
        mounts: vec![(program, PROGRAM, true)],
        listens: true,
    };
    let name = format!(
        "coracle_HOST_NETWORK_{}_{}",
        options.cluster,
        std::process::id()
    );
    let id = errand.make(&docker, &name).await?;
    match machine::begin(&docker, &id, true).await {
        Ok(attached) => {
            let (ours, theirs) = duplex(BUFFER);
            tokio::spawn(carry(docker, id, attached, theirs));
            Ok(Box::pin(ours.compat()))
        }
        Err(error) => {
            watch::remove(&docker, &id).await;
            Err(sentence(&error))
        }
    }
}

/// Returns the current path of the binary. After an upgrade, Linux marks the running executable as
/// deleted, and its replacement has the original name.
fn current(program: PathBuf) -> PathBuf {
    let successor = program
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"))
        .map(PathBuf::from);
    successor.filter(|path| path.exists()).unwrap_or(program)
}

/// Relays the helper's stdin and stdout until it exits, and then removes its container.
async fn carry(docker: Docker, id: String, attached: AttachContainerResults, stream: DuplexStream) {
    let AttachContainerResults {
        mut output,
        mut input,
    } = attached;
    let (mut heard, mut said) = tokio::io::split(stream);
    let hearing = async {
        let _ = tokio::io::copy(&mut heard, &mut input).await;
        let _ = input.shutdown().await;
        tokio::time::sleep(END_WAIT).await;
    };
    let saying = async {
        while let Some(Ok(piece)) = output.next().await {
            match piece {
                LogOutput::StdErr { message } => {
                    tracing::warn!(
                        "the host network's helper: {}",
                        String::from_utf8_lossy(&message).trim_end()
                    );
                }
                // Ignore the error. A caller that has stopped reading has also closed the helper's
                // stdin.
                LogOutput::StdOut { message } => _ = said.write_all(&message).await,
                LogOutput::StdIn { .. } | LogOutput::Console { .. } => {}
            }
        }
    };
    tokio::select! {
        () = hearing => {}
        () = saying => {}
    }
    watch::remove(&docker, &id).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_an_upgrade_the_helper_is_the_new_program() {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("coracle");
        let running = folder.path().join("coracle (deleted)");
        assert_eq!(current(running.clone()), running, "there is no other");
        std::fs::write(&program, "").unwrap();
        assert_eq!(current(running), program);
        assert_eq!(current(program.clone()), program);
    }
}
