//! The status of a member and, while it leads, of its peers.

use raft::{ProgressState, RawNode, StateRole};
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::{MemberId, Membership};

/// A member's current role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// The member is the leader.
    Leader,
    /// The member is campaigning in an election.
    Candidate,
    /// The member follows the leader and may become the leader later.
    Follower,
    /// The member follows the leader without a vote.
    Learner,
    /// The member has not joined the group yet, or has been removed.
    Outside,
}

/// A member's Raft status: its role, its term and the progress of its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub id: MemberId,
    pub role: Role,
    pub term: u64,
    /// The leader, as far as the member knows.
    pub leader: Option<MemberId>,
    /// The highest index that the member knows to be committed.
    pub commit: u64,
    /// The highest index that the member has applied.
    pub applied: u64,
    /// The first index in the log.
    #[serde(default)]
    pub first: u64,
    /// The last index in the log.
    pub last: u64,
    /// The membership as of the last applied entry.
    pub membership: Membership,
    /// The other members, sorted by ID. Empty unless this member is the leader.
    pub peers: Vec<PeerStatus>,
}

/// A leader's view of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    pub id: MemberId,
    /// The highest index that the peer's log is known to contain.
    pub matched: u64,
    /// How many entries the peer is behind.
    pub lag: u64,
    /// Whether the peer has responded within about the last election timeout.
    pub active: bool,
    /// Whether a snapshot is being sent to the peer.
    pub snapshot: bool,
}

pub(crate) fn status(id: MemberId, node: &RawNode<Log>, membership: &Membership) -> Status {
    let raft = &node.raft;
    let last = raft.raft_log.last_index();
    let role = match raft.state {
        StateRole::Leader => Role::Leader,
        StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        StateRole::Follower => match membership.kind_of(id) {
            crate::MemberKind::Voter => Role::Follower,
            crate::MemberKind::Learner => Role::Learner,
            crate::MemberKind::Outside => Role::Outside,
        },
    };
    let mut peers = Vec::new();
    if role == Role::Leader {
        for (peer, progress) in raft.prs().iter().filter(|(peer, _)| **peer != id.0) {
            peers.push(PeerStatus {
                id: MemberId(*peer),
                matched: progress.matched,
                lag: last.saturating_sub(progress.matched),
                active: progress.recent_active,
                snapshot: progress.state == ProgressState::Snapshot,
            });
        }
        peers.sort_by_key(|peer| peer.id);
    }
    Status {
        id,
        role,
        term: raft.term,
        leader: (raft.leader_id != 0).then_some(MemberId(raft.leader_id)),
        commit: raft.raft_log.committed,
        applied: raft.raft_log.applied,
        first: raft.raft_log.first_index(),
        last,
        membership: membership.clone(),
        peers,
    }
}
