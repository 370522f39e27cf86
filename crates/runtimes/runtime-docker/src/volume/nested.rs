//! Mount points inside a volume of projected files. runc would create them in the mount above,
//! which is read-only, so the node does it beforehand, as the kubelet does.

use std::path::{Component, Path};
use std::{fs, io};

/// Creates the mount point for `path` in `directory`, if that is mounted above it. `source` is what
/// will be mounted there, unless that is a volume of the Engine.
///
/// No container can write to the directory, so it has no links but the node's own.
pub(super) fn create_mount_point(
    directory: &Path,
    mounted_at: &str,
    path: &str,
    source: Option<&Path>,
) -> io::Result<()> {
    let root = Path::new("/");
    let path = root.join(path);
    let Ok(inner) = path.strip_prefix(root.join(mounted_at)) else {
        return Ok(());
    };
    let point = directory.join(inner);
    let stays_inside = inner
        .components()
        .all(|it| matches!(it, Component::Normal(_)));
    if !stays_inside || point.exists() {
        return Ok(());
    }
    let is_file = source.is_some_and(|source| source.exists() && !source.is_dir());
    match point.parent() {
        Some(parent) if is_file => fs::create_dir_all(parent).and_then(|()| fs::write(&point, b"")),
        _ => fs::create_dir_all(&point),
    }
}
