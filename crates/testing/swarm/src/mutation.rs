//! Deliberate driver bugs, which prove that the swarm can find them. Each breaks one rule of the
//! contract between a driver and the state machines.
//!
//! All mutations live in the simulator's driver, around unchanged production state machines. No
//! shipped code knows about them, so they cannot affect it.

/// A deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutation {
    /// A disk reports a batch as durable while it is still only cached.
    SkippedFsync,
    /// A member acknowledges entries before they are durable.
    AckBeforeFsync,
    /// A client gets its response when its write is proposed, as if it were already applied.
    AnswerBeforeCommit,
    /// A member starts with a state that is newer than its log says, and applies entries to it
    /// again.
    AppliedTwice,
    /// A member answers reads without checking that it is up to date.
    StaleRead,
    /// A restarted member serves requests before it has every acknowledged write.
    ServedTooEarly,
    /// A restarting sole member skips the read barrier while it replays its log, and answers from
    /// its empty view.
    EmptyStoreRead,
    /// A watch occasionally loses an event.
    LostWatchEvent,
    /// A cluster that was restored from a backup continues from the backup's revision.
    RevisionReused,
    /// A recovery or a restore removes the lost members from the list, but leaves their Nodes and
    /// pods.
    LostNodesStay,
    /// A member ignores the incarnation in a peer's greeting, so it obeys a recovered member that
    /// considers it removed.
    IncarnationIgnored,
    /// A worker does not save that its majority has outlived a recovery.
    WorkerForgetsRecovery,
    /// A member executes the writes of a worker unchecked.
    WorkerUnrestricted,
    /// A member sends every Secret to a worker.
    SecretsLeaked,
    /// A member forwards a transaction again later, regardless of its outcome.
    ForwardedTwice,
    /// A crash loses a member's vote and term.
    VoteForgotten,
    /// A member mistakes half of a snapshot for the whole.
    HalfSnapshot,
    /// A later leader executes the actions of an earlier leader's controllers.
    OldLeaderActs,
    /// A node reports every container as ready as soon as it has started.
    ReadyAtOnce,
    /// A node removes a volume's directory as soon as it has sent the files.
    SourceRemovedEarly,
    /// A node mistakes the files of a broken transfer for the whole volume.
    PartialCopyAccepted,
    /// A node does not sync the files of a volume that it has received.
    MovedVolumeNotSynced,
    /// A runtime reports the exit of a container that is still writing to its volume.
    ExitReportedEarly,
    /// A node does not sync the images that it stores.
    ImageNotSynced,
    /// A node verifies a fetched image, and never stores it.
    FetchedImageDropped,
    /// A pod on a dead node is not replaced if its replicated claim has never had a writer.
    NoFirstWriter,
    /// A member that shuts down stops its replicated volumes before its pods could save.
    VolumesStopFirst,
    /// A client's write loses its precondition that no revocation has come first.
    RevocationUnchecked,
    /// A revocation or a replacement of the keys overwrites a concurrent one.
    BlindRevocation,
    /// A change of the settings overwrites a concurrent one.
    BlindSettings,
    /// The shared address stays on the interface of a killed or paused member.
    AddressOutlivesProcess,
    /// A join commits even if its token was revoked after the member checked it.
    BlindJoin,
    /// A join lists the machine without counting the use of its token.
    TokenNotSpent,
    /// The keys are replaced while a removed member still receives the log.
    KeysForLeavingMember,
    /// A reused instance shares a barrier with its previous request.
    BarrierOutlivesRequest,
    /// A guest still shares a barrier after a host call that has told it something.
    BarrierOutlivesHostCall,
    /// A restore does not record what it replaces, as if its journal were in a lost client's memory.
    RestoreUnrecorded,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 37] = [
        Self::SkippedFsync,
        Self::AckBeforeFsync,
        Self::AnswerBeforeCommit,
        Self::AppliedTwice,
        Self::StaleRead,
        Self::ServedTooEarly,
        Self::EmptyStoreRead,
        Self::LostWatchEvent,
        Self::RevisionReused,
        Self::LostNodesStay,
        Self::IncarnationIgnored,
        Self::WorkerForgetsRecovery,
        Self::WorkerUnrestricted,
        Self::SecretsLeaked,
        Self::ForwardedTwice,
        Self::VoteForgotten,
        Self::HalfSnapshot,
        Self::OldLeaderActs,
        Self::ReadyAtOnce,
        Self::SourceRemovedEarly,
        Self::PartialCopyAccepted,
        Self::MovedVolumeNotSynced,
        Self::ExitReportedEarly,
        Self::ImageNotSynced,
        Self::FetchedImageDropped,
        Self::NoFirstWriter,
        Self::VolumesStopFirst,
        Self::RevocationUnchecked,
        Self::BlindRevocation,
        Self::BlindSettings,
        Self::AddressOutlivesProcess,
        Self::BlindJoin,
        Self::TokenNotSpent,
        Self::KeysForLeavingMember,
        Self::BarrierOutlivesRequest,
        Self::BarrierOutlivesHostCall,
        Self::RestoreUnrecorded,
    ];

    /// Whether only a run with volumes and images can reveal this mutation.
    pub(crate) fn concerns_storage(self) -> bool {
        matches!(
            self,
            Self::SourceRemovedEarly
                | Self::PartialCopyAccepted
                | Self::MovedVolumeNotSynced
                | Self::ExitReportedEarly
                | Self::ImageNotSynced
                | Self::FetchedImageDropped
        )
    }

    /// Whether only guests can reveal this mutation.
    pub(crate) fn needs_guests(self) -> bool {
        matches!(
            self,
            Self::BarrierOutlivesRequest | Self::BarrierOutlivesHostCall
        )
    }

    /// Whether only the drill for replicated claims can reveal this mutation.
    pub(crate) fn needs_claims(self) -> bool {
        matches!(
            self,
            Self::NoFirstWriter | Self::VolumesStopFirst | Self::RestoreUnrecorded
        )
    }

    /// Whether only a disaster drill can reveal this mutation.
    pub(crate) fn needs_drill(self) -> bool {
        matches!(
            self,
            Self::LostNodesStay
                | Self::IncarnationIgnored
                | Self::WorkerForgetsRecovery
                | Self::WorkerUnrestricted
                | Self::SecretsLeaked
        )
    }

    /// Looks up a mutation by the name of its variant.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mutation| format!("{mutation:?}") == name)
    }
}
