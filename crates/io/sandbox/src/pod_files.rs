//! The rules about a pod's files that every runtime follows: valid names, the directory of a
//! container, the types of `hostPath` volumes, and the termination message.
//!
//! How a runtime reaches the files is its own business, because the threats differ. Guests inside
//! this process go through open directories ([`crate::volume`]), and Docker mounts paths.

use std::io::Read;
use std::path::{Component, Path, PathBuf};
use std::{fmt, io};

use coracle_os::names;

/// The maximum number of bytes read from a termination message, as in Kubernetes.
pub const TERMINATION_MESSAGE_MAX: u64 = 4_096;

/// Why a name or a path from a manifest was refused.
#[derive(Debug, thiserror::Error)]
pub enum PathError {
    /// The operating system does not support the name.
    #[error(transparent)]
    Unsupported(io::Error),
    #[error("{0:?} is not a path inside a volume")]
    OutsideVolume(String),
    #[error("{0:?} is not a valid name")]
    InvalidName(String),
}

/// A `hostPath` is not the kind of file that its `type` requires.
#[derive(Debug, thiserror::Error)]
#[error("hostPath type check failed: {} is not a {expected}", .path.display())]
pub struct HostPathMismatch {
    path: PathBuf,
    expected: FileKind,
}

/// Checks that a path from a manifest stays inside the directory that it is joined to.
///
/// # Errors
///
/// Fails if the path is empty or absolute, contains `..`, or has a name that this system treats
/// specially.
pub fn relative(path: &str) -> Result<&Path, PathError> {
    names::check(path).map_err(PathError::Unsupported)?;
    let stays_inside = Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if stays_inside && !path.is_empty() {
        Ok(Path::new(path))
    } else {
        Err(PathError::OutsideVolume(path.to_owned()))
    }
}

/// Checks that a name from a manifest is a single file name.
///
/// # Errors
///
/// Fails if the name has several components, or is not [`relative`].
pub fn one_component(name: &str) -> Result<&Path, PathError> {
    let path = relative(name)?;
    if path.components().count() == 1 {
        Ok(path)
    } else {
        Err(PathError::InvalidName(name.to_owned()))
    }
}

/// The directory of one instance of a container, below its pod's directory.
///
/// # Errors
///
/// Fails if the container's name is not [a file name](one_component).
pub fn container_dir(pod_dir: &Path, container: &str, instance: u32) -> Result<PathBuf, PathError> {
    let name = one_component(container)?;
    Ok(pod_dir
        .join("containers")
        .join(format!("{}-{instance}", name.display())))
}

/// Reads a termination message, up to [`TERMINATION_MESSAGE_MAX`] bytes. Returns `None` if the file
/// is empty or unreadable.
pub fn read_termination_message(file: impl Read) -> Option<String> {
    let mut bytes = Vec::new();
    file.take(TERMINATION_MESSAGE_MAX)
        .read_to_end(&mut bytes)
        .ok()?;
    (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

/// A type of file that a `hostPath` volume can ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// `Directory` and `DirectoryOrCreate`.
    Directory,
    /// `File` and `FileOrCreate`.
    File,
    /// `Socket`: a Unix domain socket.
    Socket,
    /// `CharDevice`.
    CharDevice,
    /// `BlockDevice`.
    BlockDevice,
}

impl FileKind {
    /// Returns the kubelet's message for a host path that is missing or is of a different kind.
    pub fn mismatch(self, path: &Path) -> HostPathMismatch {
        HostPathMismatch {
            path: path.to_owned(),
            expected: self,
        }
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Directory => "directory",
            Self::File => "file",
            Self::Socket => "socket file",
            Self::CharDevice => "character device",
            Self::BlockDevice => "block device",
        })
    }
}

/// The requirements that the `hostPath.type` field places on a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPathType {
    /// The kind of file that must exist at the path. `None` accepts anything.
    pub requires: Option<FileKind>,
    /// What the runtime creates if nothing is there: a directory or an empty file.
    pub creates: Option<FileKind>,
}

impl HostPathType {
    /// The behavior for an empty field. A missing path is created as a directory, as with a
    /// kubelet.
    pub const UNSET: Self = Self {
        requires: None,
        creates: Some(FileKind::Directory),
    };

    /// Reads the field's value. Returns `None` for a value that Kubernetes does not define.
    pub fn parse(value: &str) -> Option<Self> {
        let existing = |kind| Self {
            requires: Some(kind),
            creates: None,
        };
        let or_create = |kind| Self {
            requires: Some(kind),
            creates: Some(kind),
        };
        Some(match value {
            "" => Self::UNSET,
            "Directory" => existing(FileKind::Directory),
            "DirectoryOrCreate" => or_create(FileKind::Directory),
            "File" => existing(FileKind::File),
            "FileOrCreate" => or_create(FileKind::File),
            "Socket" => existing(FileKind::Socket),
            "CharDevice" => existing(FileKind::CharDevice),
            "BlockDevice" => existing(FileKind::BlockDevice),
            _ => return None,
        })
    }
}
