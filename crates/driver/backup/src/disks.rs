//! Tells whether two directories would be lost with the same disk.

use std::path::Path;

/// Returns `false` where it cannot tell. It may block.
pub(crate) fn share_a_disk(one: &Path, other: &Path) -> bool {
    // The subvolumes of a file system have their own devices, but the same space.
    let space = |path| {
        let bytes = coracle_os::disk::space(path).ok()?.bytes;
        Some((bytes.capacity, bytes.available))
    };
    space(one).is_some_and(|it| Some(it) == space(other)) || share_a_device(one, other)
}

#[cfg(unix)]
fn share_a_device(one: &Path, other: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    let (Ok(one), Ok(other)) = (one.metadata(), other.metadata()) else {
        return false;
    };
    #[cfg(target_os = "linux")]
    {
        let [one, other] = [one.dev(), other.dev()].map(|device| {
            let name = format!(
                "{}:{}",
                rustix::fs::major(device),
                rustix::fs::minor(device)
            );
            disks_below(&Path::new("/sys/dev/block").join(name))
        });
        // A device on several disks may be a mirror, which outlives one of them.
        if one.len() == 1 && one == other {
            return true;
        }
    }
    one.dev() == other.dev()
}

/// A canonical path begins with its drive.
#[cfg(not(unix))]
fn share_a_device(one: &Path, other: &Path) -> bool {
    let (Ok(one), Ok(other)) = (one.canonicalize(), other.canonicalize()) else {
        return false;
    };
    one.components().next() == other.components().next()
}

/// Follows a block device's directory in sysfs through partitions, LVM and encryption.
#[cfg(target_os = "linux")]
fn disks_below(device: &Path) -> std::collections::BTreeSet<std::path::PathBuf> {
    let Ok(mut device) = device.canonicalize() else {
        return [].into();
    };
    if device.join("partition").exists() {
        device.pop();
    }
    let lower = device
        .join("slaves")
        .read_dir()
        .into_iter()
        .flatten()
        .flatten();
    let lower: Vec<_> = lower.flat_map(|it| disks_below(&it.path())).collect();
    if lower.is_empty() {
        [device].into()
    } else {
        lower.into_iter().collect()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_partition_and_an_encrypted_one_beside_it_are_on_one_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().join(name);
        for partition in ["sda/sda1", "sda/sda2", "sdb/sdb1"] {
            fs::create_dir_all(path(partition).join("partition")).unwrap();
        }
        fs::create_dir_all(path("dm-0/slaves")).unwrap();
        std::os::unix::fs::symlink(path("sda/sda2"), path("dm-0/slaves/sda2")).unwrap();
        assert_eq!(disks_below(&path("dm-0")), disks_below(&path("sda/sda1")));
        assert_ne!(disks_below(&path("dm-0")), disks_below(&path("sdb/sdb1")));
    }
}
