//! Raft group membership and how it changes. Joint consensus ensures that the old and the new
//! voters can never decide independently.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_base::wire::{self, WireError};
use raft::RawNode;
use raft::eraftpb::{
    self, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::{MemberId, SnapshotMark, SnapshotPointer};

/// The format version of an encoded [`Step`].
const FORMAT: u8 = 1;

/// Whether a member votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberKind {
    /// The member counts toward majorities and may become the leader.
    Voter,
    /// The member receives the log but does not vote.
    Learner,
    /// The member is not in the group.
    Outside,
}

/// The group's membership at some index of the log. Each list is sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The voting members.
    pub voters: Vec<MemberId>,
    /// The members that follow without a vote.
    pub learners: Vec<MemberId>,
    /// During a change, the previous voters. A majority of them is also required until the change
    /// ends.
    pub outgoing: Vec<MemberId>,
    /// The outgoing voters that become learners when the change ends.
    pub learners_next: Vec<MemberId>,
}

impl Membership {
    pub fn of_voters(voters: &[MemberId]) -> Self {
        let mut voters = voters.to_vec();
        voters.sort();
        Self {
            voters,
            ..Self::default()
        }
    }

    /// A member's kind. An outgoing member keeps its old one until the change ends.
    pub fn kind_of(&self, member: MemberId) -> MemberKind {
        if self.voters.contains(&member) || self.outgoing.contains(&member) {
            MemberKind::Voter
        } else if self.learners.contains(&member) {
            MemberKind::Learner
        } else {
            MemberKind::Outside
        }
    }

    /// Whether a change is in progress, so that two majorities are required.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// All members of the group, sorted.
    pub fn members(&self) -> Vec<MemberId> {
        let mut all: Vec<MemberId> = [&self.voters, &self.learners, &self.outgoing]
            .into_iter()
            .flatten()
            .copied()
            .collect();
        all.sort();
        all.dedup();
        all
    }

    /// Whether this member alone is a majority.
    pub fn is_decided_by(&self, member: MemberId) -> bool {
        self.voters == [member] && self.outgoing.iter().all(|outgoing| *outgoing == member)
    }

    /// Whether the raft crate accepts this as an initial membership.
    pub(crate) fn is_valid(&self) -> bool {
        let distinct = |ids: &[MemberId]| {
            ids.windows(2).all(|pair| pair[0] < pair[1]) && !ids.contains(&MemberId(0))
        };
        let lists = [
            &self.voters,
            &self.learners,
            &self.outgoing,
            &self.learners_next,
        ];
        let votes = |id: &MemberId| self.voters.contains(id) || self.outgoing.contains(id);
        let waits = |id: &MemberId| self.outgoing.contains(id) && !self.voters.contains(id);
        !self.voters.is_empty()
            && lists.into_iter().all(|ids| distinct(ids))
            && !self.learners.iter().any(votes)
            && self.learners_next.iter().all(waits)
    }

    /// Returns the membership after a step, or `None` if the step is invalid.
    pub(crate) fn after(&self, step: &Step) -> Option<Self> {
        // Apply the step to a throwaway node, so that the result is exactly what the raft crate
        // would compute.
        let mark = SnapshotMark { index: 1, term: 1 };
        let pointer = SnapshotPointer {
            mark,
            membership: self.clone(),
        };
        let log = Log::new(
            mark,
            pointer,
            eraftpb::HardState {
                term: 1,
                commit: 1,
                ..eraftpb::HardState::default()
            },
        );
        let config = raft::Config {
            applied: 1,
            ..raft::Config::new(u64::MAX)
        };
        let mut node =
            RawNode::new(&config, log, &slog::Logger::root(slog::Discard, slog::o!())).ok()?;
        let after = Self::from_raft(&node.apply_conf_change(&step.to_raft()).ok()?);
        after.is_valid().then_some(after)
    }

    pub(crate) fn from_raft(state: &ConfState) -> Self {
        let ids = |ids: &[u64]| {
            let mut ids: Vec<MemberId> = ids.iter().copied().map(MemberId).collect();
            ids.sort();
            ids
        };
        Self {
            voters: ids(&state.voters),
            learners: ids(&state.learners),
            outgoing: ids(&state.voters_outgoing),
            learners_next: ids(&state.learners_next),
        }
    }

    pub(crate) fn to_raft(&self) -> ConfState {
        let ids = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
        ConfState {
            voters: ids(&self.voters),
            learners: ids(&self.learners),
            voters_outgoing: ids(&self.outgoing),
            learners_next: ids(&self.learners_next),
            ..ConfState::default()
        }
    }
}

/// New kinds for some members, applied atomically. Other members are unaffected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange(pub BTreeMap<MemberId, MemberKind>);

impl MembershipChange {
    /// Creates a change that affects one member.
    pub fn one(member: MemberId, kind: MemberKind) -> Self {
        Self(BTreeMap::from([(member, kind)]))
    }
}

/// The reason why a membership change was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeRefused {
    /// Only the leader can change the membership.
    #[error("this member is not the leader")]
    NotLeader,
    /// Only one change can be in progress at a time.
    #[error("another membership change is in progress")]
    UnderWay,
    /// The leader must transfer leadership before it can stop being a voter.
    #[error("the leader cannot give up its vote: transfer the leadership first")]
    Leader,
    /// No voter would remain.
    #[error("no voter would be left")]
    NoVoter,
    /// Every member already has its requested kind.
    #[error("the membership is already as requested")]
    Nothing,
}

