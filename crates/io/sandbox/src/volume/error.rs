//! The errors of writing volumes and of mounting them in a container.

use std::io;
use std::path::PathBuf;

use super::root::LEVELS_MAX;
use crate::pod_files::{HostPathMismatch, PathError};
use crate::replicated::MountError;

/// Why a volume could not be written or mounted.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    HostPathMismatch(#[from] HostPathMismatch),
    #[error(transparent)]
    EmptyDir(io::Error),
    #[error("an image volume requires a registry")]
    ImageVolume,
    #[error(transparent)]
    Replicated(#[from] MountError),
    #[error("volume {volume:?} is not there")]
    NotFound { volume: String },
    #[error("write {}: {cause}", .path.display())]
    Write { path: PathBuf, cause: io::Error },
    #[error(
        "this system does not support both {first:?} and {second:?}, which differ only in case"
    )]
    CaseConflict { first: String, second: String },
    #[error("hostPath {}: {cause}", .path.display())]
    HostPath { path: PathBuf, cause: io::Error },
    #[error("hostPath of type {kind}: WebAssembly sees only files and directories, not {}", .path.display())]
    UnsupportedHostPath { kind: String, path: PathBuf },
    #[error("mount {path}: {cause}")]
    Mount { path: String, cause: io::Error },
    #[error("mount subPath {path:?}: {cause}")]
    SubPath { path: String, cause: io::Error },
    #[error("subPath {path:?} is outside of its volume")]
    SubPathOutside { path: String },
    #[error("remove the container's old files: {0}")]
    RemoveOldFiles(io::Error),
    #[error("create the container's directory: {0}")]
    CreateContainerDir(io::Error),
    #[error("find the container's directory: {0}")]
    FindContainerDir(io::Error),
    #[error("create the termination message: {0}")]
    TerminationMessage(io::Error),
    #[error("create {path}: {cause}")]
    CreateDir { path: String, cause: io::Error },
    #[error("a path of the container has more than {} levels", LEVELS_MAX)]
    TooDeep,
    #[error("enter the working directory {path}: {cause}")]
    WorkingDir { path: String, cause: io::Error },
}
