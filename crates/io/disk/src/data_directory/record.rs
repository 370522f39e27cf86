//! Remembers which paths have held a member, so that a missing directory is not taken for a new one.
//! It also remembers where each member last started, so that an old copy is not taken for its data.
//!
//! The records are in the key directory, because they must stay when the data's disk is away.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf, absolute};

use sha2::{Digest as _, Sha256};

use self::starts::Starts;
use super::MARK;
use crate::files::{Files as _, Machine};
use crate::{Error, ErrorKind, durable};

mod starts;

/// The subdirectory of the key directory.
const RECORDS: &str = "directories";

/// The record that a path has held a member. It need not exist.
#[derive(Debug)]
pub struct DirectoryRecord {
    directory: PathBuf,
    /// One file for the path as it was given, and one for the path without symbolic links if that
    /// differs. A link may be missing together with the data.
    files: BTreeSet<PathBuf>,
    starts: Starts,
}

impl DirectoryRecord {
    /// A relative `key_directory` starts at `directory`, as it does for the key.
    pub fn new(directory: &Path, key_directory: &Path) -> Self {
        let directory = absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let records = directory.join(key_directory).join(RECORDS);
        let paths = [Some(directory.clone()), without_links(&directory)];
        let names = paths.iter().flatten().map(|path| name_of(path));
        let files = names.map(|name| records.join(name)).collect();
        let resolved = without_links(&directory).unwrap_or_else(|| directory.clone());
        let starts = Starts::new(&resolved, records);
        Self {
            directory,
            files,
            starts,
        }
    }

    /// Records a directory that holds a member. A failure is only logged, because a full disk must
    /// not prevent a start, and each start tries again.
    pub fn save(&self) {
        let text = format!("{}\n", self.directory.display());
        for file in self.files.iter().filter(|file| !Machine.exists(file)) {
            if let Err(error) = durable::write_file(file, text.as_bytes()) {
                tracing::warn!(
                    path = %file.display(),
                    %error,
                    "the data directory is not recorded, so a start without it would create a new cluster"
                );
            }
        }
    }

    /// Records that a member starts in the directory, which makes its other copies old. A failure
    /// is only logged, as in [`Self::save`].
    pub fn count_start(&self) {
        if let Err(error) = self.starts.count() {
            tracing::warn!(%error, "this start is not recorded, so an old copy of the data directory would start too");
        }
    }

    /// Call this before each start.
    ///
    /// # Errors
    ///
    /// Fails if the member has started in another directory since this one was copied.
    pub fn check_is_latest(&self) -> Result<(), Error> {
        self.starts.check()
    }

    /// Returns whether the path has held a member, and holds none now.
    pub fn is_data_missing(&self) -> bool {
        let has_member = self.directory.join(MARK).try_exists();
        // The caller's own access explains a directory that cannot be read.
        matches!(has_member, Ok(false)) && self.existing().next().is_some()
    }

    /// Call this before a start that would found a cluster in an empty directory.
    ///
    /// # Errors
    ///
    /// Fails if [the data is missing](Self::is_data_missing).
    pub fn check(&self) -> Result<(), Error> {
        if !self.is_data_missing() {
            return Ok(());
        }
        let files: Vec<_> = self.existing().map(|file| file.to_string_lossy()).collect();
        let message = format!(
            "{} has held a cluster, whose data is missing ({MARK} is not there): mount its disk, \
             or put it back; to start a new, empty cluster there instead, delete {}",
            self.directory.display(),
            files.join(" and ")
        );
        Err(Error::new(ErrorKind::Unusable, message))
    }

    /// Allows a new cluster at the path, and a start on another copy of its data.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be deleted.
    pub fn forget(&self) -> Result<(), Error> {
        let last_starts = self.starts.records_of_directory();
        self.existing().chain(&last_starts).try_for_each(|file| {
            durable::remove_durably(file).map_err(|source| Error::file("delete", file, source))
        })
    }

    fn existing(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.iter().filter(|file| Machine.exists(file))
    }
}

/// Resolves the links in the part of a path that exists.
pub(super) fn without_links(path: &Path) -> Option<PathBuf> {
    path.ancestors().find_map(|above| {
        let rest = path.strip_prefix(above).ok()?;
        Some(above.canonicalize().ok()?.join(rest))
    })
}

fn name_of(path: &Path) -> String {
    // This drops a final separator.
    let path: PathBuf = path.components().collect();
    let digest = Sha256::digest(path.to_string_lossy().as_bytes());
    hex::encode(&digest[..8])
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;
    use crate::{DataDirectory, delete_data};

    #[test]
    fn a_directory_is_missed_under_any_name_until_its_data_is_deleted() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        let record = |name| DirectoryRecord::new(&path(name), &path("keys"));
        let directory = DataDirectory::open(&path("disk/data"), Some(&path("keys"))).unwrap();
        directory.write(MARK, b"key").unwrap();
        std::os::unix::fs::symlink("disk", path("link")).unwrap();
        record("disk/data").save();

        fs::rename(path("disk/data"), path("away")).unwrap();
        for name in ["disk/data", "disk/./data/", "link/data"] {
            record(name).check().unwrap_err();
        }
        record("disk/other").check().unwrap();

        fs::rename(path("away"), path("disk/data")).unwrap();
        delete_data(&path("disk/data")).unwrap();
        record("link/data").check().unwrap();
    }
}
