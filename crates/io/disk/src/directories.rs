//! Helpers for a node's state: private directories, and files that need not survive a power
//! failure. For durable files, use [`crate::write_file`].

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use crate::held::check_not_replaced;

/// A counter that gives concurrent writes in this process distinct temporary names.
static NEXT: AtomicU64 = AtomicU64::new(0);

/// The name prefix of temporary files.
const UNFINISHED: &str = ".unfinished-";

/// The relative path length beyond which removal moves a directory to the top of its tree. This
/// limits the depth to 128 levels.
const NESTED_BYTES_MAX: usize = 256;

/// Writes a temporary file with the permissions `mode` and renames it to `path`. Nothing is synced,
/// so a power failure may leave a partial file. Use this only for files that the node rewrites at
/// startup, or verifies before it uses them.
///
/// # Errors
///
/// Fails on an I/O error. The old file, if any, is then unchanged.
pub fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    check_not_replaced(path)?;
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let unfinished = directory.join(format!("{UNFINISHED}{}-{number}", std::process::id()));
    let written = fs::write(&unfinished, contents).and_then(|()| set_mode(&unfinished, mode));
    let moved = written.and_then(|()| coracle_os::disk::rename(&unfinished, path));
    if moved.is_err() {
        let _ = fs::remove_file(&unfinished);
    }
    moved
}

/// Returns whether a file has these contents and, on systems that have modes, the permissions
/// `mode`.
pub fn matches(path: &Path, contents: &[u8], mode: u32) -> bool {
    has_mode(path, mode) && fs::read(path).is_ok_and(|found| found == contents)
}

#[cfg(unix)]
fn has_mode(path: &Path, mode: u32) -> bool {
    use std::os::unix::fs::PermissionsExt;
    fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o777 == mode & 0o777)
}

#[cfg(not(unix))]
fn has_mode(_path: &Path, _mode: u32) -> bool {
    true
}

#[cfg(unix)]
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o7777))
}

#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "it fails on Unix")]
fn set_mode(_path: &Path, _mode: u32) -> io::Result<()> {
    Ok(())
}

/// Creates a directory that only the current user may access, along with its parents.
///
/// # Errors
///
/// Fails on an I/O error, or if a file already has that name.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    check_not_replaced(path)?;
    fs::create_dir_all(path)?;
    coracle_os::private::restrict_dir(path)
}

/// Removes a file. A power failure may bring it back.
///
/// # Errors
///
/// Fails on an I/O error, or if the file is missing.
pub fn remove_file(path: &Path) -> io::Result<()> {
    check_not_replaced(path)?;
    fs::remove_file(path)
}

/// Removes a directory with all its contents. A missing directory is not an error.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn remove_dir(path: &Path) -> io::Result<()> {
    check_not_replaced(path)?;
    match flatten(path).and_then(|()| fs::remove_dir_all(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Moves deeply nested directories to the top of a tree. A guest can nest directories arbitrarily
/// deep, and recursive removal uses stack space for each level.
///
/// This works on paths and does not follow symlinks. The guests that wrote the tree must have
/// exited, so that nothing changes during the walk.
fn flatten(top: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(top)?.is_dir() {
        return Ok(());
    }
    let mut waiting = vec![top.to_owned()];
    while let Some(mut directory) = waiting.pop() {
        if directory.as_os_str().len() > top.as_os_str().len() + NESTED_BYTES_MAX {
            let moved = tempfile::tempdir_in(top)?.keep().join("moved");
            fs::rename(&directory, &moved)?;
            directory = moved;
        }
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                waiting.push(entry.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_deep_tree_takes_little_stack() {
        let place = tempfile::tempdir().unwrap();
        let top = place.path().join("top");
        let outer = place.path().join("outer");
        fs::create_dir(&top).unwrap();
        for _ in 0..2_000 {
            fs::create_dir(&outer).unwrap();
            fs::rename(&top, outer.join("a")).unwrap();
            fs::rename(&outer, &top).unwrap();
        }
        let removal = std::thread::Builder::new()
            .stack_size(128 << 10)
            .spawn(move || remove_dir(&top));
        removal.unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 0);
    }
}
