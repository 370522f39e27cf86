//! Finds the Engine that the `docker` command uses.

use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Where Docker Engine listens by default.
const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";

/// An Engine that is reached over the network.
#[derive(Debug, thiserror::Error)]
#[error(
    "`docker` uses the Engine at {0}, but a node needs a Unix socket; name one with --docker SOCKET, or unset DOCKER_HOST and choose one with `docker context use`"
)]
pub(crate) struct RemoteEngine(String);

/// Returns the socket that `DOCKER_HOST` or the current context names.
pub(crate) fn socket() -> Result<PathBuf, RemoteEngine> {
    let named = std::env::var("DOCKER_HOST")
        .ok()
        .filter(|host| !host.is_empty());
    let host = named
        .or_else(host_of_context)
        .unwrap_or_else(|| DEFAULT_HOST.to_owned());
    let path = host.strip_prefix("unix://").map(PathBuf::from);
    path.ok_or(RemoteEngine(host))
}

fn host_of_context() -> Option<String> {
    // Most users have no contexts, and their start does not wait for the command.
    let config = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let config = config.or_else(|| Some(std::env::home_dir()?.join(".docker")))?;
    if !config.join("contexts").exists() {
        return None;
    }
    let output = Command::new("docker")
        .args(["context", "inspect", "--format={{.Endpoints.docker.Host}}"])
        .stderr(Stdio::inherit())
        .output()
        .ok()?;
    let host = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    (output.status.success() && !host.is_empty()).then_some(host)
}
