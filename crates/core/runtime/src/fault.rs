//! Faults that a cluster under virtual time can inflict on its workloads.

mod validation;
mod words;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::validation::InvalidFault;
pub use self::words::ParseFaultError;

/// Identifies an injected fault, so that it can be healed. A cluster never reuses an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FaultId(#[doc(hidden)] pub u64);

/// What a fault applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub enum FaultTarget {
    /// The pod with this name, including a later pod that gets the same name.
    Pod { namespace: String, name: String },
    /// The node with this name, and every pod on it.
    Node(String),
    /// One pod of a workload such as `deployment/web` or `shop/cronjob/report`, which is picked
    /// when the fault fires. Only the plan of a simulation may have this target.
    Workload(String),
    /// Every pod of such a workload, including those that start while the fault lasts. Only the
    /// plan of a simulation may have this target.
    AllPods(String),
}

/// The traffic that a network fault applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Link {
    /// The sender.
    pub from: FaultTarget,
    /// The receiver. `None` stands for everything outside `from`, including the host.
    pub to: Option<FaultTarget>,
    /// Whether traffic in the opposite direction is spared.
    pub is_one_way: bool,
}

/// A fault in the network, a machine, a disk or a store. Every random choice comes from the
/// cluster's seed.
///
/// A fault lasts until it is healed, unless its description says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub enum WorkloadFault {
    /// Nothing gets through. Datagrams are lost, and streams stall until the fault is healed.
    Partition(Link),
    /// Everything arrives late by `delay`, plus a random part of `jitter`.
    Latency {
        link: Link,
        delay: Duration,
        jitter: Duration,
    },
    /// This percentage of datagrams, from 1 to 100, is lost.
    DatagramLoss { link: Link, percent: u8 },
    /// This percentage of datagrams, from 1 to 100, arrives twice.
    DatagramDuplication { link: Link, percent: u8 },
    /// This percentage of datagrams, from 1 to 100, is overtaken by later ones.
    DatagramReordering { link: Link, percent: u8 },
    /// This percentage of the segments of connections, from 1 to 100, arrives in two pieces. The
    /// second comes a few milliseconds later.
    SplitSegments { link: Link, percent: u8 },
    /// The open connections are reset, and the data in flight is lost. Until the fault is healed,
    /// each new connection is reset at a random point, such as between a request and its response.
    Reset(Link),
    /// The open connections go silent for good without being closed. New ones work.
    Silence(Link),
    /// The target loses power. Its connections are not closed, and what it has not synced to disk
    /// is lost or torn. A node stays down until the fault is healed. A pod's containers restart
    /// according to its restart policy.
    Crash(FaultTarget),
    /// The target's guests don't run, but their clocks do.
    Pause(FaultTarget),
    /// The wall clock of the target's guests is ahead by this many milliseconds, or behind if the
    /// number is negative. Their monotonic clock is not affected.
    ClockSkew { target: FaultTarget, millis: i64 },
    /// This percentage of the target's writes and syncs, from 1 to 100, fails with an I/O error.
    DiskErrors { target: FaultTarget, percent: u8 },
    /// Writes of the target that need more space fail.
    DiskFull(FaultTarget),
    /// This percentage of the target's syncs, from 1 to 100, fails with an I/O error and drops the
    /// file's unsynced writes, so that a later sync cannot save them.
    SyncErrors { target: FaultTarget, percent: u8 },
    /// This percentage of the target's writes across a sector boundary, from 1 to 100, stops at
    /// such a boundary.
    ShortWrites { target: FaultTarget, percent: u8 },
    /// If the target crashes, an unsynced append may end at any byte, and be followed by garbage.
    TornAppends(FaultTarget),
    /// If the target crashes, it may lose all changes to names since the last sync of a directory,
    /// even if it has synced the files.
    LostNames(FaultTarget),
    /// This percentage of the target's SQL and key-value calls, from 1 to 100, fails without
    /// reaching the store. An open transaction is rolled back.
    StoreErrors { target: FaultTarget, percent: u8 },
    /// This percentage of the target's SQL and key-value calls, from 1 to 100, runs but loses its
    /// reply. A commit then takes effect and reports an error.
    LostReplies { target: FaultTarget, percent: u8 },
    /// The target's SQL and key-value calls, and its syncs of replicated claims, take longer by a
    /// random part of `jitter`.
    StoreLatency {
        target: FaultTarget,
        jitter: Duration,
    },
}

