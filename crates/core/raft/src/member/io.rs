//! A member's configuration, inputs and outputs.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    ChangeRefused, Membership, MembershipChange, Message, PersistId, ReadId, SnapshotMark, WalBatch,
};

/// The number of ticks per heartbeat interval. Ticks are short enough for randomized election
/// timeouts to differ.
pub(super) const TICKS_PER_HEARTBEAT: u32 = 10;

/// The default number of entries to keep from before a snapshot.
pub(super) const TAIL_ENTRIES: u64 = 1000;
/// The size limit of those entries. A single entry may take megabytes.
pub(super) const TAIL_BYTES_MAX: usize = 16 << 20;

/// A member's ID. It is never zero and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId(pub u64);

/// Links a proposal to its outcome. The proposer chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// The configuration of a member.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's ID.
    pub id: MemberId,
    /// The voters of a new group, including this member. The list must be the same on all of them,
    /// and empty for a member that joins an existing group. A member with a restored log ignores
    /// it.
    pub voters: Vec<MemberId>,
    /// The interval of a leader's heartbeats.
    pub heartbeat: Duration,
    /// The range from which election timeouts are drawn. A follower that hears nothing from a
    /// leader for that long starts an election.
    pub election: (Duration, Duration),
    /// How many entries from before a snapshot stay in the log, for members that lag slightly.
    pub tail: u64,
    /// Whether an idle group stops its heartbeats. All members must use the same value, and their
    /// links must report every lost or reordered message. The driver must give every member
    /// [`Input::LinksChanged`] as soon as a member starts or stops, or a link fails or recovers.
    pub quiesce: bool,
}

impl Config {
    /// Configures a single-member group, with timings that suit a home network.
    pub fn single(id: MemberId) -> Self {
        Self {
            id,
            voters: vec![id],
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(600), Duration::from_millis(1200)),
            tail: TAIL_ENTRIES,
            quiesce: false,
        }
    }

    /// Configures a member that joins an existing group and waits for the leader's first message.
    pub fn joining(id: MemberId) -> Self {
        Self {
            voters: Vec::new(),
            ..Self::single(id)
        }
    }

    /// Uses the shorter timings of a wired network, where an election takes less than half a
    /// second.
    #[must_use]
    pub fn lan(self) -> Self {
        let election = (Duration::from_millis(200), Duration::from_millis(350));
        Self {
            heartbeat: Duration::from_millis(50),
            election,
            ..self
        }
    }

    pub(super) fn tick(&self) -> Duration {
        self.heartbeat / TICKS_PER_HEARTBEAT
    }

    /// The election range in ticks.
    pub(super) fn election_ticks(&self) -> (usize, usize) {
        let ticks =
            |duration: Duration| (duration.as_nanos() / self.tick().as_nanos().max(1)) as usize;
        (ticks(self.election.0), ticks(self.election.1))
    }
}

