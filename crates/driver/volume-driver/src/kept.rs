//! The kept files of deleted and replaced volumes on disk. All of it blocks.
//!
//! Files stay in their parent directory, as `NAME.deleted-ID` or `NAME.replaced-ID`. Such a rename
//! needs no space, and no permission on files that a container's users own. Their record is beside
//! them with the extension `kept`. It is written first and removed last, so a crash never leaves
//! files that nobody purges. Files without a record are never touched.

use std::path::{Path, PathBuf};
use std::{fs, io};

use coracle_api::storage::kept::KeptFiles;
use coracle_disk::{remove_durably, rename_durably, write_file};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const RECORD: &str = "kept";
/// The record's extension from the moment that some of the files may be gone.
const PURGING: &str = "purging";
/// The length of an ID.
pub const ID_CHARS: usize = 12;
/// How much of the original name is used, so that the extensions fit in a file name.
const NAME_CHARS_MAX: usize = 150;

/// Keeps a listing from taking a new record for a leftover before its files have arrived.
static ARRIVAL: Mutex<()> = Mutex::new(());

/// Kept files and their record.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Kept {
    /// A directory or an archive.
    #[serde(skip)]
    pub path: PathBuf,
    /// Whether all files are there.
    #[serde(skip)]
    pub is_complete: bool,
    pub files: KeptFiles,
    /// The volume that the directory was given to. A restore that a crash interrupted needs this.
    pub restored_to: Option<String>,
}

impl Kept {
    /// Chooses the path for the files that are at `original` now.
    pub fn beside(original: &Path, files: KeptFiles) -> Self {
        let name = original.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{name:.NAME_CHARS_MAX$}.{}-{}", files.reason, files.id);
        Self {
            path: original.with_file_name(name),
            is_complete: true,
            files,
            restored_to: None,
        }
    }

    /// Returns the kept files at a path, if it has any.
    pub fn at(path: &Path) -> Option<Self> {
        Self::read(&path.with_added_extension(RECORD))
    }

    fn read(record: &Path) -> Option<Self> {
        let extension = record
            .extension()
            .filter(|it| *it == RECORD || *it == PURGING)?;
        let mut kept: Self = serde_json::from_slice(&fs::read(record).ok()?).ok()?;
        kept.path = record.with_extension("");
        // An error does not show that the files are gone.
        kept.is_complete = extension == RECORD && kept.path.try_exists().unwrap_or(true);
        Some(kept)
    }

    /// Durably writes the record, and then lets `place` move the files to or from their path.
    ///
    /// # Errors
    ///
    /// Fails if either step does.
    pub fn record(&self, place: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let _arrival = ARRIVAL.lock();
        write_file(
            &self.path.with_added_extension(RECORD),
            &serde_json::to_vec(self)?,
        )?;
        place(&self.path)
    }

    /// Keeps the directory of a deleted volume. Returns `false` if the disk has no room even for
    /// the record. The caller must then delete the directory, or nothing could free that disk.
    ///
    /// # Errors
    ///
    /// Fails on any other I/O error.
    pub fn keep_if_room(&self, directory: &Path) -> io::Result<bool> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        match self.record(|path| rename_durably(directory, path)) {
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                tracing::warn!(
                    claim = self.files.title(),
                    "the disk is full, so the files of a deleted claim are not kept"
                );
                Ok(false)
            }
            kept => kept.map(|()| true),
        }
    }
}

/// Lists the kept files in a directory, which need not exist.
///
/// # Errors
///
/// Fails if the directory cannot be read.
pub fn list(directory: &Path) -> io::Result<Vec<Kept>> {
    let _arrival = ARRIVAL.lock();
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut kept = Vec::new();
    for entry in entries {
        kept.extend(Kept::read(&entry?.path()));
    }
    Ok(kept)
}

/// Durably marks kept files as incomplete. Call it before removing the first of them.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn begin_purge(path: &Path) -> io::Result<()> {
    match rename_durably(
        &path.with_added_extension(RECORD),
        &path.with_added_extension(PURGING),
    ) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed,
    }
}

/// Durably removes a kept archive and the record. A directory must be gone already.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn finish_purge(path: &Path) -> io::Result<()> {
    remove_durably(path)?;
    remove_durably(&path.with_added_extension(PURGING))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_whose_purge_was_interrupted_are_still_listed_but_not_as_complete() {
        let parent = tempfile::tempdir().unwrap();
        let volume = parent.path().join("v");
        fs::create_dir(&volume).unwrap();
        // A volume's own name can look like that of a record.
        fs::create_dir(parent.path().join("w.purging")).unwrap();
        let listed = || -> Vec<bool> {
            list(parent.path())
                .unwrap()
                .iter()
                .map(|kept| kept.is_complete)
                .collect()
        };
        let kept = Kept::beside(&volume, KeptFiles::default());
        assert!(kept.keep_if_room(&volume).unwrap());
        assert_eq!(listed(), [true]);
        begin_purge(&kept.path).unwrap();
        assert_eq!(listed(), [false]);
        fs::remove_dir(&kept.path).unwrap();
        finish_purge(&kept.path).unwrap();
        assert!(listed().is_empty());
    }
}
