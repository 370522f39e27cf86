//! The leader moves the group toward the placement, one change at a time.
//!
//! The leader commits a [`Roster`] before and after each change. The first stops a later leader
//! with an older placement from undoing the change. The second proves that a majority has the end
//! of the change on disk, which Raft alone does not guarantee. Only then may the files of a removed
//! copy be deleted.

use std::time::Duration;

use coracle_base::{Collect as _, Instant, Now, OrderBy as _, majority};
use coracle_raft::{self as raft, MemberId, MemberKind, MembershipChange, ProposalId, Status};

use super::VolumeCopy;
use super::state::Command;
use crate::placement::{CopyId, Roster};

/// The time before a failed step is repeated. It is also how far a learner may lag and still be
/// promoted.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Reconfiguration {
    proposal: Option<ProposalId>,
    retry_at: Instant,
    /// The log index that a copy must have reached to count as caught up. It is a recent commit
    /// index, which is renewed at `target_expires`.
    target: u64,
    target_expires: Instant,
}

impl Reconfiguration {
    pub(super) fn proposal_applied(&mut self, id: ProposalId) {
        self.proposal.take_if(|own| *own == id);
    }

    pub(super) fn proposal_failed(&mut self, id: ProposalId, now: Now) {
        if self.proposal.take_if(|own| *own == id).is_some() {
            self.retry_at = now.mono + INTERVAL;
        }
    }
}

impl VolumeCopy {
    pub(super) fn membership_wakeup(&self) -> Option<Instant> {
        self.future(Some(self.reconfiguration.retry_at))
    }

    pub(super) fn drive_membership(&mut self) {
        let recorded = &self.state.header.roster;
        let membership = self.member.membership();
        // Act only on a placement that is at least as new as the last roster. With an older one,
        // the leader might add a copy whose files have been deleted. It can make that comparison
        // only once it has applied all earlier rosters.
        if !self.is_established_leader()
            || membership.is_joint()
            || self.reconfiguration.proposal.is_some()
            || self.now.mono < self.reconfiguration.retry_at
            || self.placement.incarnation != self.incarnation
            || self.placement.generation < recorded.generation
        {
            return;
        }
        let copies = |ids: &[MemberId]| ids.iter().copied().map(CopyId::from).collect();
        let mut roster = Roster {
            incarnation: self.incarnation,
            version: recorded.version,
            generation: self.placement.generation,
            voters: copies(&membership.voters),
            learners: copies(&membership.learners),
        };
        if roster != *recorded {
            // If the voters were rolled back, the placement knows a later roster version than their
            // log does. The new version must exceed both.
            let latest = roster.version.max(self.placement.roster.version);
            roster.version = latest.saturating_add(1);
            let id = self.begin_reconfiguration();
            return self.raft(raft::Input::Propose(
                id,
                Command::Roster(roster).encode(&[]),
            ));
        }
        let staying = self.placement.staying().filter(|copy| copy.store.is_some());
        let wanted: Vec<CopyId> = staying.map(|copy| copy.id).collect();
        let (voters, learners): (Vec<CopyId>, Vec<CopyId>) = wanted
            .iter()
            .partition(|id| self.placement.should_vote(**id));
        if roster.voters != voters || roster.learners != learners {
            self.approach(&roster, &wanted);
        }
    }

    fn begin_reconfiguration(&mut self) -> ProposalId {
        let id = self.next_proposal();
        self.reconfiguration.proposal = Some(id);
        id
    }

    fn approach(&mut self, roster: &Roster, wanted: &[CopyId]) {
        if self.reconfiguration.target_expires <= self.now.mono {
            self.reconfiguration.target = self.applied.index;
            self.reconfiguration.target_expires = self.now.mono + INTERVAL;
        }
        let status = self.member.status();
        let change = change_of_learners(roster, wanted)
            .or_else(|| self.change_of_voters(roster, wanted, &status));
        let own = self.identity.copy;
        let keeps_vote = |id: &CopyId| wanted.contains(id) && self.placement.should_vote(*id);
        if let Some(change) = change {
            let id = self.begin_reconfiguration();
            self.raft(raft::Input::ChangeMembership(id, change));
        } else if !keeps_vote(&own) && self.placement.writer != Some(own) {
            // A leader cannot take away its own vote, so it hands over to a voter that stays.
            let mut successors = roster.voters.iter().filter(|voter| keeps_vote(voter));
            if let Some(successor) = successors.find(|id| self.is_caught_up(**id, &status)) {
                self.reconfiguration.retry_at = self.now.mono + INTERVAL;
                self.raft(raft::Input::TransferLead((*successor).into()));
            }
        }
    }

    /// Promotes the learners that have caught up, and removes or demotes the surplus voters.
    fn change_of_voters(
        &self,
        roster: &Roster,
        wanted: &[CopyId],
        status: &Status,
    ) -> Option<MembershipChange> {
        let is_caught_up = |id: &CopyId| self.is_caught_up(*id, status);
        let should_vote = |id: &CopyId| self.placement.should_vote(*id);
        let promoted: Vec<CopyId> = roster
            .learners
            .iter()
            .copied()
            .filter(should_vote)
            .filter(is_caught_up)
            .collect();
        let must_stay = |id: &CopyId| {
            (wanted.contains(id) && should_vote(id))
                || *id == self.identity.copy
                || self.placement.writer == Some(*id)
        };
        let mut removed = roster.voters.clone();
        removed.retain(|id| !must_stay(id));
        // Remove only as many voters as there are too many, starting with those that lag. A voter
        // that still works thus stays until its replacement votes.
        let staying = self.placement.staying().map(|copy| copy.id);
        let replacements = staying.filter(should_vote).count();
        let surplus = (roster.voters.len() + promoted.len()).saturating_sub(replacements);
        removed.order_by_key(is_caught_up);
        removed.truncate(surplus);

        let mut voters = [roster.voters.as_slice(), &promoted].concat();
        voters.retain(|id| !removed.contains(id));
        // The change needs a majority of the new voters. If too few of them have caught up, it
        // could not finish, and would block all writes.
        let has_majority =
            voters.iter().filter(|id| is_caught_up(id)).count() >= majority(voters.len());
        let promotions = promoted.iter().map(|id| ((*id).into(), MemberKind::Voter));
        let removals = removed.iter().map(|id| {
            let kind = if wanted.contains(id) {
                MemberKind::Learner
            } else {
                MemberKind::Outside
            };
            ((*id).into(), kind)
        });
        let changes = promotions.chain(removals).collect_map();
        (has_majority && !changes.is_empty()).then_some(MembershipChange(changes))
    }

    fn is_caught_up(&self, id: CopyId, status: &Status) -> bool {
        let peer = status.peers.iter().find(|peer| peer.id == id.into());
        id == self.identity.copy
            || peer.is_some_and(|peer| {
                peer.active && peer.matched >= self.reconfiguration.target && !self.is_link_down(id)
            })
    }
}

/// Adds a wanted copy as a learner, or removes a learner that is no longer wanted.
fn change_of_learners(roster: &Roster, wanted: &[CopyId]) -> Option<MembershipChange> {
    if let Some(unwanted) = roster.learners.iter().find(|id| !wanted.contains(id)) {
        return Some(MembershipChange::one(
            (*unwanted).into(),
            MemberKind::Outside,
        ));
    }
    let is_member = |id: &CopyId| roster.voters.contains(id) || roster.learners.contains(id);
    let new = wanted.iter().find(|id| !is_member(id))?;
    Some(MembershipChange::one((*new).into(), MemberKind::Learner))
}
