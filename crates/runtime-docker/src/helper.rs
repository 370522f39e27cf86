//! A helper is this program in a container, as root in the machine's network. It makes the changes
//! that this process may not. It may change the network and nothing else. Its input ends with this
//! process, and it with its input.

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

/// Where the container has this program.
const PROGRAM: &str = "/helper";
/// To change the network; and to run a program that only its owner may read.
const CAPABILITIES: [&str; 2] = ["NET_ADMIN", "DAC_OVERRIDE"];
/// How many bytes wait for either side.
const BUFFER: usize = 64 << 10;
/// How long it may take to end once its input has ended.
const END_WAIT: Duration = Duration::from_secs(5);

/// The options of a helper.
#[derive(Clone, Debug)]
pub struct HelperOptions {
    /// The Engine's socket.
    pub socket: PathBuf,
    /// The cluster's unique name on this Engine.
    pub cluster: String,
    /// The arguments by which this program knows that it is the helper.
    pub arguments: Vec<String>,
}

/// Starts a helper, and gives its input and output. It ends when the input is closed or this
/// process ends; the output's end says that nothing of it is left.
///
/// # Errors
///
/// The reason why the helper did not start.
pub fn start_helper(options: HelperOptions) -> BoxFuture<'static, Result<ByteStream, String>> {
    Box::pin(async move {
        // In a task, which does not stop half-way when the caller is cancelled.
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

/// Where the program's file is now. After an upgrade Linux calls the running one deleted, and its
/// successor has the name.
fn current(program: PathBuf) -> PathBuf {
    let successor = program
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"))
        .map(PathBuf::from);
    successor.filter(|path| path.exists()).unwrap_or(program)
}

/// Carries the helper's input and output until it has ended, and removes it.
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
                // A process that does not listen any more has closed its input, too.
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
