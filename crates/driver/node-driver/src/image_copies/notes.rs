//! A node's notes of the images that it has fetched but not listed yet. There is at most one for
//! each name.
//!
//! They are kept outside the stores, because Docker Engine cannot add a label to an existing image.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

/// The checksums of the fetched versions, by canonical name. Every method may block on the disk.
#[derive(Debug)]
pub(crate) enum FetchNotes {
    /// A directory with one file for each note.
    Files(PathBuf),
    /// The notes of a node without a data directory.
    Memory(Mutex<BTreeMap<String, String>>),
}

impl FetchNotes {
    pub(crate) fn new(data_dir: Option<&Path>) -> Self {
        match data_dir {
            Some(data_dir) => Self::Files(data_dir.join("fetched-images")),
            None => Self::Memory(Mutex::default()),
        }
    }

    pub(super) fn read(&self, name: &str) -> io::Result<Option<String>> {
        match self {
            Self::Files(directory) => match fs::read(note_file(directory, name)) {
                Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            },
            Self::Memory(notes) => Ok(notes.lock().get(name).cloned()),
        }
    }

    pub(super) fn write(&self, name: &str, checksum: &str) -> io::Result<()> {
        match self {
            Self::Files(directory) => {
                coracle_disk::write_file(&note_file(directory, name), checksum.as_bytes())
            }
            Self::Memory(notes) => {
                notes.lock().insert(name.to_owned(), checksum.to_owned());
                Ok(())
            }
        }
    }

    /// Removes a note. A missing one is not an error.
    pub(crate) fn forget(&self, name: &str) -> io::Result<()> {
        match self {
            Self::Files(directory) => coracle_disk::remove_durably(&note_file(directory, name)),
            Self::Memory(notes) => {
                notes.lock().remove(name);
                Ok(())
            }
        }
    }
}

/// The name is hashed, because it may be too long for a file.
fn note_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(hex::encode(digest(&SHA256, name.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "docker.io/library/web:v1";

    #[test]
    fn a_note_survives_a_restart_until_it_is_forgotten() {
        let directory = tempfile::tempdir().unwrap();
        let open = || FetchNotes::new(Some(directory.path()));
        open().forget(NAME).unwrap();
        open().write(NAME, "sha256:ab").unwrap();
        assert_eq!(open().read(NAME).unwrap().as_deref(), Some("sha256:ab"));
        open().forget(NAME).unwrap();
        assert_eq!(open().read(NAME).unwrap(), None);
    }
}