/// What a fault does to one SQL or key-value call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMishap {
    /// The call does not run, and the caller's node knows that.
    Refusal,
    /// The call does not run, but the caller's node cannot know that.
    LostRequest,
    /// The call runs, and its result is lost.
    LostReply,
}

impl StoreMishap {
    /// The reason in the guest's error. It is the same for every mishap, so that the guest cannot
    /// tell from it whether the call ran.
    pub const REASON: &str = "an injected fault has interrupted the call";
}

impl WorkloadFault {
    /// Returns the same as [`FaultScope::targets`], in the same order.
    #[doc(hidden)]
    pub fn targets_mut(&mut self) -> Vec<&mut FaultTarget> {
        match self {
            Self::Partition(link)
            | Self::Reset(link)
            | Self::Silence(link)
            | Self::Latency { link, .. }
            | Self::DatagramLoss { link, .. }
            | Self::DatagramDuplication { link, .. }
            | Self::DatagramReordering { link, .. }
            | Self::SplitSegments { link, .. } => std::iter::once(&mut link.from)
                .chain(&mut link.to)
                .collect(),
            Self::Crash(target)
            | Self::Pause(target)
            | Self::DiskFull(target)
            | Self::TornAppends(target)
            | Self::LostNames(target)
            | Self::ClockSkew { target, .. }
            | Self::DiskErrors { target, .. }
            | Self::SyncErrors { target, .. }
            | Self::ShortWrites { target, .. }
            | Self::StoreErrors { target, .. }
            | Self::LostReplies { target, .. }
            | Self::StoreLatency { target, .. } => vec![target],
        }
    }
}

/// The part of a cluster that carries out a fault.
#[derive(Clone, Copy, Debug)]
pub enum FaultScope<'a> {
    Network(&'a Link),
    Machine(&'a FaultTarget),
    Disk(&'a FaultTarget),
    Store(&'a FaultTarget),
}

impl<'a> FaultScope<'a> {
    pub fn of(fault: &'a WorkloadFault) -> Self {
        match fault {
            WorkloadFault::Partition(link)
            | WorkloadFault::Latency { link, .. }
            | WorkloadFault::DatagramLoss { link, .. }
            | WorkloadFault::DatagramDuplication { link, .. }
            | WorkloadFault::DatagramReordering { link, .. }
            | WorkloadFault::SplitSegments { link, .. }
            | WorkloadFault::Reset(link)
            | WorkloadFault::Silence(link) => Self::Network(link),
            WorkloadFault::Crash(target)
            | WorkloadFault::Pause(target)
            | WorkloadFault::ClockSkew { target, .. } => Self::Machine(target),
            WorkloadFault::DiskErrors { target, .. }
            | WorkloadFault::DiskFull(target)
            | WorkloadFault::SyncErrors { target, .. }
            | WorkloadFault::ShortWrites { target, .. }
            | WorkloadFault::TornAppends(target)
            | WorkloadFault::LostNames(target) => Self::Disk(target),
            WorkloadFault::StoreErrors { target, .. }
            | WorkloadFault::LostReplies { target, .. }
            | WorkloadFault::StoreLatency { target, .. } => Self::Store(target),
        }
    }

    /// Returns the targets that the fault names.
    pub fn targets(self) -> Vec<&'a FaultTarget> {
        match self {
            Self::Network(link) => std::iter::once(&link.from).chain(&link.to).collect(),
            Self::Machine(target) | Self::Disk(target) | Self::Store(target) => vec![target],
        }
    }
}
