//! The errors of starting and using a cluster as a library.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use coracle_api::Status;
use coracle_api::codec::yaml::Position;
use serde::{Deserialize, Serialize};

/// An error of a cluster: readable lines with the cause first, and a kind to match on.
///
/// `Debug` prints these lines and the sources, too. So a failed `unwrap()` and an error from `main`
/// are readable.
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

/// A place in a manifest.
///
/// ```
/// let error = coracle::Manifest::parse("kind: [Pod").unwrap_err();
/// assert_eq!(error.location().unwrap().to_string(), "document 1, line 1, column 7");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Location {
    /// The file; `None` for a text.
    #[serde(skip)]
    pub file: Option<Arc<Path>>,
    /// The document in the file, from one. Empty documents do not count.
    pub document: usize,
    /// The line in the file, from one.
    pub line: u64,
    /// The column in characters, from one.
    pub column: u64,
}

impl Location {
    /// A position in a document of a text. `file` is `None` for a text in memory.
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
    /// The listening address is in use, or this user may not bind it.
    Listen,
    /// The data directory cannot be used, or another process uses it.
    DataDirectory,
    /// The data directory is damaged or has a newer format.
    Corrupt,
    /// A certificate or key cannot be generated or read.
    Certificate,
    /// The container runtime cannot be started.
    Runtime,
    /// An argument is invalid, or two options conflict.
    Invalid,
    /// The API server refused a request. [`Error::status`] has its answer.
    Api,
    /// The cluster to join is unreachable, does not match the token, or refuses this machine.
    Join,
    /// A wait timed out.
    Timeout,
    /// A wait ended early, because its object has failed for good.
    Failed,
    /// The cluster has been stopped.
    Stopped,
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

    /// Puts a place before the message.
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

    /// The error's category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The API server's refusal, with its code, reason and causes. For a manifest, it is the first
    /// refusal.
    pub fn status(&self) -> Option<&Status> {
        self.status.as_deref()
    }

    /// The place of the mistake in a manifest: the field that a refusal names, or else its object.
    /// `None` for a typed object.
    pub fn location(&self) -> Option<&Location> {
        self.location.as_deref()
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
        let mut sources =
            std::iter::successors(std::error::Error::source(self), |error| error.source());
        sources.try_for_each(|source| write!(f, "\n  caused by: {source}"))?;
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
