//! Which full members a worker may follow.
//!
//! Workers stay members after a recovery, so they must switch to the recovered member. But that
//! machine may only have been cut off from a cluster that is still running, and must not take that
//! cluster's workers away.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_raft::MemberId;
use serde::{Deserialize, Serialize};

/// How long a worker goes without objects before it follows a member of another incarnation. A
/// restart of the members takes less.
const INCARNATION_WAIT: Duration = Duration::from_secs(20);

/// A full member that a worker is connected to.
#[derive(Clone, Debug)]
pub(super) struct Reached {
    pub(super) id: MemberId,
    /// The member's incarnation, if it differs from that of the worker's objects.
    pub(super) other_incarnation: Option<String>,
}

/// The members that a worker may follow now.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Choice {
    /// Any of these may send the objects.
    pub(super) members: Vec<MemberId>,
    /// The recovered members that the worker refuses to follow, because its own cluster still had a
    /// majority after their recovery.
    pub(super) rejected: Vec<MemberId>,
}

/// A worker's record of recovered members, which it keeps on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Upstreams {
    /// The incarnations of the recovered members that the worker saw while its own cluster still
    /// had a majority.
    ///
    /// Such a recovery did not replace a lost cluster, so the worker never follows it. If its own
    /// cluster falls silent later, the machines may only be switched off.
    outlived: BTreeMap<MemberId, String>,
}

impl Upstreams {
    /// Records that the worker's own cluster has a majority and these full `members`. Returns the
    /// newly seen recovered members.
    pub(super) fn confirm_majority(
        &mut self,
        members: &[MemberId],
        reached: &[Reached],
    ) -> Vec<MemberId> {
        self.outlived.retain(|id, _| members.contains(id));
        let mut new = Vec::new();
        for member in reached {
            if let Some(incarnation) = &member.other_incarnation
                && !self.is_outlived(member)
            {
                self.outlived.insert(member.id, incarnation.clone());
                new.push(member.id);
            }
        }
        new
    }

    /// Chooses among the connected members, after `silence` without objects.
    ///
    /// Switching to another incarnation is permanent, so the worker waits while any member of its
    /// own incarnation responds, even without a majority.
    pub(super) fn choose(&self, reached: &[Reached], silence: Duration) -> Choice {
        let is_alone = reached
            .iter()
            .all(|member| member.other_incarnation.is_some());
        let may_change = is_alone && silence >= INCARNATION_WAIT;
        let mut choice = Choice::default();
        for member in reached
            .iter()
            .filter(|member| may_change || member.other_incarnation.is_none())
        {
            if self.is_outlived(member) {
                choice.rejected.push(member.id);
            } else {
                choice.members.push(member.id);
            }
        }
        choice
    }

    fn is_outlived(&self, member: &Reached) -> bool {
        let outlived = self.outlived.get(&member.id);
        outlived.is_some() && outlived == member.other_incarnation.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Reached = Reached {
        id: MemberId(1),
        other_incarnation: None,
    };
    const SURVIVOR: MemberId = MemberId(2);

    fn recovered(incarnation: &str) -> Reached {
        Reached {
            id: SURVIVOR,
            other_incarnation: Some(incarnation.to_owned()),
        }
    }

    #[test]
    fn a_worker_follows_a_recovered_member_only_after_all_others_have_been_silent() {
        let upstreams = Upstreams::default();
        assert_eq!(
            upstreams
                .choose(&[OWN, recovered("second")], Duration::MAX)
                .members,
            [OWN.id]
        );
        assert_eq!(
            upstreams
                .choose(&[recovered("second")], INCARNATION_WAIT / 2)
                .members,
            []
        );
        assert_eq!(
            upstreams
                .choose(&[recovered("second")], INCARNATION_WAIT)
                .members,
            [SURVIVOR]
        );
    }

    #[test]
    fn a_worker_never_follows_a_recovery_that_its_majority_has_outlived() {
        let mut upstreams = Upstreams::default();
        let reached = [OWN, recovered("second")];
        assert_eq!(
            upstreams.confirm_majority(&[OWN.id, SURVIVOR], &reached),
            [SURVIVOR]
        );
        assert_eq!(
            upstreams.confirm_majority(&[OWN.id, SURVIVOR], &reached),
            []
        );
        let choice = upstreams.choose(&[recovered("second")], Duration::MAX);
        assert_eq!(
            choice,
            Choice {
                members: Vec::new(),
                rejected: vec![SURVIVOR]
            }
        );
        assert_eq!(
            upstreams
                .choose(&[recovered("third")], INCARNATION_WAIT)
                .members,
            [SURVIVOR]
        );

        upstreams.confirm_majority(&[OWN.id], &[OWN]);
        assert_eq!(
            upstreams,
            Upstreams::default(),
            "a removed member is forgotten"
        );
    }
}
