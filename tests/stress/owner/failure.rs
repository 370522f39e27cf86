//! The ways in which a sequence fails.

use std::fmt;
use std::time::Duration;

pub(super) type Result<T = ()> = std::result::Result<T, Failure>;

/// How long a command may take, and the cluster to settle. It is far more than a busy machine needs.
pub(super) const TIMEOUT: Duration = Duration::from_mins(2);
/// How long a client may get too few rows. A former writer's pod can read outdated files until its
/// node learns of the failover.
const OUTDATED_READS_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// An application lacks rows, although no command has deleted or replaced its claim.
    LostRows,
    /// No documented command brings back the rows of a deleted or replaced claim.
    NoWayBack,
    /// `status` calls an application healthy, but a client gets no answer.
    FalseHealth,
    /// A command exited with 0, but did not do what it was asked to.
    FalseSuccess,
    /// A repeated `coracle run` has changed a setting that it does not name, or not the one it does.
    WrongSettings,
    /// A backup that is called complete cannot be restored, or its files are not from one instant.
    BadBackup,
    /// A member founded a new cluster where it has had data.
    StartedEmpty,
    /// A member does not start, exits without being told to, or panics.
    MemberFailed,
    /// A command that has to work fails or hangs, or the cluster does not settle.
    Stuck,
}

impl Kind {
    pub(super) fn because(self, detail: impl Into<String>) -> Failure {
        Failure {
            kind: self,
            detail: detail.into(),
        }
    }

    /// For how long this may be seen while the cluster settles.
    pub(super) fn tolerance(self) -> Duration {
        match self {
            Self::LostRows => OUTDATED_READS_MAX,
            Self::NoWayBack | Self::FalseHealth | Self::Stuck => TIMEOUT,
            Self::FalseSuccess
            | Self::WrongSettings
            | Self::BadBackup
            | Self::StartedEmpty
            | Self::MemberFailed => Duration::ZERO,
        }
    }
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) detail: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.detail.trim_end())
    }
}
