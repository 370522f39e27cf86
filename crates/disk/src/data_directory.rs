//! A cluster's data directory, and the file of keys without which nothing in it can be read.
//!
//! The file of keys lies elsewhere where the program has a place for it; the directory names it. A
//! copy of the directory alone, from a backup or a stolen disk, is unreadable.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_raft::MemberId;

use crate::files::{self, Files, folder_of, machine, make_folders};
use crate::seal::{Sealer, random};
use crate::wal::snapshot_file;
use crate::{Error, ErrorKind, Remedy, durable};

mod whole;

#[cfg(test)]
pub(crate) use whole::create_whole_on;
#[cfg(test)]
pub(crate) use whole::delete_data_on;
#[cfg(test)]
pub(crate) use whole::rotate_keys_on;
pub use whole::{check_vacant, create_whole, delete_data, lock_members, rotate_keys};

/// The file that says where the keys are.
const POINTER: &str = "key-file";
/// The keys' file where there is no other place for it.
const BESIDE: &str = "data.key";
/// A file that every directory of a cluster has.
pub const MARK: &str = "ca.key";

/// The log's file.
const LOG: &str = "raft.log";
/// How many random bytes the name of a key file has.
const KEY_NAME_BYTES: usize = 8;

/// Whether a data directory is new, or has held a cluster before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    /// It gets its keys in this start, or did not get so far in the one before.
    New,
    /// It has them.
    Known,
}

/// A data directory that can be read.
#[derive(Clone, Debug)]
pub struct DataDirectory {
    files: Arc<dyn Files>,
    path: PathBuf,
    sealer: Sealer,
    /// Whether it is the part of one of several members in a data directory.
    is_shared: bool,
}

impl DataDirectory {
    /// The directory, made when it is not there. The keys of a new one are put into
    /// `key_directory`, or beside the data.
    ///
    /// # Errors
    ///
    /// When the directory or its keys cannot be read or made.
    pub fn open(path: &Path, key_directory: Option<&Path>) -> Result<Self, Error> {
        Self::open_on(machine(), path, key_directory)
    }

    /// The directory on a file system.
    pub(crate) fn open_on(
        files: Arc<dyn Files>,
        path: &Path,
        key_directory: Option<&Path>,
    ) -> Result<Self, Error> {
        make_folders(&*files, path).map_err(|source| Error::file("create", path, source))?;
        let is_new = !files.is_there(&path.join(MARK));
        let key_file = match key_file(&*files, path)? {
            Some(file) => file,
            None if !is_new => {
                let message = format!(
                    "{} does not say where its keys are: {POINTER} is missing",
                    path.display()
                );
                return Err(Error::new(ErrorKind::Corrupt, message).advise(Remedy::PutBack));
            }
            None => {
                let file = match key_directory {
                    Some(directory) => directory.join(format!("{}.key", random_name()?)),
                    None => PathBuf::from(BESIDE),
                };
                let pointer = path.join(POINTER);
                durable::replace(&*files, &pointer, file.to_string_lossy().as_bytes())
                    .map_err(|source| Error::file("write", &pointer, source))?;
                path.join(file)
            }
        };
        let sealer = Sealer::open_file(&*files, &key_file, is_new)?;
        // A killed process may have left names that exist but are not durable. This process's
        // writes rely on them.
        for folder in [path, folder_of(&key_file)] {
            files
                .sync_folder(folder)
                .map_err(|source| Error::file("write", folder, source))?;
        }
        for above in path
            .ancestors()
            .skip(1)
            .filter(|above| !above.as_os_str().is_empty())
        {
            // Not every file system can, and the folder may have been there for years.
            let _ = files.sync_folder(above);
        }
        Ok(Self {
            files,
            path: path.to_owned(),
            sealer,
            is_shared: false,
        })
    }

    /// A folder of it, with the same keys.
    #[must_use]
    pub fn folder(&self, name: &str) -> Self {
        Self {
            path: self.path.join(name),
            ..self.clone()
        }
    }

    /// A member's part of the directory: all of it, or a subfolder if several members share it.
    #[must_use]
    pub fn of_member(&self, id: MemberId, members: u64) -> Self {
        if members == 1 {
            return self.clone();
        }
        Self {
            is_shared: true,
            ..self.folder(&format!("member-{}", id.0))
        }
    }

    /// What to do when its member's log or snapshot is damaged or missing.
    pub fn remedy_for_log(&self) -> Remedy {
        if self.is_shared {
            Remedy::Recover
        } else {
            Remedy::Replace
        }
    }

