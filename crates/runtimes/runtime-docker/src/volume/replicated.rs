//! Replicated volumes, which containers reach through a FUSE mount of this process.
//!
//! This process must never use such a mount by its path (see [`coracle_fuse`]). Everything here goes
//! to the volume directly.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_fuse::{Mount, Pinned};
use coracle_os::task::spawn_on_thread;
use coracle_runtime::budget::{Budgets, Guard, Owner};
use coracle_runtime::{
    ContainerError, ContainerSpec, FsGroupChangePolicy, RuntimeError, RuntimeEvent, RuntimeHost,
};
use coracle_sandbox::open_files;
use coracle_sandbox::pod_files::relative;
use coracle_sandbox::replicated::{Frontend, MountError, attach, open};
use coracle_volume::{
    Attributes, FileError, FileKind, FileSystem, InodeId, SetAttributes, Volumes,
};

use super::Backing;
use crate::error::VolumeError;

/// The bits that an `fsGroup` adds to a directory's mode, including setgid.
const GROUP_DIRECTORY: u32 = 0o2770;
/// The bits that it adds to a file's mode.
const GROUP_FILE: u32 = 0o660;
/// A mount keeps its connection and its mount point open.
const MOUNT_DESCRIPTORS: u64 = 2;
/// The interval between checks on a machine without FUSE.
const FUSE_RETRY: Duration = Duration::from_secs(5);

/// Reports whether this process can mount volumes, and keeps checking until it can.
pub(crate) async fn report_fuse(host: Arc<dyn RuntimeHost>) {
    let mut reported = None;
    loop {
        let remedy = coracle_fuse::remedy();
        let checked = spawn_on_thread(coracle_fuse::check).await;
        let Err(error) = checked.map_err(io::Error::other).flatten() else {
            return host.event(RuntimeEvent::Fuse(Ok(())));
        };
        if reported.replace(remedy) != Some(remedy) {
            let advice = remedy.map_or_else(|| error.to_string(), str::to_owned);
            let message = format!(
                "containers cannot mount replicated claims, because FUSE is not set up: {advice}"
            );
            host.event(RuntimeEvent::Fuse(Err(RuntimeError::new(message))));
        }
        // An attempt starts programs, so none is made while it is sure to fail.
        loop {
            tokio::time::sleep(FUSE_RETRY).await;
            if remedy.is_none() || coracle_fuse::remedy() != remedy {
                break;
            }
        }
    }
}

/// A pod's share of a mounted volume. The volume is unmounted when the last one is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Replicated(Arc<Served>);

#[derive(Debug)]
struct Served {
    mount: Mount,
    files: Arc<dyn FileSystem>,
    _descriptors: Guard,
}

impl Frontend for Served {
    fn is_usable(&self) -> bool {
        self.mount.is_connected()
    }
}

impl PartialEq for Replicated {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Replicated {}

impl Replicated {
    /// Mounts a volume whose writer is this node in the given epoch. All pods get the same mount,
    /// so that they share the kernel's cache and locks.
    pub(crate) fn mount(
        volumes: Option<&dyn Volumes>,
        volume: &str,
        epoch: u64,
        budgets: &Budgets,
        namespace: &str,
    ) -> Result<Self, MountError> {
        let files = open(volumes, volume, epoch)?;
        let serve = || {
            let owner = Owner::new("volume", namespace, volume);
            let descriptors = open_files::take(&owner, MOUNT_DESCRIPTORS);
            Ok(Served {
                _descriptors: descriptors.map_err(io::Error::other)?,
                mount: Mount::new(Arc::clone(&files), budgets, owner)?,
                files: Arc::clone(&files),
            })
        };
        attach(&files, serve).map(Self)
    }

    /// Returns the path that the Engine mounts. A subpath must have been pinned.
    pub(super) fn source(&self, sub_path: Option<&str>) -> Result<PathBuf, VolumeError> {
        let mut path = self.0.mount.path().to_owned();
        path.extend(sub_path.map(relative).transpose()?);
        Ok(path)
    }

