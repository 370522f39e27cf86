//! The errors of a member's files.

use std::path::Path;
use std::{fmt, io};

/// An error of the disk or of its data: one readable line, and a kind to match on.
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
    /// A file is damaged, missing, or of another version.
    Corrupt,
    /// An argument does not make sense.
    Invalid,
    /// The operating system gives no randomness, so that no key can be made.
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

    /// Adds a remedy to an error about damage, after its cause. Other errors have their own advice.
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

    /// The error's category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The kind, the message and the cause, from which the driver builds its own error.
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

/// A file error with advice for the machine's owner.
#[derive(Debug)]
pub(crate) struct Advised(pub(crate) io::Error);

/// The number of an error of the device itself, on every Unix.
const EIO: i32 = 5;

impl fmt::Display for Advised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = match self.0.kind() {
            _ if crate::files::is_full(&self.0) => "make room on that disk, then start again",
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

/// What the owner of a damaged file can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// For a file that does not change, such as a key.
    PutBack,
    /// For the log and its snapshot. An old copy of these would take back the member's votes and
    /// acknowledgements.
    Replace,
    /// The same for a member that shares its data directory with the others.
    Recover,
    /// For a file in another format.
    OtherVersion,
    /// For a backup.
    OtherBackup,
}

impl Remedy {
    /// The cause of an error with this remedy after it, as one line.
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
                 `volumes` there; otherwise run `coracle recover` on another member, \
                 or, if there is none, restore a backup (`coracle snapshot restore`), which lacks later writes",
            ),
            Self::Recover => f.write_str(
                "run `coracle recover --force-new-cluster` on this data directory, which continues with the newest log of \
                 the other members and deletes no volume",
            ),
            Self::OtherVersion => f.write_str("use the version of Coracle that wrote it"),
            Self::OtherBackup => f.write_str("check the key and the version of Coracle, or use another backup"),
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