    /// Whether the directory is new, or has held a cluster before.
    pub fn life(&self) -> Life {
        if self.files.is_there(&self.path.join(MARK)) {
            Life::Known
        } else {
            Life::New
        }
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file of its member's log.
    pub fn log_path(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// The file of a snapshot of its member.
    pub fn snapshot_path(&self, index: u64) -> PathBuf {
        self.path.join(snapshot_file(index))
    }

    /// The file system that it is on.
    pub(crate) fn files(&self) -> &Arc<dyn Files> {
        &self.files
    }

    /// The keys.
    pub fn sealer(&self) -> &Sealer {
        &self.sealer
    }

    /// A file of the directory, opened; `None` when there is none. It was sealed for its place in
    /// the directory.
    pub fn read(&self, file: &str) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path.join(file);
        let found = files::read(&*self.files, &path)
            .map_err(|source| Error::file("read", &path, source))?;
        let Some(sealed) = found else { return Ok(None) };
        let cannot = |source| {
            Error::new(
                ErrorKind::Corrupt,
                format!("cannot open {}", path.display()),
            )
            .because(source)
        };
        self.sealer.open(file, &sealed).map(Some).map_err(cannot)
    }

    /// Replaces a file of the directory as a whole, sealed and durable.
    pub fn write(&self, file: &str, plain: &[u8]) -> std::io::Result<()> {
        durable::replace(
            &*self.files,
            &self.path.join(file),
            &self.sealer.seal(file, plain),
        )
    }

    /// Replaces a file that holds nothing secret, as a whole and durable.
    pub fn write_plain(&self, file: &str, text: &[u8]) -> Result<(), Error> {
        let path = self.path.join(file);
        durable::replace(&*self.files, &path, text)
            .map_err(|source| Error::file("write", &path, source))
    }

    /// The text of a sealed file that every cluster has. A new directory creates the file, and in
    /// any other its absence is an error.
    pub fn kept_from_birth<E: From<Error>>(
        &self,
        file: &str,
        make: impl FnOnce() -> Result<String, E>,
    ) -> Result<String, E> {
        let life = self.life();
        self.kept(file, || match life {
            Life::New => make(),
            Life::Known => {
                let message = format!(
                    "{} is missing: put it back from its copy",
                    self.path.join(file).display()
                );
                Err(Error::new(ErrorKind::Corrupt, message).into())
            }
        })
    }

    /// The text of a sealed file; made when there is none.
    pub fn kept<E: From<Error>>(
        &self,
        file: &str,
        make: impl FnOnce() -> Result<String, E>,
    ) -> Result<String, E> {
        if let Some(bytes) = self
            .read(file)
            .map_err(|error| error.advise(Remedy::PutBack))?
        {
            let damaged = |_| {
                Error::new(
                    ErrorKind::Corrupt,
                    format!("{} is not UTF-8", self.path.join(file).display()),
                )
            };
            return String::from_utf8(bytes)
                .map_err(|why| damaged(why).advise(Remedy::PutBack).into());
        }
        let new = make()?;
        self.write(file, new.as_bytes())
            .map_err(|source| Error::file("write", &self.path.join(file), source))?;
        Ok(new)
    }
}

/// The file that holds the keys of a data directory, if the directory says so.
fn key_file(files: &dyn Files, directory: &Path) -> Result<Option<PathBuf>, Error> {
    let pointer = directory.join(POINTER);
    let found =
        files::read(files, &pointer).map_err(|source| Error::file("read", &pointer, source))?;
    Ok(found.map(|text| directory.join(String::from_utf8_lossy(&text).trim())))
}

/// Whether a folder has the log of a member.
pub fn has_log(folder: &Path) -> bool {
    machine().is_there(&folder.join(LOG))
}

/// A name that no other key file has.
fn random_name() -> Result<String, Error> {
    let mut bytes = [0; KEY_NAME_BYTES];
    random(&mut bytes)?;
    Ok(hex::encode(bytes))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn what_is_written_is_read_again_with_the_keys_and_not_without() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let keys = folder.path().join("keys");
        let directory = DataDirectory::open(&data, Some(&keys)).unwrap();
        directory.write(MARK, b"secret").unwrap();
        let bytes = fs::read(data.join(MARK)).unwrap();
        assert!(!bytes.windows(6).any(|window| window == b"secret"));
        let again = DataDirectory::open(&data, None).unwrap();
        assert_eq!(again.read(MARK).unwrap().unwrap(), b"secret");
        fs::rename(&keys, folder.path().join("elsewhere")).unwrap();
        let error = DataDirectory::open(&data, Some(&keys)).unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("is missing: put it back from its copy"),
            "{error}"
        );
    }

    #[test]
    fn a_file_of_another_place_is_not_taken_for_this_one() {
        let folder = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(folder.path(), None).unwrap();
        directory.write("a", b"text").unwrap();
        fs::rename(folder.path().join("a"), folder.path().join("b")).unwrap();
        let error = directory.read("b").unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("cannot open {}", folder.path().join("b").display())
        );
    }

    #[test]
    fn deleting_the_data_deletes_its_keys_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let keys = folder.path().join("keys");
        let directory = DataDirectory::open(&data, Some(&keys)).unwrap();
        let error = delete_data(&data).unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("it is not a cluster's data directory"),
            "{error}"
        );
        directory.write(MARK, b"secret").unwrap();
        delete_data(&data).unwrap();
        assert!(!data.exists());
        assert_eq!(fs::read_dir(&keys).unwrap().count(), 0);
    }
}
