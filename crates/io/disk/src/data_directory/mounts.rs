//! Notices a disk that is not mounted yet, even if the record of the data directory is on it too.

use std::fs;
use std::path::{Path, PathBuf, absolute};

use super::MARK;
use super::record::without_links;
use crate::{Error, ErrorKind};

const CONFIGURED: &str = "/etc/fstab";
const MOUNTED: &str = "/proc/self/mounts";

/// Call this before a start that would create a member in an empty directory.
///
/// # Errors
///
/// Fails if the directory has no member, and belongs on a file system that `/etc/fstab` lists but
/// that is not mounted. Only Linux has the tables to tell.
pub fn check_is_mounted(directory: &Path) -> Result<(), Error> {
    if directory.join(MARK).exists() {
        return Ok(());
    }
    let Some(mount_point) = missing_mount(directory) else {
        return Ok(());
    };
    let message = format!(
        "{} is on {}, which is not mounted and may have a cluster's data: mount its disk, or remove it from {CONFIGURED}",
        directory.display(),
        mount_point.display()
    );
    Err(Error::new(ErrorKind::Unusable, message))
}

fn missing_mount(directory: &Path) -> Option<PathBuf> {
    let read = |table| {
        Some(mount_points(&String::from_utf8_lossy(
            &fs::read(table).ok()?,
        )))
    };
    let mounted = read(MOUNTED)?;
    let given = absolute(directory).ok()?;
    let resolved = without_links(&given)?;
    read(CONFIGURED)?
        .into_iter()
        // Other mount points stay untouched, because a network file system may hang.
        .filter(|point| given.starts_with(point) || resolved.starts_with(point))
        .find(|point| without_links(point).is_some_and(|point| !mounted.contains(&point)))
}

/// Returns the mount points that may have data, from a table in the format of fstab(5).
fn mount_points(table: &str) -> Vec<PathBuf> {
    let of_line = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [source, point, kind, ..] = fields[..] else {
            return None;
        };
        // The root is always there, although the table of a chroot lacks it.
        let is_relevant = !source.starts_with('#') && point != "/" && kind != "tmpfs";
        is_relevant.then(|| PathBuf::from(point.replace(r"\040", " ")))
    };
    table.lines().filter_map(of_line).collect()
}
