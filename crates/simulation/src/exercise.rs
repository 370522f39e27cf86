//! What the faults of a run have really caused. A fault that hits nothing tests nothing.

use std::fmt;

/// Something that a simulation counts by itself, as evidence of what its seeds have tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Exercise {
    /// A pod has started again after an injected crash.
    Recovery,
    /// A pod has crashed while it waited for a sync.
    CrashDuringSync,
    /// A crash or a failed sync has taken back a change to a file.
    LostChange,
    /// A call that changes or syncs a volume has failed.
    DiskError,
    /// A datagram, or a segment of a connection, has not arrived.
    LostMessage,
}

impl Exercise {
    pub(crate) const ALL: [Self; 5] = [
        Self::Recovery,
        Self::CrashDuringSync,
        Self::LostChange,
        Self::DiskError,
        Self::LostMessage,
    ];
}

impl fmt::Display for Exercise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Recovery => "a pod restarted after a crash",
            Self::CrashDuringSync => "a pod crashed during a sync",
            Self::LostChange => "a change to a file was lost",
            Self::DiskError => "a disk call failed",
            Self::LostMessage => "a message was lost",
        })
    }
}
