//! The kinds of faults that a simulation chooses from.

use std::fmt;
use std::str::FromStr;

/// A kind of fault. Its name in text is in kebab case, such as `clock-skew`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FaultKind {
    /// No traffic gets through, in one direction or in both.
    Partition,
    /// Traffic arrives late.
    Latency,
    /// Some datagrams are lost.
    DatagramLoss,
    /// Some datagrams arrive twice.
    DatagramDuplication,
    /// Some datagrams arrive out of order.
    DatagramReordering,
    /// Connections are reset.
    Reset,
    /// Connections go silent without being closed.
    Silence,
    /// A pod, all replicas of a workload, or a node loses power.
    Crash,
    /// The guests of a pod or a node stop running for a while.
    Pause,
    /// The wall clock of a pod or a node is wrong.
    ClockSkew,
    /// Some writes of a pod with a writable volume fail.
    DiskErrors,
    /// The disk of a pod with a writable volume is full.
    DiskFull,
    /// Some syncs of a pod with a writable volume fail, and drop the data that they should save.
    SyncErrors,
    /// Some writes of a pod with a writable volume stop early.
    ShortWrites,
    /// A crash can leave an append cut off at any byte, or garbage. This needs [`Self::Crash`].
    TornAppends,
    /// A crash can undo the creation, renaming or removal of a file, unless its directory has been
    /// synced since. This needs [`Self::Crash`].
    LostNames,
    /// What a program writes to a connection arrives in pieces.
    SplitSegments,
    /// A pod is evicted, and its workload replaces it.
    Eviction,
    /// A workload has one replica less or more for a while.
    Scaling,
    /// Workloads roll out another image. This needs `Simulation::update`.
    Update,
    /// Some SQL and key-value calls fail without an effect.
    StoreErrors,
    /// Some SQL and key-value calls take effect, and still report an error.
    LostReplies,
    /// SQL and key-value calls are slow, and so are the syncs of replicated claims.
    StoreLatency,
}

impl FaultKind {
    /// Every kind. A simulation uses them all by default.
    pub const ALL: &'static [Self] = &[
        Self::Partition,
        Self::Latency,
        Self::DatagramLoss,
        Self::DatagramDuplication,
        Self::DatagramReordering,
        Self::Reset,
        Self::Silence,
        Self::Crash,
        Self::Pause,
        Self::ClockSkew,
        Self::DiskErrors,
        Self::DiskFull,
        Self::SyncErrors,
        Self::ShortWrites,
        Self::TornAppends,
        Self::LostNames,
        Self::SplitSegments,
        Self::Eviction,
        Self::Scaling,
        Self::Update,
        Self::StoreErrors,
        Self::LostReplies,
        Self::StoreLatency,
    ];

    pub(crate) fn is_on_store(self) -> bool {
        matches!(
            self,
            Self::StoreErrors | Self::LostReplies | Self::StoreLatency
        )
    }

    fn name(self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::Latency => "latency",
            Self::DatagramLoss => "datagram-loss",
            Self::DatagramDuplication => "datagram-duplication",
            Self::DatagramReordering => "datagram-reordering",
            Self::Reset => "reset",
            Self::Silence => "silence",
            Self::Crash => "crash",
            Self::Pause => "pause",
            Self::ClockSkew => "clock-skew",
            Self::DiskErrors => "disk-errors",
            Self::DiskFull => "disk-full",
            Self::SyncErrors => "sync-errors",
            Self::ShortWrites => "short-writes",
            Self::TornAppends => "torn-appends",
            Self::LostNames => "lost-names",
            Self::SplitSegments => "split-segments",
            Self::Eviction => "eviction",
            Self::Scaling => "scaling",
            Self::Update => "update",
            Self::StoreErrors => "store-errors",
            Self::LostReplies => "lost-replies",
            Self::StoreLatency => "store-latency",
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A name that is not a [`FaultKind`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a kind of fault; the kinds are {}", all_names())]
pub struct ParseFaultKindError {
    name: String,
}

fn all_names() -> String {
    let names: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
    names.join(", ")
}

impl FromStr for FaultKind {
    type Err = ParseFaultKindError;

    fn from_str(name: &str) -> Result<Self, ParseFaultKindError> {
        let found = Self::ALL.iter().find(|kind| kind.name() == name);
        found.copied().ok_or_else(|| ParseFaultKindError {
            name: name.to_owned(),
        })
    }
}
