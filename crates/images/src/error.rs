//! The errors of the image store.

use std::io;
use std::path::PathBuf;

use coracle_api::phrases::NOT_WEBASSEMBLY;

/// Why the store cannot be opened, or an image not be read, kept or removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file or a folder of the store.
    #[error("{action} {}", .path.display())]
    Io {
        /// The action that failed, as in `read`.
        action: &'static str,
        /// The path of the file or folder.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The index of the store is damaged.
    #[error("the image index {} is damaged; delete it, and import your own images again", .path.display())]
    Index {
        /// The path of the index.
        path: PathBuf,
        /// The place and the kind of the damage.
        source: serde_json::Error,
    },
    /// A file or the directory of an image has changed since the store wrote it.
    #[error("the node's copy is damaged: {} does not have the digest {digest}", .path.display())]
    Damaged {
        /// The path of the file or directory.
        path: PathBuf,
        /// The digest that it should have.
        digest: String,
    },
    /// The name is no image reference.
    #[error("invalid image name {name:?}: {reason}")]
    InvalidName {
        /// The name as given.
        name: String,
        /// The reason in Docker's words.
        reason: &'static str,
    },
    /// The bytes are no WebAssembly.
    #[error("image {name:?} is {NOT_WEBASSEMBLY}: {reason}")]
    NotWasm {
        /// The name as given.
        name: String,
        /// The kind of file that it is instead, or the place of an error in the text.
        reason: String,
    },
    /// An archive has a WebAssembly image that cannot be unpacked.
    #[error("cannot import image {name:?}: {reason}")]
    Archive {
        /// The name as given.
        name: String,
        /// The defect, in a sentence that begins with "it".
        reason: String,
    },
    /// A container's command names no program of its image.
    #[error("image {name:?}: the command {command:?} {reason}")]
    NoProgram {
        /// The name of the image.
        name: String,
        /// The first word of the command.
        command: String,
        /// The rest of the sentence.
        reason: String,
    },
    /// The image is larger than an image may be.
    #[error("image {name:?} has {size} bytes; an image may have at most {limit}")]
    TooLarge {
        /// The name as given.
        name: String,
        /// The size in bytes.
        size: usize,
        /// The most bytes of an image.
        limit: usize,
    },
    /// The store holds as many names as it may.
    #[error("the image store holds {limit} images already; remove one first")]
    Full {
        /// The most names.
        limit: usize,
    },
}

impl Error {
    /// An error about a file, for `map_err`.
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}
