//! The outputs of a control plane, which its driver executes.

use coracle_api::Request;
use coracle_raft::{MemberId, Membership, Message, PersistId, ReadId, SnapshotMark, WalBatch};
use coracle_store::{Applied, Refused, View};

use crate::{ActionId, PeerMessage, ProposalId};

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The transaction reached apply, which accepted or refused it.
    Applied(Result<Applied, Refused>),
    /// There is no leader, or the leader changed before the proposal was applied. The proposal will
    /// never take effect. It can be tried again.
    NotLeader,
    /// Too much waits here already, or this member's disk does not answer: nothing was done, and
    /// nothing will be. It can be tried again later, or at another member.
    Busy,
    /// This member's disk is full, and the log keeps its reserve for deletions and small updates.
    /// The proposal will never take effect.
    DiskFull,
    /// The outcome is unknown: the leader died before its receipt, or this member lagged too far.
    Unknown,
}

/// An output of [`crate::ControlPlane::step`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Write this batch, atomically, and tell [`crate::Input::Persisted`].
    Persist(PersistId, WalBatch),
    /// Send this to another member, once everything up to `after` is durable.
    Send {
        /// The receiver.
        to: MemberId,
        /// The message.
        message: PeerMessage,
        /// The batch that must be durable first.
        after: Option<PersistId>,
    },
    /// Move the state of this snapshot, which was saved last, to another member: there `message`
    /// comes with it in [`crate::Input::SnapshotReceived`]. Then tell
    /// [`crate::Input::SnapshotSent`] here, also after a failure.
    SendSnapshot {
        /// The receiver.
        to: MemberId,
        /// The Raft message that describes the snapshot.
        message: Message,
        /// Which one.
        mark: SnapshotMark,
    },
    /// The state is now the one that came with [`crate::Input::SnapshotReceived`]. The batch that
    /// names it follows.
    Installed(SnapshotMark),
    /// This read can be answered from the view: it has everything that was acknowledged before the
    /// read was asked for.
    Readable(ReadId),
    /// The read failed: no leader answered in time, or too many reads wait. The answer is 504.
    Unreadable(ReadId),
    /// Tell in [`crate::Input::LinksDown`] which of these members have no connection. A driver
    /// without connections need not answer.
    CheckLinks(Vec<MemberId>),
    /// The leader has changed, as far as this member knows.
    Leader(Option<MemberId>),
    /// The Raft group has changed.
    Membership(Membership),
    /// This member was removed from the cluster: it can stop.
    Removed,
    /// The cluster's feature level exceeds this program's. The member must stop and needs a newer
    /// program.
    Outdated {
        /// The cluster's feature level.
        cluster: u32,
        /// The program's.
        own: u32,
    },
    /// A proposal's outcome; the view has it already.
    Outcome(ProposalId, ProposalOutcome),
    /// Take this request through the API server, with `term` in every transaction that comes of it,
    /// and tell [`crate::Input::Answered`].
    Prepare {
        /// To be given back with the answer.
        id: ActionId,
        /// The term of the lead that wants it: in any other its transactions are refused.
        term: u64,
        /// The request.
        request: Request,
    },
    /// Save the state at this index: encode the view elsewhere, make it durable, and tell
    /// [`crate::Input::SnapshotSaved`].
    SaveSnapshot {
        /// The index of the last entry in it.
        index: u64,
        /// Its term.
        term: u64,
        /// The state.
        view: View,
    },
}
