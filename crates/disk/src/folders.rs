//! Files of a node's state: private folders, and files that need not survive a power cut.
//! [`crate::write_file`] writes the lasting ones.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

/// Tells files apart that this process writes at the same time.
static NEXT: AtomicU64 = AtomicU64::new(0);

/// The beginning of the names of unfinished files.
const UNFINISHED: &str = ".unfinished-";

/// The length of a folder's path in a tree, beyond which removal moves the folder to the top. It
/// allows 128 levels at most.
const NESTED_BYTES_MAX: usize = 256;

/// Writes a file beside its place with these permissions and moves it to its place. A loss of power
/// soon after may leave a part of the file. So this is for files that the node writes again when it
/// starts.
///
/// # Errors
///
/// When the disk fails. The old file is there then, or none.
pub fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let unfinished = folder.join(format!("{UNFINISHED}{}-{number}", std::process::id()));
    let written = fs::write(&unfinished, contents).and_then(|()| set_mode(&unfinished, mode));
    let moved = written.and_then(|()| coracle_os::disk::rename(&unfinished, path));
    if moved.is_err() {
        let _ = fs::remove_file(&unfinished);
    }
    moved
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

/// Creates a folder that only this user may enter, and its parents.
///
/// # Errors
///
/// When the disk fails, or a file has the name.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    coracle_os::private::restrict_dir(path)
}

/// Removes a folder with everything in it. A missing folder is no error.
///
/// # Errors
///
/// When the disk fails.
pub fn remove_dir(path: &Path) -> io::Result<()> {
    match flatten(path).and_then(|()| fs::remove_dir_all(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Moves deep folders to the top of a tree. A guest may nest folders without end, and recursive
/// removal takes stack for each level.
///
/// It goes by paths and follows no link, so the guests that wrote the tree must have ended.
fn flatten(top: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(top)?.is_dir() {
        return Ok(());
    }
    let mut waiting = vec![top.to_owned()];
    while let Some(mut folder) = waiting.pop() {
        if folder.as_os_str().len() > top.as_os_str().len() + NESTED_BYTES_MAX {
            let moved = tempfile::tempdir_in(top)?.keep().join("moved");
            fs::rename(&folder, &moved)?;
            folder = moved;
        }
        for entry in fs::read_dir(folder)? {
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