/// An input to [`super::Member::step`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A message from another member. Snapshot messages must use [`Input::Snapshot`] instead.
    Message(MemberId, Message),
    /// A snapshot message from another member, whose state has been fully received and is durable.
    Snapshot(MemberId, Message),
    /// Reports whether the transfer that [`Output::SendSnapshot`] requested has completed or
    /// failed.
    SnapshotSent(MemberId, bool),
    /// Recent messages to a member may be lost.
    Unreachable(MemberId),
    /// A member's process appears to have exited, because its connection broke and its port is
    /// closed. If it was the leader, its followers skip the election timeout. A false report only
    /// costs an election.
    Gone(MemberId),
    /// A member has started or stopped, or a link between any two members has failed or recovered.
    /// See [`Config::quiesce`].
    LinksChanged,
    /// Everything up to this batch is durable.
    Persisted(PersistId),
    /// Appends data to the log, if this member is the leader.
    Propose(ProposalId, Bytes),
    /// Like `Propose`, for an entry that only the leader waits for. It needs fewer messages, and
    /// followers may apply it a heartbeat later.
    ProposeThriftily(ProposalId, Bytes),
    /// Changes the group's membership, if this member is the leader.
    ChangeMembership(ProposalId, MembershipChange),
    /// Transfers leadership. This has no effect unless this member is the leader and the target is
    /// a voter that catches up within an election timeout.
    TransferLead(MemberId),
    /// This member is about to stop. If it is the leader, it transfers leadership to the most
    /// up-to-date active voter.
    HandOver,
    /// This member's leadership may be stale because it may have slept. It steps down if there are
    /// other voters.
    GiveUpLead,
    /// Skips a random number of terms, if this member is the only voter and does not lead yet.
    ///
    /// The member's log may have been restored to an earlier state. It would then lead a term for
    /// the second time, and its learners could not tell the new entries from the forgotten ones.
    SkipTerms,
    /// Requests a linearizable read, which sees everything that was committed before the request.
    ReadIndex(ReadId),
    /// A snapshot of the state up to this entry is durable, so the log before it can be compacted.
    SnapshotSaved {
        /// The index of the last entry in the snapshot.
        index: u64,
        /// The term of that entry.
        term: u64,
    },
    /// Discards the entries that [`Config::tail`] has kept from before the last snapshot.
    DiscardTail,
}

/// An output of a member, which the driver executes.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Persist this batch atomically, then report [`Input::Persisted`].
    Persist(PersistId, WalBatch),
    /// Send this message once everything up to `after` is durable.
    Send {
        to: MemberId,
        message: Message,
        /// The batch that must be durable first. A leader's replication messages do not wait.
        after: Option<PersistId>,
    },
    /// A member needs entries that are no longer in the log. Send it the last saved snapshot, and
    /// pass it `message` in [`Input::Snapshot`]. Then report [`Input::SnapshotSent`] here, even
    /// after a failure.
    SendSnapshot {
        to: MemberId,
        /// The Raft message that describes the snapshot.
        message: Message,
        /// The position of the snapshot to send.
        mark: SnapshotMark,
    },
    /// A member needs a snapshot, but the last one does not include it in its membership. Save a
    /// new one soon, then report [`Input::SnapshotSaved`].
    SnapshotWanted,
    /// Replace the state with the one that came with [`Input::Snapshot`]. The next batch makes this
    /// durable.
    Install {
        /// The snapshot's position in the log.
        mark: SnapshotMark,
        /// The membership as of the snapshot.
        membership: Membership,
    },
    /// A proposal is in this member's log but not yet committed. Its outcome is known once this
    /// index is applied, with either this term or another.
    Appended {
        proposal: ProposalId,
        term: u64,
        index: u64,
    },
    /// Apply this committed entry. Entries arrive in index order, interleaved with
    /// [`Output::Membership`].
    Apply {
        term: u64,
        index: u64,
        /// The proposal's ID, if this member proposed the entry.
        proposal: Option<ProposalId>,
        /// The payload, which is empty for a leader's first entry.
        data: Bytes,
    },
    /// A committed entry changed the group's membership.
    Membership {
        term: u64,
        index: u64,
        /// The proposal's ID, if this member proposed the entry.
        proposal: Option<ProposalId>,
        /// The new membership. A member that is in none of its lists has been removed, or has not
        /// yet reached the entry that adds it.
        membership: Membership,
    },
    /// A proposal was rejected or overwritten, and will never take effect.
    Dropped(ProposalId),
    /// A snapshot has covered the proposal's index, so its outcome is unknown.
    Unknown(ProposalId),
    /// A membership change was rejected before it began.
    Refused(ProposalId, ChangeRefused),
    /// The read can proceed. The preceding outputs have applied everything that it must see.
    Readable(ReadId),
    /// The read failed because too many reads are waiting or because it timed out.
    Unreadable(ReadId),
    /// This member has become the leader for this term.
    Leading(u64),
    /// This member is no longer the leader.
    Following,
    /// The leader, as far as this member knows. It is only a hint.
    Leader(Option<MemberId>),
}
