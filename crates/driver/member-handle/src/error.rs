//! The errors of starting and using a cluster as a library.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use coracle_api::Status;
use coracle_api::codec::yaml::Position;
use serde::{Deserialize, Serialize};

/// An error from a cluster, with a readable message that starts with the cause, and a kind to match
/// on.
///
/// `Debug` prints the message and its sources, so a failed `unwrap()` or an error returned from
/// `main` is readable too.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> coracle::ClusterResult<()> {
/// # let cluster = coracle::Cluster::builder().clock(coracle::ClusterClock::Virtual).start().await?;
/// let error = cluster.apply("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: Capital").await.unwrap_err();
/// assert_eq!(error.kind(), coracle::ErrorKind::Api);
/// assert_eq!(error.status().unwrap().code, 422);
/// assert_eq!(error.location().unwrap().line, 4);
/// # Ok(()) }
/// ```
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
    status: Option<Box<Status>>,
    location: Option<Box<Location>>,
}

/// A position in a manifest.
///
/// ```
/// let error = coracle::Manifest::parse("kind: [Pod").unwrap_err();
/// assert_eq!(error.location().unwrap().to_string(), "document 1, line 1, column 7");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Location {
    /// The file, or `None` if the manifest came from a string.
    #[serde(skip)]
    pub file: Option<Arc<Path>>,
    /// The number of the document in the file, starting at 1. Empty documents are not counted.
    pub document: usize,
    /// The line number in the file, starting at 1.
    pub line: u64,
    /// The column in characters, starting at 1.
    pub column: u64,
}

impl Location {
    /// Creates a location in a document. `file` is `None` for an in-memory string.
    #[doc(hidden)]
    pub fn new(file: Option<Arc<Path>>, document: usize, position: Position) -> Self {
        Self {
            file,
            document,
            line: position.line,
            column: position.column,
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn moved_to(&self, Position { line, column }: Position) -> Self {
        Self {
            line,
            column,
            ..self.clone()
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file
            .iter()
            .try_for_each(|file| write!(f, "{}, ", file.display()))?;
        write!(
            f,
            "document {}, line {}, column {}",
            self.document, self.line, self.column
        )
    }
}

/// The category of an error.
///
/// ```
/// let error = coracle::Manifest::read("absent.yaml").unwrap_err();
/// assert_eq!(error.kind(), coracle::ErrorKind::Invalid);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The listen address is in use, or the current user may not bind it.
    Listen,
    /// The data directory is unusable, or another process is using it.
    DataDirectory,
    /// The data directory is damaged or has a newer format.
    Corrupt,
    /// A certificate or key cannot be generated or read.
    Certificate,
    /// The container runtime cannot be started.
    Runtime,
    /// An argument is invalid, or two options conflict.
    Invalid,
    /// The API server rejected a request. [`Error::status`] returns its response.
    Api,
    /// The cluster to join is unreachable, does not match the token, or rejects this machine.
    Join,
    /// A wait timed out.
    Timeout,
    /// A wait ended early because the object has failed permanently.
    Failed,
    /// The cluster has been stopped.
    Stopped,
    /// The cluster has nothing of the given name, such as an image to remove.
    NotFound,
    /// The cluster has stopped, but the last changes of some pods to their claims may be lost.
    Unsaved,
}

impl Error {
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            source: None,
            status: None,
            location: None,
        }
    }

    /// Prefixes the message with a location.
    #[doc(hidden)]
    #[must_use]
    pub fn at(mut self, location: Option<Location>) -> Self {
        if let Some(location) = &location {
            self.message = format!("{location}: {}", self.message);
        }
        self.about(None, location)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn about(self, status: Option<Status>, location: Option<Location>) -> Self {
        Self {
            status: status.map(Box::new),
            location: location.map(Box::new),
            ..self
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn because(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    #[doc(hidden)]
    pub fn certificate(source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::new(
            ErrorKind::Certificate,
            "cannot generate the cluster's certificates",
        )
        .because(source)
    }

    #[doc(hidden)]
    pub fn tls(source: &(impl fmt::Display + ?Sized)) -> Self {
        Self::new(
            ErrorKind::Certificate,
            format!("TLS cannot be set up: {source}"),
        )
    }

    #[doc(hidden)]
    pub fn randomness() -> Self {
        Self::new(
            ErrorKind::Certificate,
            "cannot get random bytes from the operating system",
        )
    }

    #[doc(hidden)]
    pub fn file(what: &str, path: &Path, source: std::io::Error) -> Self {
        Self::new(
            ErrorKind::DataDirectory,
            format!("cannot {what} {}", path.display()),
        )
        .because(source)
    }

    #[doc(hidden)]
    pub fn api(status: &Status) -> Self {
        Self::new(ErrorKind::Api, status.message.clone()).about(Some(status.clone()), None)
    }

    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the `Status` with which the API server rejected the request, including its code,
    /// reason and causes. For a manifest, this is the first rejection.
    pub fn status(&self) -> Option<&Status> {
        self.status.as_deref()
    }

    /// Returns the position of the mistake in a manifest: the field that the rejection names, or
    /// else the object. Returns `None` for a typed object.
    pub fn location(&self) -> Option<&Location> {
        self.location.as_deref()
    }
}

#[doc(hidden)]
impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let status = error.status().cloned();
        status.unwrap_or_else(|| Self::internal(error))
    }
}

impl From<coracle_disk::Error> for Error {
    fn from(error: coracle_disk::Error) -> Self {
        let (kind, message, source) = error.into_parts();
        let kind = match kind {
            coracle_disk::ErrorKind::Corrupt => ErrorKind::Corrupt,
            coracle_disk::ErrorKind::Invalid => ErrorKind::Invalid,
            coracle_disk::ErrorKind::Randomness => ErrorKind::Certificate,
            _ => ErrorKind::DataDirectory,
        };
        Self {
            source,
            ..Self::new(kind, message)
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        coracle_base::causes(self).try_for_each(|cause| write!(f, "\n  caused by: {cause}"))?;
        write!(f, "\n  (ErrorKind::{:?})", self.kind)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|source| &**source as _)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::api(&status)
    }
}

/// The result of an operation on a cluster.
pub type ClusterResult<T> = Result<T, Error>;
