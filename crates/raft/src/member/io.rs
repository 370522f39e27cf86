//! A member's configuration, inputs and outputs.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    ChangeRefused, Membership, MembershipChange, Message, PersistId, ReadId, SnapshotMark, WalBatch,
};

/// Ticks in a heartbeat interval: fine enough that drawn election timeouts differ.
pub(super) const TICKS_PER_HEARTBEAT: u32 = 10;

/// The default number of entries kept behind a snapshot.
pub(super) const TAIL_ENTRIES: u64 = 1000;
/// The most bytes of those entries. One entry may have megabytes.
pub(super) const TAIL_BYTES_MAX: usize = 16 << 20;

/// A member's id; never zero, never used again for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId(pub u64);

/// Links a proposal to its outcome. The proposer chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// How a member is set up.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member.
    pub id: MemberId,
    /// The voters of a new group, this member among them, and the same on all of them; none for a
    /// member that joins a group. A member that had a log before does not look at them.
    pub voters: Vec<MemberId>,
    /// The interval of a leader's heartbeats.
    pub heartbeat: Duration,
    /// How long a follower waits for a leader before it stands for election: a time between these
    /// is drawn each time.
    pub election: (Duration, Duration),
    /// How many entries stay in the log behind a snapshot, for members that are a little late.
    pub tail: u64,
    /// Whether an idle group stops its heartbeats. All members must agree, and their links must
    /// lose and reorder nothing unreported. The driver gives every member [`Input::LinksChanged`]
    /// as soon as a member starts or stops, or a link fails or heals.
    pub quiesce: bool,
}

impl Config {
    /// A group of one, with the timings of a home network.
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

    /// A member that joins a group: it waits for the leader's first message.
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

/// An input of a member.
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// Nothing but that time has passed.
    Tick,
    /// A message of another member. One that stands for a snapshot is not taken this way.
    Message(MemberId, Message),
    /// The state that goes with this message of another member is here, complete and durable.
    Snapshot(MemberId, Message),
    /// The state that [`Output::SendSnapshot`] asked to be moved is complete on the other member,
    /// or did not get there.
    SnapshotSent(MemberId, bool),
    /// Recent messages to a member may be lost.
    Unreachable(MemberId),
    /// A member's process appears to have ended: its connection broke, and its port is closed. Its
    /// followers skip the election timeout. A false report only costs an election.
    Gone(MemberId),
    /// A member has started or stopped, or a link between any two has failed or healed: see
    /// [`Config::quiesce`].
    LinksChanged,
    /// Everything up to this batch is durable.
    Persisted(PersistId),
    /// Bytes to put into the log, if this member leads.
    Propose(ProposalId, Bytes),
    /// Changes the group, if this member leads.
    ChangeMembership(ProposalId, MembershipChange),
    /// Transfers the leadership. It has no effect unless this member leads, and the target is a
    /// voter that catches up within an election timeout.
    TransferLead(MemberId),
    /// This member is about to stop. If it leads, it transfers the leadership to the most
    /// up-to-date active voter.
    HandOver,
    /// This member no longer trusts its lead, because it may have slept: if others can lead it
    /// follows.
    GiveUpLead,
    /// A read wants to see everything that was committed before it was asked for.
    ReadIndex(ReadId),
    /// A snapshot of the state up to this entry is durable: the log before it may go.
    SnapshotSaved {
        /// The index of the last entry in it.
        index: u64,
        /// Its term.
        term: u64,
    },
}

/// An output of a member, which the driver executes.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Make this durable, atomically, and tell [`Input::Persisted`].
    Persist(PersistId, WalBatch),
    /// Send this, once everything up to `after` is durable.
    Send {
        /// The receiver.
        to: MemberId,
        /// The message.
        message: Message,
        /// The batch that must be durable first. A leader's replication waits for none.
        after: Option<PersistId>,
    },
    /// A member lags beyond the log. Send it the last saved snapshot, and let it step `message`
    /// with [`Input::Snapshot`]. Then give [`Input::SnapshotSent`] here, also after a failure.
    SendSnapshot {
        /// The receiver.
        to: MemberId,
        /// The Raft message that describes the snapshot.
        message: Message,
        /// The snapshot that is meant.
        mark: SnapshotMark,
    },
    /// A member needs a snapshot, and the last one does not know it: save one soon, and tell
    /// [`Input::SnapshotSaved`].
    SnapshotWanted,
    /// The state is now the one that came with [`Input::Snapshot`]; the batch that follows makes
    /// that durable.
    Install {
        /// The snapshot's place.
        mark: SnapshotMark,
        /// The group at the snapshot.
        membership: Membership,
    },
    /// A proposal is in this member's log, not committed: its outcome is known when this index is
    /// applied, with this term or another.
    Appended {
        /// Which.
        proposal: ProposalId,
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
    },
    /// Apply this committed entry; they come in the order of their indexes, those of
    /// [`Output::Membership`] among them.
    Apply {
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
        /// Which proposal of this member it is.
        proposal: Option<ProposalId>,
        /// The payload; empty for a leader's first entry.
        data: Bytes,
    },
    /// A committed entry changed the group.
    Membership {
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
        /// Which proposal of this member it is.
        proposal: Option<ProposalId>,
        /// The new group. A member that is in none of its lists was removed, or is not yet told
        /// that it was added.
        membership: Membership,
    },
    /// A proposal was refused or overwritten, and will never take effect.
    Dropped(ProposalId),
    /// A snapshot has covered the proposal's index, so its outcome is unknown.
    Unknown(ProposalId),
    /// A change of the group is not begun.
    Refused(ProposalId, ChangeRefused),
    /// Everything that the read must see is applied by the outputs before this one.
    Readable(ReadId),
    /// Too many reads wait, or this one has waited too long.
    Unreadable(ReadId),
    /// This member leads in this term.
    Leading(u64),
    /// It no longer does.
    Following,
    /// The leader, as far as this member knows. It is only a hint.
    Leader(Option<MemberId>),
}