/// A log entry that begins or ends a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    /// Whether the step enters a joint configuration. Without one, only non-voting members may
    /// change.
    joint: bool,
    changes: Vec<(MemberId, MemberKind)>,
}

impl Step {
    /// The step that begins a change, if it changes anything.
    pub(crate) fn begin(from: &Membership, change: &MembershipChange) -> Option<Self> {
        let differ = |(member, kind): &(&MemberId, &MemberKind)| from.kind_of(**member) != **kind;
        let changes: Vec<_> = change
            .0
            .iter()
            .filter(differ)
            .map(|(member, kind)| (*member, *kind))
            .collect();
        let votes = changes
            .iter()
            .any(|(id, to)| *to == MemberKind::Voter || from.kind_of(*id) == MemberKind::Voter);
        (!changes.is_empty()).then_some(Self {
            joint: votes || changes.len() > 1,
            changes,
        })
    }

    /// The step that ends a joint configuration.
    pub(crate) fn leave() -> Self {
        Self {
            joint: false,
            changes: Vec::new(),
        }
    }

    /// The step that adds a founding voter. Founders are added one by one, because there is no
    /// earlier group to form a joint configuration with.
    pub(crate) fn found(voter: MemberId) -> Self {
        Self {
            joint: false,
            changes: vec![(voter, MemberKind::Voter)],
        }
    }

    pub(crate) fn is_leave(&self) -> bool {
        !self.joint && self.changes.is_empty()
    }

    pub(crate) fn encode(&self) -> Bytes {
        wire::encode(&(FORMAT, self)).into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::decode(wire::strip_version(FORMAT, bytes)?)
    }

    pub(crate) fn to_raft(&self) -> ConfChangeV2 {
        let mut change = ConfChangeV2::default();
        // Leave a joint configuration explicitly. The raft crate's automatic transition is lost if
        // the leader changes at the wrong moment.
        change.set_transition(if self.joint {
            ConfChangeTransition::Explicit
        } else {
            ConfChangeTransition::Auto
        });
        let singles = self.changes.iter().map(|(member, kind)| {
            let mut single = ConfChangeSingle {
                node_id: member.0,
                ..ConfChangeSingle::default()
            };
            single.set_change_type(match kind {
                MemberKind::Voter => ConfChangeType::AddNode,
                MemberKind::Learner => ConfChangeType::AddLearnerNode,
                MemberKind::Outside => ConfChangeType::RemoveNode,
            });
            single
        });
        change.set_changes(singles.collect::<Vec<_>>().into());
        change
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> Vec<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    #[test]
    fn a_change_round_trips_and_corruption_is_an_error() {
        let change = MembershipChange(BTreeMap::from([
            (MemberId(1), MemberKind::Voter),
            (MemberId(2), MemberKind::Outside),
        ]));
        let step = Step::begin(&Membership::of_voters(&ids(&[2])), &change).unwrap();
        let encoded = step.encode();
        assert_eq!(
            *encoded,
            [FORMAT, 1, 2, 1, 0, 2, 2],
            "other bytes need a new format version"
        );
        assert_eq!(Step::decode(&encoded), Ok(step));
        for length in 0..encoded.len() {
            assert!(Step::decode(&encoded[..length]).is_err(), "{length} bytes");
        }
        assert!(
            Step::decode(&[2])
                .unwrap_err()
                .to_string()
                .contains("format version is 2")
        );
    }

    #[test]
    fn a_log_with_an_impossible_membership_change_is_invalid() {
        let entry = |index, step: Step| crate::LogEntry {
            index,
            term: 1,
            kind: crate::EntryKind::Membership,
            data: step.encode(),
        };
        let leaves = Step {
            joint: false,
            changes: vec![(MemberId(1), MemberKind::Outside)],
        };
        let log = |entries: Vec<crate::LogEntry>| crate::Restored {
            hard_state: crate::HardState {
                term: 1,
                vote: 0,
                commit: 1,
            },
            entries,
            ..crate::Restored::default()
        };
        let founded = entry(1, Step::found(MemberId(1)));
        assert_eq!(log(vec![founded.clone()]).check(), Ok(()));
        assert_eq!(
            log(vec![founded.clone(), entry(2, leaves)]).check(),
            Err(crate::InvalidLog::Change(2))
        );
        assert_eq!(
            log(vec![founded, entry(2, Step::leave())]).check(),
            Err(crate::InvalidLog::Change(2))
        );
    }

    #[test]
    fn a_change_that_touches_no_vote_needs_no_second_majority() {
        let from = Membership {
            learners: ids(&[2]),
            ..Membership::of_voters(&ids(&[1]))
        };
        let step =
            |member, kind| Step::begin(&from, &MembershipChange::one(MemberId(member), kind));
        assert!(!step(3, MemberKind::Learner).unwrap().joint);
        assert!(!step(2, MemberKind::Outside).unwrap().joint);
        assert!(step(2, MemberKind::Voter).unwrap().joint);
        assert!(step(1, MemberKind::Learner).unwrap().joint);
        assert_eq!(step(2, MemberKind::Learner), None);
    }
}
