//! The result of a pull, as the store takes it.

use coracle_runtime::ImageAccess;
use tempfile::NamedTempFile;

use crate::files::{ImageConfig, Unpacked};

/// The input of [`ImageStore::insert_fetched`](crate::ImageStore::insert_fetched).
#[derive(Debug)]
pub struct Fetched {
    /// The digest of the manifest that the name resolved to.
    pub manifest: String,
    /// Who the registry has given the image to.
    pub access: ImageAccess,
    /// The program's command and environment.
    pub config: ImageConfig,
    /// The WebAssembly binary.
    pub contents: Contents,
    /// The files of an image with a file system.
    pub files: Option<Unpacked>,
}

/// The program of a fetched image.
#[derive(Debug)]
pub enum Contents {
    /// The store already has the program under this digest.
    Known(String),
    /// A complete, verified file.
    File(NamedTempFile),
}
