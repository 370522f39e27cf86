//! The errors of starting and using a cluster as a library.

use std::fmt;
use std::path::Path;

/// An error of a cluster: one readable line, and a kind to match on.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// The category of an error.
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
    /// The API server refused a request. The message comes from its `Status`.
    Api,
    /// The cluster to join is unreachable, does not match the token, or refuses this machine.
    Join,
    /// A wait timed out.
    Timeout,
    /// The cluster has been stopped.
    Stopped,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None }
    }

    pub(crate) fn because(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    pub(crate) fn certificate(source: rcgen::Error) -> Self {
        Self::new(ErrorKind::Certificate, "cannot generate the cluster's certificates").because(source)
    }

    pub(crate) fn tls(source: &(impl fmt::Display + ?Sized)) -> Self {
        Self::new(ErrorKind::Certificate, format!("TLS cannot be set up: {source}"))
    }

    pub(crate) fn randomness() -> Self {
        Self::new(ErrorKind::Certificate, "cannot get random bytes from the operating system")
    }

    pub(crate) fn file(what: &str, path: &Path, source: std::io::Error) -> Self {
        Self::new(ErrorKind::DataDirectory, format!("cannot {what} {}", path.display())).because(source)
    }

    pub(crate) fn api(status: &coracle_api::Status) -> Self {
        Self::new(ErrorKind::Api, status.message.clone())
    }

    /// The error's category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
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
        Self { kind, message, source }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|source| &**source as _)
    }
}
