//! The one way to replace a file durably: write it under a temporary name, sync it, rename it, and
//! sync its folder.
//!
//! After a power cut a reader finds the old file or the new one, each whole. A path has one writer
//! at a time.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::files::{Access, File, Files, Machine, create, folder_of, make_folders};

/// Replaces a file, or creates it with its folders. Only this user may read it. It is durable when
/// the call returns.
///
/// # Errors
///
/// When the disk fails or is full. The path then has the old file or the new one.
pub fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(&Machine, path, bytes)
}

/// [`write_file`] on a file system.
pub(crate) fn replace(files: &dyn Files, path: &Path, bytes: &[u8]) -> io::Result<()> {
    make_folders(files, folder_of(path))?;
    replace_with(files, path, |file| file.write_all(bytes))
}

/// Replaces a file with the output of `write`. Its folder must exist.
pub(crate) fn replace_with(
    files: &dyn Files,
    path: &Path,
    write: impl FnOnce(&mut dyn File) -> io::Result<()>,
) -> io::Result<()> {
    let name = Unfinished::of(files, path);
    let mut file = files.open(&name.temporary, Access::New)?;
    write(&mut *file)?;
    name.finish(&mut *file)
}

/// [`write_file`] in steps, for a caller that streams the contents or changes the file's mode or
/// owner.
///
/// Dropping the value before [`Self::finish`] leaves the old file.
#[derive(Debug)]
pub struct NewFile {
    file: fs::File,
    name: Unfinished<'static>,
}

impl NewFile {
    /// Begins an empty file that only this user may read. Creates its folders.
    ///
    /// # Errors
    ///
    /// When the folder cannot be written.
    pub fn begin(path: &Path) -> io::Result<Self> {
        make_folders(&Machine, folder_of(path))?;
        let name = Unfinished::of(&Machine, path);
        Ok(Self {
            file: create(&name.temporary)?,
            name,
        })
    }

    /// The open file, under its temporary name.
    pub fn file(&mut self) -> &mut fs::File {
        &mut self.file
    }

    /// Gives the file its name, durably.
    ///
    /// # Errors
    ///
    /// When the disk fails or is full. The path then has the old file or the new one.
    pub fn finish(mut self) -> io::Result<()> {
        self.name.finish(&mut self.file)
    }
}

/// Moves a finished file or folder to another path of the same file system, durably and with all
/// its contents.
///
/// # Errors
///
/// When the disk fails or is full, or `to` is a folder with contents.
pub fn move_into_place(from: &Path, to: &Path) -> io::Result<()> {
    make_folders(&Machine, folder_of(to))?;
    if from.is_dir() {
        coracle_os::disk::sync_tree(from)?;
        return rename(&Machine, from, to);
    }
    sync_and_rename(
        &Machine,
        &mut *Machine.open(from, Access::Change)?,
        from,
        to,
    )
}

/// Removes a file, so that a power cut brings back neither it nor anything else that was removed
/// from its directory.
///
/// A missing file is no error. The call still syncs the directory, because an earlier process may
/// have been killed before its sync.
///
/// # Errors
///
/// When the disk fails, or this user may not remove the file.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    let ignore_missing = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    ignore_missing(fs::remove_file(path))?;
    ignore_missing(Machine.sync_folder(folder_of(path)))
}

/// The temporary name of the file that will replace `path`. It is always the same, so leftovers of
/// crashes do not pile up.
pub(crate) fn temporary(path: &Path) -> PathBuf {
    path.with_added_extension("coracle-unfinished")
}

/// The two names of a new file.
#[derive(Debug)]
struct Unfinished<'a> {
    files: &'a dyn Files,
    temporary: PathBuf,
    path: PathBuf,
    is_finished: bool,
}

impl<'a> Unfinished<'a> {
    fn of(files: &'a dyn Files, path: &Path) -> Self {
        Self {
            files,
            temporary: temporary(path),
            path: path.to_owned(),
            is_finished: false,
        }
    }

    fn finish(mut self, file: &mut dyn File) -> io::Result<()> {
        sync_and_rename(self.files, file, &self.temporary, &self.path)?;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            // The leftover would keep a full disk full. The caller reports the failure that left
            // it.
            let _ = self.files.remove(&self.temporary);
        }
    }
}

fn sync_and_rename(
    files: &dyn Files,
    file: &mut dyn File,
    from: &Path,
    to: &Path,
) -> io::Result<()> {
    file.sync()?;
    rename(files, from, to)
}

fn rename(files: &dyn Files, from: &Path, to: &Path) -> io::Result<()> {
    files.rename(from, to)?;
    files.sync_folder(folder_of(to))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_new_file_that_is_dropped_leaves_the_old_one_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sub/file");
        write_file(&path, b"old").unwrap();
        for finishes in [false, true] {
            let mut new = NewFile::begin(&path).unwrap();
            new.file().write_all(b"new").unwrap();
            if finishes {
                new.finish().unwrap();
            } else {
                drop(new);
            }
            assert_eq!(
                fs::read(&path).unwrap(),
                if finishes { b"new" } else { b"old" }
            );
            assert_eq!(fs::read_dir(folder.path().join("sub")).unwrap().count(), 1);
        }
    }
}
