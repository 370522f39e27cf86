//! The life of a key file.
//!
//! A key file outside the data directory is shared with every copy of that directory, and nothing
//! can know whether there are any. So no operation takes a key out of such a file, or deletes it.

use std::path::{Component, Path, PathBuf};

use super::{DataDirectory, key_file, point_to, random_name, read_pointer};
use crate::files::{Files, Machine};
use crate::seal::Sealer;
use crate::{Error, ErrorKind};

/// Returns a data directory's key file, if that is outside the directory. It outlasts a rotation
/// and the deletion of the data.
///
/// # Errors
///
/// Fails if the directory cannot be read.
pub fn shared_key_file(directory: &Path) -> Result<Option<PathBuf>, Error> {
    Ok(shared_pointer(&Machine, directory)?.map(|file| directory.join(file)))
}

fn shared_pointer(files: &dyn Files, directory: &Path) -> Result<Option<PathBuf>, Error> {
    let is_name = |part: Component<'_>| matches!(part, Component::Normal(_));
    Ok(read_pointer(files, directory)?.filter(|file| !file.components().all(is_name)))
}

impl DataDirectory {
    /// Adds a new key to the old ones, in a file that no copy of the directory uses.
    pub(super) fn add_key(&mut self) -> Result<(), Error> {
        let files = &*self.files;
        let Some(shared) = shared_pointer(files, &self.path)? else {
            return self.sealer.rotate(files);
        };
        let own = shared.with_file_name(random_name()?);
        self.sealer = self.sealer.with_path(self.path.join(&own));
        self.sealer.rotate(files)?;
        point_to(files, &self.path, &own)
    }
}

/// Checks that a running member could start again. Its memory may hold the last copy of its key.
#[derive(Clone, Debug)]
pub struct KeyFileMonitor {
    directory: DataDirectory,
    /// The file system that had the key file at the start.
    device: Option<u64>,
}

impl KeyFileMonitor {
    pub fn new(directory: DataDirectory) -> Self {
        let device = device_of(directory.sealer.path());
        Self { directory, device }
    }

    /// Writes the key file again if it was deleted.
    ///
    /// # Errors
    ///
    /// Fails if the next start would still lack the key.
    pub fn check(&self) -> Result<(), Error> {
        let sealer = &self.directory.sealer;
        let files = &*self.directory.files;
        // The owner may have moved the key.
        let recorded = key_file(files, &self.directory.path)?;
        let path = recorded.as_deref().unwrap_or(sealer.path());
        // A key from a removable disk must not end up on the disk that has its mount point.
        let is_deleted = path == sealer.path()
            && !files.exists(path)
            && !path.is_symlink()
            && device_of(path) == self.device;
        if is_deleted {
            sealer.write(files)?;
            tracing::warn!(
                path = %path.display(),
                "the key file was gone and is written again, because the data is unreadable without it"
            );
        }
        if Sealer::open_file(files, path, false)?.has_keys_of(sealer) {
            return Ok(());
        }
        let message = format!(
            "{} has another key: move that file away while the member runs",
            path.display()
        );
        Err(Error::new(ErrorKind::Corrupt, message))
    }
}

/// Returns the file system on which a file is, or would be created.
#[cfg(unix)]
fn device_of(path: &Path) -> Option<u64> {
    let found = path.ancestors().find_map(|path| path.metadata().ok())?;
    Some(std::os::unix::fs::MetadataExt::dev(&found))
}

/// On Windows, the path of a removed disk leads nowhere.
#[cfg(not(unix))]
fn device_of(_path: &Path) -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_key_file_is_written_again_unless_it_was_moved_replaced_or_on_another_disk() {
        let top = tempfile::tempdir().unwrap();
        let [data, keys, moved] = ["data", "keys", "moved"].map(|name| top.path().join(name));
        let directory = DataDirectory::open(&data, Some(&keys)).unwrap();
        let file = directory.sealer().path().to_owned();
        let original = fs::read(&file).unwrap();
        let monitor = KeyFileMonitor::new(directory);

        fs::write(&file, "0".repeat(64)).unwrap();
        assert_eq!(monitor.check().unwrap_err().kind(), ErrorKind::Corrupt);

        fs::remove_dir_all(&keys).unwrap();
        let unplugged = KeyFileMonitor {
            device: Some(u64::MAX),
            ..monitor.clone()
        };
        unplugged.check().unwrap_err();
        assert!(!keys.exists());
        monitor.check().unwrap();
        assert_eq!(fs::read(&file).unwrap(), original);

        fs::rename(&file, &moved).unwrap();
        point_to(&Machine, &data, &moved).unwrap();
        monitor.check().unwrap();
        assert!(!file.exists());
    }
}
