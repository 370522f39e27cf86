//! Keeps the node's protected paths out of `hostPath` mounts.
//!
//! The runtime rejects a mount of a protected path, and masks protected paths beneath a mount. The
//! Engine resolves the paths again when the container starts, so this check cannot stop a container
//! that swaps symlinks at that moment. Pod Security has to prevent that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_runtime::{ContainerError, ContainerSpec, Propagation};
use coracle_sandbox::pod_files::relative;

use super::{Backing, Mounted};
use crate::error::VolumeError;

/// Each process has a directory here, with a symlink to its view of the node's files.
const PROC: &str = "/proc";

/// Resolves the symlinks in a path whose last components need not exist.
fn real(path: &Path) -> PathBuf {
    let existing = path
        .ancestors()
        .find_map(|above| Some((above, above.canonicalize().ok()?)));
    let Some((above, mut resolved)) = existing else {
        return path.to_owned();
    };
    resolved.extend(path.strip_prefix(above).into_iter().flatten());
    resolved
}

/// Resolves the symlinks in a path, and rejects it if it is protected or beneath a protected path.
pub(super) fn check(path: &Path, protected: &[PathBuf]) -> Result<PathBuf, VolumeError> {
    let found = real(path);
    if protected
        .iter()
        .any(|protected| found.starts_with(real(protected)))
    {
        return Err(VolumeError::Protected {
            path: path.to_owned(),
        });
    }
    Ok(found)
}

/// Checks a container's `hostPath` mounts, and returns the additional mounts that mask the
/// protected paths beneath them.
///
/// This also resolves the symlinks in the volumes' paths, because some point elsewhere for the
/// Engine than for this process. With `host_pid`, the pod sees the node's processes anyway, so
/// `/proc` is not masked.
pub(crate) fn masks(
    spec: &ContainerSpec,
    volumes: &mut BTreeMap<String, Backing>,
    host_pid: bool,
) -> Result<Vec<Mounted>, ContainerError> {
    let mut masks = BTreeMap::new();
    for mount in &spec.mounts {
        let Some(Backing::Host(volume)) = volumes.get_mut(&mount.volume) else {
            continue;
        };
        if volume.protected.is_empty() {
            continue;
        }
        volume.path = check(&volume.path, &volume.protected)
            .map_err(|error| ContainerError::Create(error.to_string()))?;
        let source = match &mount.sub_path {
            Some(sub_path) => relative(sub_path)
                .map_err(VolumeError::from)
                .and_then(|part| check(&volume.path.join(part), &volume.protected))
                .map_err(|error| ContainerError::Config(error.to_string()))?,
            None => volume.path.clone(),
        };
        let mut hidden: Vec<PathBuf> = volume
            .protected
            .iter()
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        if !host_pid {
            if shows_processes(&source) {
                return Err(ContainerError::Create(format!(
                    "hostPath {}: only a pod with hostPID may mount the node's processes",
                    source.display()
                )));
            }
            hidden.push(PROC.into());
        }
        let outermost = hidden.iter().filter(|path| {
            !hidden
                .iter()
                .any(|other| other != *path && path.starts_with(other))
        });
        for (path, below) in
            outermost.filter_map(|path| Some((path, path.strip_prefix(&source).ok()?)))
        {
            if mount.propagation == Propagation::Bidirectional {
                // The mask would propagate back and hide the path on the node too.
                return Err(ContainerError::Create(format!(
                    "hostPath {}: a Bidirectional mount cannot hide {}",
                    source.display(),
                    path.display()
                )));
            }
            for level in below
                .ancestors()
                .filter(|level| !level.as_os_str().is_empty())
            {
                let target = Path::new(&mount.path).join(level);
                let covers = |other: &str| {
                    target.starts_with(other) && !Path::new(&mount.path).starts_with(other)
                };
                if spec.mounts.iter().any(|other| covers(&other.path)) {
                    continue;
                }
                let shown = target.to_string_lossy().into_owned();
                let propagation = mount.propagation;
                let mask = match (level == below, path.is_dir()) {
                    (true, true) => Mounted::Empty { path: shown },
                    (true, false) => Mounted::Path {
                        host: "/dev/null".into(),
                        path: shown,
                        read_only: true,
                        propagation,
                    },
                    // Turn each directory on the way into a mount point, which cannot be renamed. A
                    // rename would move the protected path out from under its mask.
                    (false, _) => Mounted::Path {
                        host: source.join(level),
                        path: shown,
                        read_only: mount.read_only,
                        propagation,
                    },
                };
                masks.insert(target, mask);
            }
        }
    }
    Ok(masks.into_values().collect())
}

/// Returns whether a path is `/proc` itself or inside a process's directory there.
fn shows_processes(path: &Path) -> bool {
    let is_number = |name: &std::ffi::OsStr| name.as_encoded_bytes().iter().all(u8::is_ascii_digit);
    path.strip_prefix(PROC)
        .is_ok_and(|rest| rest.iter().next().is_none_or(is_number))
}
