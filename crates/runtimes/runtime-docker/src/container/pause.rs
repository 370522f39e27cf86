//! Freezes a pod's containers, for a backup or a sleep.
//!
//! The Engine keeps a container frozen until it is told otherwise, and containers outlive this
//! process. So each pause has a [`Watchdog`], and a node that starts thaws what it adopts.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::Docker;
use coracle_api::Uid;
use coracle_runtime::{Paused, Pausing, RuntimeError};
use futures_util::future::{BoxFuture, join_all};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;

use crate::error::{DockerError, describe};
use crate::shared::{Shared, State, Tracked};

/// How often a pause looks whether the containers that it waits for have started.
const START_POLL: Duration = Duration::from_millis(50);

/// Waits for the end of its input, and then prints its argument. The first delay lets the Engine
/// finish a request to freeze, and the second keeps the connection open for the response.
const WATCHDOG_SCRIPT: &str = r#"read -r line; sleep 1; printf %s "$1"; sleep 5"#;

type Outcome = Result<(), DockerError>;

/// Returns the task that pauses a pod, and the caller's side of it. The task must be spawned, so
/// that it thaws the containers even if the caller gives up.
pub(crate) fn begin(shared: Arc<Shared>, pod: Uid) -> (BoxFuture<'static, ()>, Pausing) {
    let (report_frozen, frozen) = oneshot::channel();
    let (release, released) = oneshot::channel::<()>();
    let (report_thawed, thawed) = oneshot::channel();
    let task = async move {
        let outcome = hold(&shared, &pod, report_frozen, released).await;
        let _ = report_thawed.send(outcome);
    };
    let outcome = async move {
        let outcome = thawed.await.unwrap_or(Err(DockerError::Stopping));
        outcome.map_err(RuntimeError::new)
    };
    let pausing = async move {
        if frozen.await.is_err() {
            // There was nothing to freeze, or the task has failed.
            outcome.await?;
            return Ok(Paused::new(std::future::ready(Ok(()))));
        }
        Ok(Paused::new(async move {
            drop(release);
            outcome.await
        }))
    };
    (Box::pin(task), Box::pin(pausing))
}

/// Keeps a pod's containers frozen until `released`. Fails unless all of them stayed frozen.
async fn hold(
    shared: &Shared,
    pod: &Uid,
    report_frozen: oneshot::Sender<()>,
    released: oneshot::Receiver<()>,
) -> Outcome {
    while is_starting(shared, pod) {
        if report_frozen.is_closed() {
            return Ok(());
        }
        tokio::time::sleep(START_POLL).await;
    }
    let tracked = alive(shared, pod);
    if tracked.is_empty() {
        return Ok(());
    }
    let mut without_commands = Vec::new();
    for container in &tracked {
        without_commands.push(container.freezer.write().await);
    }
    if report_frozen.is_closed() {
        return Ok(());
    }
    let containers: Vec<&String> = tracked.iter().map(|it| &it.docker).collect();
    let docker = shared.engine.client()?;
    // A shutdown waits for this permit, so it finds no frozen container.
    let permit = shared.changes.acquire().await;
    let _permit = permit.map_err(|_| DockerError::Stopping)?;

    let socket = &shared.options.socket;
    let watchdogs = join_all(containers.iter().map(|id| Watchdog::start(socket, id))).await;
    let freezes = join_all(containers.iter().map(|id| docker.pause_container(id))).await;
    let frozen = freezes.into_iter().collect::<Result<(), _>>();
    if frozen.is_ok() && report_frozen.send(()).is_ok() {
        let _ = released.await;
    }
    let has_newcomer = alive(shared, pod)
        .iter()
        .any(|it| !containers.contains(&&it.docker));

    let thaws = containers.iter().zip(watchdogs);
    let thaws = join_all(thaws.map(|(id, watchdog)| thaw(&docker, id, watchdog))).await;
    frozen?;
    thaws.into_iter().collect::<Outcome>()?;
    if has_newcomer {
        return Err(DockerError::StartedDuringPause);
    }
    Ok(())
}

/// Whether the pod may have a running container that cannot be frozen yet.
fn is_starting(shared: &Shared, pod: &Uid) -> bool {
    let containers = shared.of_pod(pod);
    !shared.reported_existing.load(Ordering::Acquire)
        || containers.iter().any(|(_, it)| it.state == State::Starting)
}

/// Returns the pod's containers that may have processes.
fn alive(shared: &Shared, pod: &Uid) -> Vec<Tracked> {
    let containers = shared.of_pod(pod).into_iter();
    containers
        .filter(|(_, tracked)| matches!(tracked.state, State::Starting | State::Running))
        .map(|(_, tracked)| tracked)
        .collect()
}

/// Fails if the container was no longer frozen. After any failure, the watchdog tries too.
async fn thaw(docker: &Docker, id: &str, watchdog: Option<Watchdog>) -> Outcome {
    docker.unpause_container(id).await?;
    if let Some(watchdog) = watchdog {
        watchdog.dismiss().await;
    }
    Ok(())
}

/// Thaws a container that an earlier process has left frozen.
pub(crate) async fn thaw_abandoned(docker: &Docker, id: &str) {
    if let Err(error) = docker.unpause_container(id).await {
        // Its watchdog may have been faster.
        tracing::debug!(container = id, error = describe(&error), "cannot thaw");
    }
}

/// A shell that thaws a container when this value is dropped, or when this process dies.
///
/// Its input is a pipe from this process, which the kernel closes in either case. Its output is a
/// connection to the Engine, so it only has to print a request.
struct Watchdog(Child);

impl Watchdog {
    async fn start(socket: &Path, container: &str) -> Option<Self> {
        let started = Self::spawn(socket, container).await;
        let warn = |error: &io::Error| {
            tracing::warn!(%error, "if this member dies now, a container stays paused until it is back");
        };
        started.inspect_err(warn).ok()
    }

    async fn spawn(socket: &Path, container: &str) -> io::Result<Self> {
        let engine = UnixStream::connect(socket).await?.into_std()?;
        let request = format!(
            "POST /containers/{container}/unpause HTTP/1.1\r\nHost: docker\r\nContent-Length: 0\r\n\r\n"
        );
        Command::new("/bin/sh")
            .args(["-c", WATCHDOG_SCRIPT, "coracle-watchdog", &request])
            .stdin(Stdio::piped())
            .stdout(OwnedFd::from(engine))
            .stderr(Stdio::null())
            // A signal from the member's terminal must not reach it.
            .process_group(0)
            .spawn()
            .map(Self)
    }

    async fn dismiss(mut self) {
        let _ = self.0.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn a_watchdog_asks_the_engine_to_thaw_its_container_unless_it_is_dismissed() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("engine");
        let engine = UnixListener::bind(&socket).unwrap();
        let next_request = async || {
            let (client, _) = engine.accept().await.unwrap();
            BufReader::new(client).lines().next_line().await.unwrap()
        };

        let dismissed = Watchdog::start(&socket, "one").await.unwrap();
        dismissed.dismiss().await;
        assert_eq!(next_request().await, None);

        // This closes the pipe, as the death of this process would.
        drop(Watchdog::start(&socket, "two").await.unwrap());
        let request = next_request().await.unwrap();
        assert_eq!(request, "POST /containers/two/unpause HTTP/1.1");
    }
}
