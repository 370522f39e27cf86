//! The images of a member that is not running.

#[cfg(feature = "wasm")]
use coracle_api::Status;

#[cfg(not(feature = "wasm"))]
use super::no_store;
#[cfg(feature = "wasm")]
use super::responses;
use super::{ImageDetails, ImageRecord, is_for_docker, no_docker};
#[cfg(feature = "wasm")]
use crate::image_copies::notes::FetchNotes;

/// The image store of a data directory that no process is using.
#[derive(Debug)]
pub struct ImageDirectory {
    #[cfg(feature = "wasm")]
    store: coracle_images::ImageStore,
    #[cfg(feature = "wasm")]
    compiled: std::path::PathBuf,
    #[cfg(feature = "wasm")]
    notes: FetchNotes,
}

impl ImageDirectory {
    /// Opens the store of a cluster's data directory, and creates it if needed.
    ///
    /// # Errors
    ///
    /// Fails if the directory is unusable, or if this build has no runtime that stores images.
    #[cfg(feature = "wasm")]
    pub fn open(data_dir: &std::path::Path) -> Result<Self, coracle_member_handle::Error> {
        let directory = data_dir.join(coracle_disk::IMAGE_STORE);
        Self::new(
            data_dir,
            coracle_images::ImageStore::open(Some(directory), None),
        )
    }

    /// Like [`Self::open`], with the keys for images that hold secrets.
    pub fn with_keys(
        directory: &coracle_disk::DataDirectory,
    ) -> Result<Self, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Self::new(
            directory.path(),
            coracle_images::ImageStore::of_member(directory, None),
        );
        #[cfg(not(feature = "wasm"))]
        Self::open(directory.path())
    }

    #[cfg(feature = "wasm")]
    fn new(
        data_dir: &std::path::Path,
        opened: Result<coracle_images::ImageStore, coracle_images::Error>,
    ) -> Result<Self, coracle_member_handle::Error> {
        let failed = |source| {
            coracle_member_handle::Error::new(
                coracle_member_handle::ErrorKind::DataDirectory,
                "the images cannot be opened",
            )
            .because(source)
        };
        let store = opened.map_err(failed)?;
        Ok(Self {
            store,
            compiled: data_dir.join("wasm").join("compiled"),
            notes: FetchNotes::new(Some(data_dir)),
        })
    }

    /// Opens the store of a cluster's data directory.
    ///
    /// # Errors
    ///
    /// Always fails, because this build has no runtime that stores images.
    #[cfg(not(feature = "wasm"))]
    pub fn open(_data_dir: &std::path::Path) -> Result<Self, coracle_member_handle::Error> {
        Err(no_store().into())
    }

    /// Imports a WebAssembly module or component in binary or text format, or an OCI archive of
    /// one.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, the bytes are not WebAssembly, or a disk error occurs.
    pub fn import(
        &self,
        name: &str,
        bytes: &[u8],
    ) -> Result<ImageRecord, coracle_member_handle::Error> {
        if is_for_docker(bytes) {
            return Err(no_docker(name).into());
        }
        #[cfg(feature = "wasm")]
        {
            let imported = self.store.import(name, bytes);
            let image = imported.map_err(|error| responses::refused(&error))?;
            // This is a user's import, even if the node has fetched the same contents before.
            let canonical = coracle_runtime::canonical_image_name(name).unwrap_or_default();
            self.notes.forget(&canonical).map_err(Status::internal)?;
            Ok(responses::record(image))
        }
        #[cfg(not(feature = "wasm"))]
        {
            let _ = (name, bytes);
            Err(no_store().into())
        }
    }

    /// Imports an image from a backup, even if its program is invalid.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, the bytes are not WebAssembly, or a disk error occurs.
    pub fn restore(
        &self,
        name: &str,
        bytes: &[u8],
    ) -> Result<ImageRecord, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        {
            let restored = self.store.restore(name, bytes);
            let image = restored.map_err(|error| responses::refused(&error))?;
            Ok(responses::record(image))
        }
        #[cfg(not(feature = "wasm"))]
        self.import(name, bytes)
    }

    /// Returns the details of an image.
    ///
    /// # Errors
    ///
    /// Fails if no image has this name, or if it cannot be read.
    pub fn inspect(&self, name: &str) -> Result<ImageDetails, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Ok(responses::details(
            name,
            self.store
                .inspect(name, Some(&self.compiled), |_| Vec::new()),
        )?);
        #[cfg(not(feature = "wasm"))]
        {
            let _ = name;
            Err(no_store().into())
        }
    }

    /// Lists the images by name.
    ///
    /// # Errors
    ///
    /// Fails if this build has no runtime that stores images.
    pub fn list(&self) -> Result<Vec<ImageRecord>, coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Ok(self
            .store
            .list()
            .into_iter()
            .map(responses::record)
            .collect());
        #[cfg(not(feature = "wasm"))]
        Err(no_store().into())
    }

    /// Removes an image.
    ///
    /// # Errors
    ///
    /// Fails if no image has this name, or if a disk error occurs.
    pub fn remove(&self, name: &str) -> Result<(), coracle_member_handle::Error> {
        #[cfg(feature = "wasm")]
        return Ok(responses::removed(name, self.store.remove(name))?);
        #[cfg(not(feature = "wasm"))]
        {
            let _ = name;
            Err(no_store().into())
        }
    }
}
