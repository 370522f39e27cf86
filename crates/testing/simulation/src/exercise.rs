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
    /// A pod has crashed while it waited for an SQL or key-value call.
    CrashDuringStoreCall,
    /// A fault has delayed such a call.
    SlowStoreCall,
    /// Such a call has failed, because its store could not serve it.
    StoreError,
    /// A commit has reached its store, and its reply was lost.
    LostCommitReply,
}

impl Exercise {
    /// Those that a summary always has.
    pub(crate) const COMMON: [Self; 5] = [
        Self::Recovery,
        Self::CrashDuringSync,
        Self::LostChange,
        Self::DiskError,
        Self::LostMessage,
    ];
    /// Those that it has if the application makes SQL or key-value calls.
    pub(crate) const OF_STORES: [Self; 4] = [
        Self::CrashDuringStoreCall,
        Self::SlowStoreCall,
        Self::StoreError,
        Self::LostCommitReply,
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
            Self::CrashDuringStoreCall => "a pod crashed during a store call",
            Self::SlowStoreCall => "a store call was slow",
            Self::StoreError => "a store call failed",
            Self::LostCommitReply => "the reply to a commit was lost",
        })
    }
}
