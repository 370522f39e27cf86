//! A container's first process, as this machine's `/proc` shows it.

use std::fs;
use std::path::PathBuf;

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;
use coracle_os::task::spawn_on_thread;

use crate::shared::Tracked;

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
    let directory = PathBuf::from(format!("/proc/{}", pid(docker, tracked).await?));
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
