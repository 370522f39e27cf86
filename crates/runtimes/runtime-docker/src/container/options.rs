//! Carries out a pod's [`ContainerOptions`].

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::PathBuf;

use bollard::models::{ContainerCreateBody, DeviceMapping};
use coracle_api::annotations::compose::{
    CONTAINER_OPTIONS, ContainerOptions, FileOwner, is_device_path,
};
use coracle_runtime::{ContainerError, ContainerSpec};

use crate::volume::{Backing, Mounted, projected_file};

pub(crate) fn of(spec: &ContainerSpec) -> Result<ContainerOptions, ContainerError> {
    let annotation = spec.pod.annotations.get(CONTAINER_OPTIONS);
    ContainerOptions::parse(annotation.map(String::as_str))
        .map_err(|error| ContainerError::Config(error.to_string()))
}

/// Adds the variables to unset. To Docker, those are the names without `=`.
pub(crate) fn unset_variables(
    options: &ContainerOptions,
    spec: &ContainerSpec,
    body: &mut ContainerCreateBody,
) {
    let is_inherited = |name: &&String| spec.env.iter().all(|(own, _)| own != *name);
    let names = options.unset_variables.iter().filter(is_inherited);
    body.env.get_or_insert_default().extend(names.cloned());
}

/// Removes the mounts that are devices, and returns them in Docker's terms.
///
/// Each must be a writable `hostPath`, so whatever forbids those also forbids devices.
pub(crate) fn take_devices(
    options: &ContainerOptions,
    mounts: &mut Vec<Mounted>,
) -> Result<Vec<DeviceMapping>, ContainerError> {
    let mut devices = Vec::new();
    for (target, permissions) in &options.devices {
        let is_at_target =
            |mount: &mut Mounted| matches!(mount, Mounted::Path { path, .. } if *path == *target);
        for mount in mounts.extract_if(.., is_at_target) {
            match mount {
                Mounted::Path {
                    host,
                    read_only: false,
                    ..
                } if is_device_path(&host) => {
                    devices.push(DeviceMapping {
                        path_on_host: Some(host.to_string_lossy().into_owned()),
                        path_in_container: Some(target.clone()),
                        cgroup_permissions: Some(permissions.clone()),
                    });
                }
                _ => {
                    return Err(ContainerError::Config(format!(
                        "the device {target} must be a writable hostPath below /dev"
                    )));
                }
            }
        }
    }
    Ok(devices)
}

/// Relative paths of files, by the directory of their volume and the owner that they should have.
type RemainingOwners = BTreeMap<(PathBuf, FileOwner), Vec<PathBuf>>;

/// Gives the mounted files their owners. Returns those for which this process lacks the permission.
pub(crate) fn change_owners(
    options: &ContainerOptions,
    spec: &ContainerSpec,
    volumes: &BTreeMap<String, Backing>,
) -> Result<RemainingOwners, ContainerError> {
    let mut remaining = RemainingOwners::new();
    for mount in &spec.mounts {
        let Some(owner) = options.file_owners.get(&mount.path) else {
            continue;
        };
        let failed = |reason: &dyn std::fmt::Display| {
            ContainerError::Config(format!("cannot set the owner of {}: {reason}", mount.path))
        };
        // No container can write to such a volume, and so none can swap the file for a symlink.
        let (Some(Backing::Projected(volume)), Some(sub_path)) =
            (volumes.get(&mount.volume), &mount.sub_path)
        else {
            return Err(failed(&"it is not from a Secret or a ConfigMap"));
        };
        let file = projected_file(volume, sub_path).map_err(|error| failed(&error))?;
        let found = fs::metadata(&file).map_err(|error| failed(&error))?;
        if !found.is_file() {
            return Err(failed(&"it is not a file"));
        }
        let is_owned = found.uid() == owner.user && found.gid() == owner.group;
        if is_owned || lchown(&file, Some(owner.user), Some(owner.group)).is_ok() {
            continue;
        }
        let base = fs::canonicalize(volume).map_err(|error| failed(&error))?;
        let relative = file.strip_prefix(&base).map_err(|error| failed(&error))?;
        remaining
            .entry((base, *owner))
            .or_default()
            .push(relative.into());
    }
    Ok(remaining)
}

#[cfg(test)]
mod tests {
    use coracle_runtime::Propagation;

    use super::*;

    #[test]
    fn only_a_writable_mount_of_a_machines_device_becomes_a_device() {
        let options = ContainerOptions::parse(Some(r#"{"devices": {"/disk": "rw"}}"#)).unwrap();
        let take = |host: &str, read_only| {
            let mount = Mounted::Path {
                host: host.into(),
                path: "/disk".into(),
                read_only,
                propagation: Propagation::None,
            };
            take_devices(&options, &mut vec![mount])
        };
        assert_eq!(take("/dev/sda", false).unwrap().len(), 1);
        take("/dev/sda", true).unwrap_err();
        for path in ["/claims/data/sda", "/dev/shm/sda", "/dev/../claims/sda"] {
            take(path, false).unwrap_err();
        }
    }
}
