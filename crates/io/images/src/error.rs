//! The errors of the image store.

use std::io;
use std::path::PathBuf;

use coracle_api::cluster::images::REMOVE_IMAGES;
use coracle_api::phrases::NOT_WEBASSEMBLY;
use coracle_runtime::budget::{Exhausted, Unit};

/// An error from opening the store, or from reading, storing or removing an image.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation on one of the store's files or directories failed.
    #[error("{action} {}", .path.display())]
    Io {
        /// The action that failed, such as `read`.
        action: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The index of the store is damaged.
    #[error("the image index {} is damaged; delete it, and import your own images again", .path.display())]
    Index {
        /// The path of the index.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// A file or the directory of an image has changed since the store wrote it.
    #[error("the node's copy is damaged: {} does not have the digest {digest}", .path.display())]
    Damaged {
        /// The path of the file or directory.
        path: PathBuf,
        /// The expected digest.
        digest: String,
    },
    /// A program must be encrypted on disk, and the store was opened without the member's keys.
    #[error(
        "the image holds the secrets of a plugin, so only a running member can read or store it"
    )]
    NoKey,
    /// The name is not a valid image reference.
    #[error("invalid image name {name:?}: {reason}")]
    InvalidName {
        /// The name as given.
        name: String,
        /// The reason, worded as Docker does.
        reason: coracle_runtime::ImageNameError,
    },
    /// The bytes are not WebAssembly.
    #[error("image {name:?} is {NOT_WEBASSEMBLY}: {reason}")]
    NotWasm {
        /// The name as given.
        name: String,
        /// The detected file type, or the location of a syntax error in the text format.
        reason: WasmError,
    },
    /// The program uses a WebAssembly proposal that nodes do not support.
    #[error("image {name:?} cannot run: {reason}")]
    Unsupported {
        /// The name as given.
        name: String,
        /// The proposal, and where the program first uses it.
        reason: WasmError,
    },
    /// The WebAssembly image in an archive cannot be unpacked.
    #[error("cannot import image {name:?}: {reason}")]
    Archive {
        /// The name as given.
        name: String,
        /// The problem, as a sentence that starts with "it".
        reason: UnpackError,
    },
    /// A container's command does not name a program in its image.
    #[error("image {name:?}: the command {command:?} {reason}")]
    NoProgram {
        /// The name of the image.
        name: String,
        /// The first word of the command.
        command: String,
        /// The reason, which completes the error message.
        reason: String,
    },
    /// The image exceeds the size limit.
    #[error("image {name:?} has {size} bytes; an image may have at most {limit}")]
    TooLarge {
        /// The name as given.
        name: String,
        /// The size in bytes.
        size: usize,
        /// The size limit in bytes.
        limit: usize,
    },
    /// The node cannot spare the memory for an import.
    #[error("cannot import image {name:?}: {cause}")]
    NoMemory {
        /// The name as given.
        name: String,
        /// The amounts.
        cause: Exhausted,
    },
    /// The disk cannot spare the space for an import.
    #[error(
        "cannot import image {name:?}: it needs {} on the disk, and the node can spare {}",
        Unit::Bytes.format(*.needed),
        Unit::Bytes.format(*.available)
    )]
    NoSpace {
        /// The name as given.
        name: String,
        /// In bytes.
        needed: u64,
        /// In bytes.
        available: u64,
    },
    /// An I/O operation on a file without a name failed.
    #[error("cannot use a temporary file")]
    Temporary(#[source] io::Error),
    /// The process that parses the text format has failed, or has exceeded a limit.
    #[error("cannot parse the text of image {name:?}")]
    Parser {
        /// The name as given.
        name: String,
        /// What happened to the process.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The store has reached its limit on the number of image names.
    #[error("the image store holds {limit} images already; {REMOVE_IMAGES}")]
    Full {
        /// The maximum number of names.
        limit: usize,
    },
}

impl Error {
    /// Builds the error for an image whose program is refused.
    pub(crate) fn of_program(name: &str, reason: WasmError) -> Self {
        let name = name.to_owned();
        match reason {
            WasmError::UnsupportedProposal { .. } => Self::Unsupported { name, reason },
            _ => Self::NotWasm { name, reason },
        }
    }

    pub(crate) fn too_large(name: &str, size: usize, limit: usize) -> Self {
        Self::TooLarge {
            name: name.to_owned(),
            size,
            limit,
        }
    }

    /// Returns a closure for `map_err` that wraps a failure to unpack an archive.
    pub(crate) fn in_archive(name: &str) -> impl FnOnce(UnpackError) -> Self {
        move |reason| Self::Archive {
            name: name.to_owned(),
            reason,
        }
    }

    /// Returns a closure for `map_err` that wraps a refused loan.
    pub(crate) fn no_memory(name: &str) -> impl FnOnce(Exhausted) -> Self {
        move |cause| Self::NoMemory {
            name: name.to_owned(),
            cause,
        }
    }

    /// Returns a closure for `map_err` that wraps an I/O error.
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

/// Why bytes are not a WebAssembly module or component that a node can run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WasmError {
    #[error("the file is empty")]
    Empty,
    #[error("the file ends in its header")]
    TruncatedHeader,
    #[error("it begins with neither the magic bytes \"\\0asm\" nor the text of a module")]
    UnknownFormat,
    #[error("{0}")]
    Text(String),
    #[error("it is malformed: {0}")]
    Malformed(wasmparser::BinaryReaderError),
    #[error("it is truncated or invalid: {0}")]
    Invalid(wasmparser::BinaryReaderError),
    #[error("it uses the proposal {proposal:?}, which Coracle does not support: {cause}")]
    UnsupportedProposal {
        proposal: String,
        cause: wasmparser::BinaryReaderError,
    },
}

/// Why the layers of an image could not be unpacked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnpackError {
    #[error("its files cannot be unpacked: {0}")]
    Io(io::Error),
    #[error("its blob {digest} is missing or damaged")]
    DamagedBlob { digest: String },
    #[error("its digest {digest:?} is not of SHA-256")]
    UnsupportedDigest { digest: String },
    #[error("it has no file {name:?}, which its entry point names")]
    EntrypointNotFound { name: String },
    #[error("it has no entry point and no .wasm file")]
    NoEntrypoint,
    #[error("its program {0}")]
    Program(ProgramError),
    #[error("its files and hard links may have at most {limit} bytes")]
    TooLarge { limit: u64 },
}

/// Why a file of an image cannot be run. The message follows the name of the file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProgramError {
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
    #[error("does not begin as a WebAssembly module or component does")]
    NotWasm,
    #[error("has {size} bytes, and may have at most {limit}")]
    TooLarge { size: u64, limit: usize },
}
