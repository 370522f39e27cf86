//! The result of a pull, as the store takes it.

use tempfile::NamedTempFile;

use crate::files::{ImageConfig, Unpacked};

/// A fetched image, for [`ImageStore::keep`](crate::ImageStore::keep).
#[derive(Debug)]
pub struct Fetched {
    /// The digest of the manifest that the name led to.
    pub manifest: String,
    /// The surroundings of the program.
    pub config: ImageConfig,
    /// The program.
    pub contents: Contents,
    /// The files of an image with a file system.
    pub files: Option<Unpacked>,
}

/// The program of a fetched image.
#[derive(Debug)]
pub enum Contents {
    /// The store has it already, under this digest.
    Known(String),
    /// A whole and verified file.
    File(NamedTempFile),
}
