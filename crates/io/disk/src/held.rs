//! Keeps a running member from writing into a directory that has taken the place of its own.
//!
//! A member reaches its files by path, because Docker Engine and pods need paths. A disk that is
//! mounted late, or a move, makes these paths lead to files that the member has not locked. So
//! every function of this crate that changes a file first calls [`check_not_replaced`].
//!
//! Windows needs no check. It neither moves a directory with open files, nor mounts a disk on one.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Error;

/// One entry for each [`HeldDirectory`] of this process.
static HELD: Mutex<Vec<Arc<OpenDirectory>>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct OpenDirectory {
    /// The absolute path, and the same without symbolic links.
    paths: [PathBuf; 2],
    handle: File,
}

/// While this value lives, changes below a path fail unless it still leads to the same directory.
#[derive(Debug)]
pub struct HeldDirectory(Option<Arc<OpenDirectory>>);

impl HeldDirectory {
    /// Holds the directory to which `path` leads now.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be opened.
    pub fn new(path: &Path) -> Result<Self, Error> {
        if cfg!(windows) {
            return Ok(Self(None));
        }
        let open = OpenDirectory::new(path).map_err(|source| Error::file("open", path, source))?;
        let open = Arc::new(open);
        HELD.lock().push(Arc::clone(&open));
        Ok(Self(Some(open)))
    }
}

impl Drop for HeldDirectory {
    fn drop(&mut self) {
        if let Some(own) = &self.0 {
            HELD.lock().retain(|other| !Arc::ptr_eq(other, own));
        }
    }
}

impl OpenDirectory {
    fn new(path: &Path) -> io::Result<Self> {
        Ok(Self {
            handle: File::open(path)?,
            paths: [absolute(path)?, path.canonicalize()?],
        })
    }

    fn path_above(&self, file: &Path) -> Option<&PathBuf> {
        self.paths.iter().find(|path| file.starts_with(path))
    }

    fn has_left(&self, path: &Path) -> bool {
        match (self.handle.metadata(), path.metadata()) {
            #[cfg(unix)]
            (Ok(held), Ok(found)) => {
                use std::os::unix::fs::MetadataExt as _;
                held.dev() != found.dev() || held.ino() != found.ino()
            }
            // Any other error proves nothing, and the caller's own access will report it.
            (_, found) => found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound),
        }
    }
}

/// Call this before changing a file of a data directory without this crate.
///
/// # Errors
///
/// Fails if `path` is in the data directory of one of this process's members, and that directory is
/// no longer there.
pub fn check_not_replaced(path: &Path) -> io::Result<()> {
    let path = absolute(path)?;
    // A disk may hang, so look at it without the lock.
    let held = HELD.lock().clone();
    for directory in held {
        if let Some(top) = directory.path_above(&path)
            && directory.has_left(top)
        {
            return Err(io::Error::other(format!(
                "{} is no longer the data directory that this member started with: it was moved \
                 or deleted, or a disk was mounted or unmounted there",
                top.display()
            )));
        }
    }
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;
    use crate::{NewFile, directories, move_into_place, remove_durably, write_file};

    #[test]
    fn nothing_changes_in_a_directory_that_replaced_the_held_one() {
        let top = tempfile::tempdir().unwrap();
        let data = top.path().join("data");
        let index = data.join("index");
        write_file(&index, b"own").unwrap();
        let held = HeldDirectory::new(&data).unwrap();
        let begun = NewFile::begin(&index).unwrap();

        fs::rename(&data, top.path().join("moved")).unwrap();
        write_file(&index, b"own").unwrap_err();
        fs::create_dir(&data).unwrap();
        fs::write(&index, "foreign").unwrap();
        begun.finish().unwrap_err();
        write_file(&index, b"own").unwrap_err();
        remove_durably(&index).unwrap_err();
        move_into_place(&top.path().join("moved/index"), &index).unwrap_err();
        directories::replace(&index, b"own", 0o600).unwrap_err();
        directories::create_private_dir(&data.join("new")).unwrap_err();
        directories::remove_dir(&data).unwrap_err();
        directories::remove_file(&index).unwrap_err();
        assert_eq!(fs::read(&index).unwrap(), b"foreign");
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1);

        drop(held);
        write_file(&index, b"next").unwrap();
    }
}
