//! The outputs of a control plane, which its driver executes.

use coracle_api::Request;
use coracle_raft::{MemberId, Membership, Message, PersistId, ReadId, SnapshotMark, WalBatch};
use coracle_store::{Applied, Refused, View};

use crate::{ActionId, PeerMessage, ProposalId};

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The transaction was committed, and the store accepted or rejected it.
    Applied(Result<Applied, Refused>),
    /// There is no leader, or the leader changed before the proposal was applied. The proposal will
    /// never take effect. It can be tried again.
    NotLeader,
    /// Too many proposals are waiting, or this member's disk is unresponsive. The proposal will
    /// never take effect. It can be retried later, or on another member.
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
    /// Write this batch atomically, and then send [`crate::Input::Persisted`].
    Persist(PersistId, WalBatch),
    /// Send this to another member, once everything up to `after` is durable.
    Send {
        to: MemberId,
        message: PeerMessage,
        /// The batch that must be durable first.
        after: Option<PersistId>,
    },
    /// Transfer the latest snapshot to another member, which gets it with `message` in
    /// [`crate::Input::SnapshotReceived`]. Then send [`crate::Input::SnapshotSent`] here, even if
    /// the transfer failed.
    SendSnapshot {
        to: MemberId,
        /// The Raft message that describes the snapshot.
        message: Message,
        /// The snapshot's position in the log.
        mark: SnapshotMark,
    },
    /// The snapshot from [`crate::Input::SnapshotReceived`] has replaced the store. The batch that
    /// records it follows.
    Installed(SnapshotMark),
    /// This read can now be served from the view, which has every write acknowledged before the
    /// read started.
    Readable(ReadId),
    /// The read failed, because no leader responded in time or too many reads are waiting. The
    /// client gets 504.
    Unreadable(ReadId),
    /// Report in [`crate::Input::LinksDown`] which of these members have no connection. A driver
    /// without connections need not reply.
    CheckLinks(Vec<MemberId>),
    /// The leader has changed, as far as this member knows.
    Leader(Option<MemberId>),
    /// The Raft group has changed.
    Membership(Membership),
    /// This member was removed from the cluster: it can stop.
    Removed,
    /// The cluster's feature level exceeds this binary's. The member must stop and be upgraded.
    Outdated {
        /// The cluster's feature level.
        cluster: u32,
        /// This binary's feature level.
        own: u32,
    },
    /// A proposal's outcome, which the view already reflects.
    Outcome(ProposalId, ProposalOutcome),
    /// Run this request through the API server, with `term` in every resulting transaction, and
    /// then send [`crate::Input::Responded`].
    Prepare {
        /// The ID to return with the response.
        id: ActionId,
        /// The leader's term. The request's transactions are rejected in any other term.
        term: u64,
        request: Request,
    },
    /// Save a snapshot at this index: encode the view off the control loop, persist it, and then
    /// send [`crate::Input::SnapshotSaved`].
    SaveSnapshot {
        /// The index of the last entry in the snapshot.
        index: u64,
        /// The term of that entry.
        term: u64,
        view: View,
    },
}
