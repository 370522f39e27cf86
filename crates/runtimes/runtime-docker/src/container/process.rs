//! A container's first process, as this machine's `/proc` shows it.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::ContainerId;

use crate::shared::{Shared, State, Tracked, lost};

/// How often the process of a stopping container is looked for while the Engine is gone.
const EXIT_POLL: Duration = Duration::from_millis(100);
/// The message for a container whose exit code is unknown.
const ENGINE_GONE: &str = "the container has exited while Docker Engine was not running";

#[derive(Debug)]
pub(super) struct Process {
    /// Its directory in `/proc`.
    pub(super) directory: PathBuf,
    /// The contents of the file `cgroup` there.
    pub(super) cgroups: String,
}

/// Runs `read` on a thread, unless the process is not visible, as with an Engine in a virtual
/// machine.
pub(super) async fn read<T: Send + 'static>(
    docker: &Docker,
    tracked: &Tracked,
    read: impl FnOnce(&Process) -> Option<T> + Send + 'static,
) -> Option<T> {
    read_of(pid(docker, tracked).await?, tracked, read).await
}

/// Finds the process of a container that has just started or been adopted, so that its exit can be
/// seen without the Engine.
pub(crate) fn locate(docker: &Docker, tracked: Tracked) {
    let docker = docker.clone();
    coracle_os::task::spawn(async move {
        if read(&docker, &tracked, |_| Some(())).await.is_some() {
            tracked.is_visible.store(true, Ordering::Release);
        }
    });
}

/// Reports the exit of a container that has been told to stop, if the Engine is not there to do so.
///
/// At a power-off the Engine stops beside the member, and closes its socket first. The member must
/// serve the container's volumes until it has exited, but no longer.
pub(crate) fn watch_exit(shared: &Arc<Shared>, id: ContainerId) {
    let shared = Arc::clone(shared);
    coracle_os::task::spawn(async move {
        while let Some(tracked) = shared.container(&id)
            && !matches!(tracked.state, State::Exited(_))
            && !shared.changes.is_closed()
        {
            if shared.engine.client().is_err()
                && tracked.is_visible.load(Ordering::Acquire)
                && let Some(pid) = tracked.pid.get()
                && read_of(*pid, &tracked, is_alive).await.is_none()
            {
                return shared.record_exit(&id, lost(ENGINE_GONE));
            }
            tokio::time::sleep(EXIT_POLL).await;
        }
    });
}

/// A process that nobody has reaped keeps its directory, but has no threads beyond its own entry.
fn is_alive(process: &Process) -> Option<()> {
    let status = fs::read_to_string(process.directory.join("status")).ok()?;
    let is_zombie = status.contains("State:\tZ") && status.contains("Threads:\t1\n");
    (!is_zombie).then_some(())
}

async fn read_of<T: Send + 'static>(
    pid: i64,
    tracked: &Tracked,
    read: impl FnOnce(&Process) -> Option<T> + Send + 'static,
) -> Option<T> {
    let directory = PathBuf::from(format!("/proc/{pid}"));
    let container = tracked.docker.clone();
    let reading = spawn_on_thread(move || {
        let cgroups = fs::read_to_string(directory.join("cgroup")).ok()?;
        // The number may belong to another process in this PID namespace, or may have been reused.
        let cgroups = cgroups.contains(&container).then_some(cgroups)?;
        read(&Process { directory, cgroups })
    });
    reading.await.ok()?
}

async fn pid(docker: &Docker, tracked: &Tracked) -> Option<i64> {
    if let Some(pid) = tracked.pid.get() {
        return Some(*pid);
    }
    let found = docker.inspect_container(&tracked.docker, None::<InspectContainerOptions>);
    let pid = found.await.ok()?.state?.pid.filter(|pid| *pid > 0)?;
    Some(*tracked.pid.get_or_init(|| pid))
}
