//! Errors from reading and writing a member's files.

use std::path::Path;
use std::{fmt, io};

/// A disk or data error, with a one-line message and a kind to match on.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Source>,
}

type Source = Box<dyn std::error::Error + Send + Sync>;

/// The category of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A file cannot be read or written, or another process uses it.
    Unusable,
    /// A file is damaged, missing, or was written by another version.
    Corrupt,
    /// An argument is invalid.
    Invalid,
    /// The operating system's random number generator failed, so no key can be generated.
    Randomness,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            source: None,
        }
    }

    pub(crate) fn because(
        mut self,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    /// Appends a remedy to the cause of a `Corrupt` error. Other errors carry their own advice.
    pub(crate) fn advise(mut self, remedy: Remedy) -> Self {
        if self.kind == ErrorKind::Corrupt {
            self.source = Some(Box::new(Advice {
                cause: self.source.take(),
                remedy,
            }));
        }
        self
    }

    pub(crate) fn file(what: &str, path: &Path, source: io::Error) -> Self {
        Self::new(
            ErrorKind::Unusable,
            format!("cannot {what} {}", path.display()),
        )
        .because(Advised(source))
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the kind, the message and the cause, from which the driver builds its own error.
    pub fn into_parts(self) -> (ErrorKind, String, Option<Source>) {
        (self.kind, self.message, self.source)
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

/// An I/O error that is displayed with advice for the operator.
#[derive(Debug)]
pub(crate) struct Advised(pub(crate) io::Error);

/// The `errno` of a device I/O error, which is the same on every Unix.
const EIO: i32 = 5;

impl fmt::Display for Advised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = match self.0.kind() {
            _ if crate::files::is_full(&self.0) => "free up space on that disk, then start again",
            io::ErrorKind::ReadOnlyFilesystem => {
                "the system's log (dmesg) says why; make that disk writable, then start again"
            }
            _ if self.0.raw_os_error() == Some(EIO) => {
                "that disk may be failing: look into the system's log (dmesg), then start again"
            }
            _ => return self.0.fmt(f),
        };
        write!(f, "{}: {advice}", self.0)
    }
}

impl std::error::Error for Advised {}

/// Advice for the operator on how to deal with a damaged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Restore the file from a copy. This suits files that never change, such as keys.
    PutBack,
    /// Replace the member. Restoring an old copy of its log or snapshot would retract its votes and
    /// acknowledgments.
    Replace,
    /// Recover from the other members' logs. This applies when members share a data directory.
    Recover,
    /// Let the cluster replace a copy of a volume.
    OtherCopy,
    /// Use the version of Coracle that wrote the file.
    OtherVersion,
    /// Use another backup, because this one is damaged.
    OtherBackup,
    /// Name a backup instead of some other file.
    RealBackup,
    /// Restore the key file, which has been replaced by another.
    OwnKeyFile,
}

impl Remedy {
    /// Returns an error that displays `cause` followed by this remedy, on one line.
    pub fn after(self, cause: impl Into<Source>) -> impl std::error::Error + Send + Sync + 'static {
        Advice {
            cause: Some(cause.into()),
            remedy: self,
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PutBack => write!(f, "put the file back from its copy; without one, {}", Self::Replace),
            Self::Replace => f.write_str(
                "keep this directory, which has the volumes; if the other members have a majority, remove this one \
                 (`coracle members remove`), join under the same name with an empty directory, and move the contents of \
                 `volumes` there; otherwise run `coracle recover --force-new-cluster` on another member, \
                 or, if there is none, restore a backup (`coracle snapshot restore`), which lacks later writes",
            ),
            Self::Recover => f.write_str(
                "run `coracle recover --force-new-cluster` on this data directory, which continues with the newest log of \
                 the other members and deletes no volume",
            ),
            Self::OtherCopy => f.write_str("the cluster rebuilds this copy of the volume if it has another; otherwise `coracle volume export` saves its files"),
            Self::OtherVersion => f.write_str("use the version of Coracle that wrote it"),
            Self::OtherBackup => f.write_str("use another backup"),
            Self::RealBackup => f.write_str("name a file that `coracle snapshot save` has written"),
            Self::OwnKeyFile => f.write_str("put this directory's own key file back from its copy"),
        }
    }
}

#[derive(Debug)]
struct Advice {
    cause: Option<Source>,
    remedy: Remedy,
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self
            .cause
            .as_deref()
            .map(|cause| cause as &(dyn std::error::Error + 'static));
        for cause in std::iter::successors(first, |&cause| cause.source()) {
            write!(f, "{cause}; ")?;
        }
        self.remedy.fmt(f)
    }
}

impl std::error::Error for Advice {}
