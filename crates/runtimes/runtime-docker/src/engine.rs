//! The connection to Docker Engine. The runtime reconnects after losing it, and reports each
//! change.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::errors::Error;
use bollard::{API_DEFAULT_VERSION, Docker};
use tokio::sync::watch;

use crate::error::{EngineError, describe};

pub(crate) mod containers;

/// The timeout in seconds for requests other than pulls and streams. Docker can take minutes to
/// create a container on a slow disk.
const REQUEST_SECONDS: u64 = 300;
/// The delay between attempts to reach the Engine.
const RETRY: Duration = Duration::from_secs(1);

/// How long a pod operation waits for the Engine to come back.
const RECONNECT_WAIT: Duration = Duration::from_mins(1);

/// The connected client, or the reason why there is none.
type State = Result<Docker, EngineError>;

#[derive(Debug)]
pub(crate) struct Engine {
    socket: PathBuf,
    state: watch::Sender<State>,
    /// Whether the Engine has ever been connected.
    was_connected: AtomicBool,
    is_podman: AtomicBool,
    /// The Engine's data directory for images and containers, once it is known.
    pub(crate) root: OnceLock<PathBuf>,
    /// The architecture of the Engine's machine, as images name it.
    pub(crate) architecture: OnceLock<String>,
}

impl Engine {
    /// Creates a handle without connecting.
    pub(crate) fn new(socket: PathBuf) -> Self {
        let error = EngineError::NotConnected {
            socket: socket.clone(),
        };
        Self {
            socket,
            state: watch::channel(Err(error)).0,
            was_connected: AtomicBool::new(false),
            is_podman: AtomicBool::new(false),
            root: OnceLock::new(),
            architecture: OnceLock::new(),
        }
    }

    /// Returns the client, or the reason why there is none.
    pub(crate) fn client(&self) -> State {
        self.state.borrow().clone()
    }

    /// Returns the client, waiting a while if the connection was lost. This keeps a short Engine
    /// restart from putting pods into a longer backoff.
    pub(crate) async fn wait_for_client(&self) -> State {
        if self.client().is_err() && self.was_connected.load(Ordering::Relaxed) {
            let _ = tokio::time::timeout(RECONNECT_WAIT, self.connected()).await;
        }
        self.client()
    }

    /// Waits until there is a client, and returns it.
    pub(crate) async fn connected(&self) -> Docker {
        let mut state = self.state.subscribe();
        loop {
            if let Ok(client) = &*state.borrow_and_update() {
                return client.clone();
            }
            // This cannot fail, because `self` owns the sender.
            let _ = state.changed().await;
        }
    }

    /// Tries to connect once. Returns the client and the Engine's version, such as
    /// `docker://28.1.0`.
    pub(crate) async fn connect(&self) -> Result<(Docker, String), EngineError> {
        self.publish(self.try_connect().await)
    }

    /// Passes the result of an attempt on to all who need a client, and returns it.
    pub(crate) fn publish(
        &self,
        found: Result<(Docker, String), EngineError>,
    ) -> Result<(Docker, String), EngineError> {
        self.was_connected
            .fetch_or(found.is_ok(), Ordering::Relaxed);
        let _ = self.state.send_replace(
            found
                .as_ref()
                .map(|(client, _)| client.clone())
                .map_err(Clone::clone),
        );
        found
    }

    /// Like [`Self::connect`], but nobody else gets the client yet.
    pub(crate) async fn try_connect(&self) -> Result<(Docker, String), EngineError> {
        // Probe the socket first, because the client's error does not distinguish a missing socket
        // from a permission problem.
        tokio::net::UnixStream::connect(&self.socket)
            .await
            .map_err(|error| {
                let reason = match error.kind() {
                    std::io::ErrorKind::NotFound => {
                        "there is no such socket, so Docker is not installed or not running".into()
                    }
                    std::io::ErrorKind::PermissionDenied => {
                        "permission denied: run as root, or as a user of the group docker".into()
                    }
                    std::io::ErrorKind::ConnectionRefused => {
                        "connection refused, so Docker is not running".into()
                    }
                    _ => error.to_string(),
                };
                EngineError::Unreachable {
                    socket: self.socket.clone(),
                    reason,
                }
            })?;
        let failed = |error: Error| EngineError::NoResponse {
            socket: self.socket.clone(),
            reason: describe(&error),
        };
        let path = self.socket.to_string_lossy();
        let client = Docker::connect_with_unix(&path, REQUEST_SECONDS, API_DEFAULT_VERSION)
            .map_err(failed)?;
        let client = client.negotiate_version().await.map_err(failed)?;
        let about = client.version().await.map_err(failed)?;
        let mut components = about.components.iter().flatten();
        let is_podman = components.any(|component| component.name.starts_with("Podman"));
        self.is_podman.store(is_podman, Ordering::Relaxed);
        self.architecture
            .get_or_init(|| about.arch.unwrap_or_default());
        let version = about.version.unwrap_or_default();
        Ok((client, format!("docker://{version}")))
    }

    /// Returns whether it is Podman that serves Docker's API.
    pub(crate) fn is_podman(&self) -> bool {
        self.is_podman.load(Ordering::Relaxed)
    }

    /// Records that the Engine no longer responds.
    pub(crate) fn lost(&self) {
        let socket = self.socket.clone();
        let _ = self.state.send_replace(Err(EngineError::Lost { socket }));
    }
}

/// Waits before a retry.
pub(crate) async fn pause() {
    tokio::time::sleep(RETRY).await;
}

/// Returns whether Docker reported that the object does not exist.
pub(crate) fn is_missing(error: &Error) -> bool {
    has_status(error, 404)
}

/// Returns whether Docker reported a conflict, for example that the object already exists or is in
/// use.
pub(crate) fn is_conflict(error: &Error) -> bool {
    has_status(error, 409)
}

pub(crate) fn has_status(error: &Error, code: u16) -> bool {
    matches!(error, Error::DockerResponseServerError { status_code, .. } if *status_code == code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_engine_that_was_lost_is_waited_for_and_one_that_never_was_is_not() {
        let engine = Engine::new("/nowhere/docker.sock".into());
        let began = tokio::time::Instant::now();
        assert!(engine.wait_for_client().await.is_err());
        assert_eq!(began.elapsed(), Duration::ZERO);
        engine.was_connected.store(true, Ordering::Relaxed);
        engine.lost();
        assert_eq!(
            engine.wait_for_client().await.unwrap_err(),
            EngineError::Lost {
                socket: engine.socket.clone()
            }
        );
        assert_eq!(began.elapsed(), RECONNECT_WAIT);
    }
}