    /// Assigns all files to a group, with the modes that a local claim gets.
    pub(crate) fn apply_fs_group(
        &self,
        group: u32,
        policy: FsGroupChangePolicy,
    ) -> Result<(), MountError> {
        Ok(apply_fs_group(&*self.0.files, group, policy)?)
    }
}

fn apply_fs_group(
    files: &dyn FileSystem,
    group: u32,
    policy: FsGroupChangePolicy,
) -> Result<(), FileError> {
    let root = files.attributes(InodeId::ROOT)?;
    if policy != FsGroupChangePolicy::Always && changes_for_group(&root, group).is_none() {
        return Ok(());
    }
    let mut inodes = BTreeSet::from([InodeId::ROOT]);
    let mut directories = vec![InodeId::ROOT];
    while let Some(directory) = directories.pop() {
        for entry in unless_removed(files.list(directory))?.unwrap_or_default() {
            if inodes.insert(entry.inode) && entry.kind == FileKind::Directory {
                directories.push(entry.inode);
            }
        }
    }
    // The root has the lowest number. It comes last, so that an interrupted walk is repeated.
    for inode in inodes.into_iter().rev() {
        let found = unless_removed(files.attributes(inode))?;
        if let Some(changes) = found.and_then(|found| changes_for_group(&found, group)) {
            unless_removed(files.set_attributes(inode, changes))?;
        }
    }
    Ok(())
}

/// Returns `None` for a file that another pod has removed during the walk.
fn unless_removed<T>(result: Result<T, FileError>) -> Result<Option<T>, FileError> {
    match result {
        Err(FileError::NotFound) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns what an inode lacks for a group, or `None` if it lacks nothing.
fn changes_for_group(found: &Attributes, group: u32) -> Option<SetAttributes> {
    let current = found.permissions;
    let mode = match found.kind {
        FileKind::Directory => current.mode | GROUP_DIRECTORY,
        FileKind::File | FileKind::Pipe | FileKind::Socket => current.mode | GROUP_FILE,
        FileKind::Symlink => current.mode,
    };
    (current.gid != group || current.mode != mode).then_some(SetAttributes {
        mode: Some(mode),
        gid: Some(group),
        ..SetAttributes::default()
    })
}

/// Returns whether a container mounts a replicated volume.
pub(crate) fn is_mounted_by(spec: &ContainerSpec, volumes: &BTreeMap<String, Backing>) -> bool {
    spec.mounts
        .iter()
        .any(|mount| matches!(volumes.get(&mount.volume), Some(Backing::Replicated(_))))
}

/// Pins the subpaths that a container mounts from replicated volumes, and creates the missing ones.
/// The pins must be kept until the container has started.
pub(crate) fn pin_sub_paths(
    spec: &ContainerSpec,
    volumes: &BTreeMap<String, Backing>,
) -> Result<Vec<Pinned>, ContainerError> {
    let mut pinned = Vec::new();
    for mount in &spec.mounts {
        let (Some(Backing::Replicated(volume)), Some(sub_path)) =
            (volumes.get(&mount.volume), &mount.sub_path)
        else {
            continue;
        };
        let pin = || -> Result<Pinned, VolumeError> {
            let pinning = volume.0.mount.pin(relative(sub_path)?);
            pinning.map_err(|cause| VolumeError::ReplicatedSubPath {
                path: sub_path.clone(),
                cause,
            })
        };
        pinned.push(pin().map_err(|error| ContainerError::of_mount(mount, error.to_string()))?);
    }
    Ok(pinned)
}

#[cfg(test)]
mod tests {
    use coracle_volume::{MemoryVolume, Name, NewInode, Permissions};

    use super::*;

    #[test]
    fn a_group_gets_every_file_unless_its_policy_trusts_the_root() {
        let files = MemoryVolume::with_capacity(1 << 20);
        let create = |directory, name: &[u8], inode| {
            let private = Permissions {
                mode: 0o600,
                uid: 7,
                gid: 7,
            };
            let created = files.create(Name { directory, name }, inode, private);
            created.unwrap().inode
        };
        let permissions = |inode| files.attributes(inode).unwrap().permissions;
        let directory = create(InodeId::ROOT, b"directory", NewInode::Directory);
        let old = create(directory, b"old", NewInode::File);
        apply_fs_group(&files, 50, FsGroupChangePolicy::OnRootMismatch).unwrap();
        assert_eq!(permissions(directory).mode, 0o2770);
        assert_eq!(permissions(old).mode, 0o660);
        assert_eq!(permissions(old).gid, 50);

        let new = create(directory, b"new", NewInode::File);
        apply_fs_group(&files, 50, FsGroupChangePolicy::OnRootMismatch).unwrap();
        assert_eq!(permissions(new).mode, 0o600);
        apply_fs_group(&files, 50, FsGroupChangePolicy::Always).unwrap();
        assert_eq!(permissions(new).mode, 0o660);
    }
}
