//! The archives of container images in a node's data directory.
//!
//! Docker Engine has other users, and `docker system prune --all` removes every image that no
//! container is running. So the node that imports an image also keeps it as a file, and loads that
//! again if the Engine has lost the image. A restore leaves its images in the same place.

use std::path::PathBuf;
use std::{fs, io};

use coracle_disk::NewFile;
use coracle_engine::member_controller::listed_image;
use coracle_peers::transfer;

use super::{ARCHIVES, ImageReplicator, ReplicationError, restored_file};

impl ImageReplicator {
    /// Returns this node's data directory, if it has one.
    fn data_directory(&self) -> Option<PathBuf> {
        self.nodes.get(&self.link.node).ok()?.directory.clone()
    }

    /// Writes the archive of a listed image, if that is a container image. The caller must hold the
    /// name's lock.
    pub(super) async fn write_archive(&self, name: &str) -> Result<(), ReplicationError> {
        let entry = listed_image(&self.link.replica.view(), name);
        let container = entry.filter(|entry| entry.version.architecture.is_some());
        let Some((directory, entry)) = self.data_directory().zip(container) else {
            return Ok(());
        };
        let checksum = &entry.version.checksum;
        let path = restored_file(&directory, checksum);
        let mut contents = transfer::reader(self.contents(&self.link.node, name, checksum).await?);
        let write = move || {
            let mut archive = NewFile::begin(&path)?;
            io::copy(&mut contents, archive.file())?;
            archive.finish()
        };
        let written = transfer::blocking(write).await;
        written.map_err(ReplicationError::Archive)
    }

    /// Removes the archives of the images that have been removed or replaced.
    pub(super) async fn remove_unlisted_archives(&self) -> Result<(), ReplicationError> {
        let Some(directory) = self.data_directory() else {
            return Ok(());
        };
        let archives = directory.join(ARCHIVES);
        let found = transfer::blocking(move || list(archives)).await;
        let mut unlisted = found.map_err(ReplicationError::Archive)?;
        let keep_listed = |paths: &mut Vec<PathBuf>| {
            for (_, image) in self.list() {
                let listed = restored_file(&directory, &image.version.checksum);
                // This also keeps an archive that is still being written.
                paths.retain(|path| path.file_prefix() != listed.file_prefix());
            }
        };
        if !unlisted.is_empty() {
            keep_listed(&mut unlisted);
        }
        if unlisted.is_empty() {
            return Ok(());
        }
        // A member that has just started may not have applied the import yet.
        self.link.catch_up().await?;
        keep_listed(&mut unlisted);
        let remove = move || {
            let mut paths = unlisted.iter();
            paths.try_for_each(|path| coracle_disk::remove_durably(path))
        };
        let removed = transfer::blocking(remove).await;
        removed.map_err(ReplicationError::Archive)
    }
}

/// Returns the files in a directory, which need not exist.
fn list(directory: PathBuf) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.path())).collect()
}
