//! Mount points inside a volume of projected files. runc would create them in the mount above,
//! which is read-only, so the node does it beforehand, as the kubelet does.

use std::fs;
use std::path::{Component, Path};

use super::{Mounted, at};
use crate::error::VolumeError;

/// Creates a mount point in `directory` for each mount below the place where it is mounted. No
/// container can write there, so it has no links but the node's own.
pub(super) fn create_mount_points(
    directory: &Path,
    mounted_at: &str,
    mounts: &[Mounted],
) -> Result<(), VolumeError> {
    let root = Path::new("/");
    for mount in mounts {
        let (path, is_directory) = match mount {
            Mounted::Path { host, path, .. } => (path, host.is_dir() || !host.exists()),
            Mounted::Volume { path, .. } | Mounted::Empty { path } => (path, true),
        };
        let path = root.join(path);
        let Ok(inner) = path.strip_prefix(root.join(mounted_at)) else {
            continue;
        };
        let point = directory.join(inner);
        let stays_inside = inner
            .components()
            .all(|it| matches!(it, Component::Normal(_)));
        if !stays_inside || point.exists() {
            continue;
        }
        let created = match point.parent() {
            Some(parent) if !is_directory => {
                fs::create_dir_all(parent).and_then(|()| fs::write(&point, b""))
            }
            _ => fs::create_dir_all(&point),
        };
        created.map_err(at("create", &point))?;
    }
    Ok(())
}
