//! The leader's policy for voters. It makes the Raft group match the member list and keeps it fault
//! tolerant.
//!
//! The policy is pure and returns one step at a time. The second member stays a learner, because
//! the loss of either of two voters stops both. When the third has caught up, both become voters
//! together, and when three become two again, the younger gives up its vote. Further members are
//! spares, which replace voters after a long silence. Every step leaves a live majority.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::{Collect as _, Instant, majority};
use coracle_raft::{MemberId, MemberKind, Membership, MembershipChange, PeerStatus, Status};

use crate::membership::members::{MemberRecord, Wants};

/// How many entries a learner may be behind and count as caught up.
const LAG_MAX: u64 = 64;
/// The interval between checks of the group.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The default number of voters.
const VOTERS: usize = 3;

/// The timeouts of the voter policy.
#[derive(Clone, Copy, Debug)]
pub struct AutopilotOptions {
    /// How long a voter may be silent before a spare replaces it, unless the cluster's settings
    /// override this. The default is long because laptops sleep.
    pub silent_max: Duration,
    /// How long a learner must stay caught up before it becomes a voter.
    pub stable: Duration,
}

impl Default for AutopilotOptions {
    fn default() -> Self {
        Self {
            silent_max: Duration::from_hours(24),
            stable: Duration::from_secs(5),
        }
    }
}

/// The leader's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Change(MembershipChange),
    /// This member must give up its vote, and transfers its leadership first.
    TransferLead(MemberId),
}

/// A leader's observations of its peers. A new leader starts without any.
#[derive(Debug, Default)]
pub(crate) struct Autopilot {
    /// When each member became silent, or caught up.
    silent: BTreeMap<MemberId, Instant>,
    caught_up: BTreeMap<MemberId, Instant>,
}

impl Autopilot {
    /// Checks the group and returns the next step, if any.
    pub(crate) fn next_step(
        &mut self,
        now: Instant,
        options: &AutopilotOptions,
        records: &[MemberRecord],
        status: &Status,
    ) -> Option<Step> {
        self.note(now, status);
        // Let the current membership change finish before starting another.
        if status.membership.is_joint() {
            return None;
        }
        let group = Group {
            autopilot: self,
            now,
            options,
            records,
            status,
        };
        group
            .leave()
            .or_else(|| group.join())
            .or_else(|| group.promote())
            .or_else(|| group.replace())
            .or_else(|| group.demote())
    }

    fn note(&mut self, now: Instant, status: &Status) {
        let track = |since: &mut BTreeMap<MemberId, Instant>, peer: &PeerStatus, holds: bool| {
            if holds {
                since.entry(peer.id).or_insert(now);
            } else {
                since.remove(&peer.id);
            }
        };
        let known: Vec<MemberId> = status.peers.iter().map(|peer| peer.id).collect();
        self.silent.retain(|id, _| known.contains(id));
        self.caught_up.retain(|id, _| known.contains(id));
        for peer in &status.peers {
            // Raft marks all peers inactive whenever it checks its quorum, until their next response.
            // Every third check of ours can fall into that gap, so one miss must not restart the wait.
            let responds = peer.active || !self.silent.contains_key(&peer.id);
            track(&mut self.silent, peer, !peer.active);
            track(&mut self.caught_up, peer, responds && peer.lag <= LAG_MAX);
        }
    }
}

struct Group<'a> {
    autopilot: &'a Autopilot,
    now: Instant,
    options: &'a AutopilotOptions,
    records: &'a [MemberRecord],
    status: &'a Status,
}

impl Group<'_> {
    fn membership(&self) -> &Membership {
        &self.status.membership
    }

    fn wants(&self, id: MemberId) -> Option<Wants> {
        self.records
            .iter()
            .find(|record| record.id == id)
            .map(|record| record.wants)
    }

    fn is_live(&self, id: MemberId) -> bool {
        id == self.status.id
            || self
                .status
                .peers
                .iter()
                .any(|peer| peer.id == id && peer.active)
    }

    /// Returns the learners that are ready to vote: those that ask to and, with `spares`, those
    /// that let the cluster decide.
    fn eligible(&self, spares: bool) -> Vec<MemberId> {
        let stable = |id: &MemberId| {
            let since = self.autopilot.caught_up.get(id);
            since.is_some_and(|since| self.now.saturating_since(*since) >= self.options.stable)
        };
        let wants = |id: &MemberId| match self.wants(*id) {
            Some(Wants::Voter) => true,
            Some(Wants::Auto) => spares,
            _ => false,
        };
        self.membership()
            .learners
            .iter()
            .copied()
            .filter(|id| wants(id) && stable(id) && self.is_live(*id))
            .collect()
    }

    /// Removes a member that must no longer receive the log.
    fn leave(&self) -> Option<Step> {
        let membership = self.membership();
        let id = membership
            .members()
            .into_iter()
            .find(|id| self.wants(*id).is_some_and(|wants| !wants.is_full()))?;
        if !membership.voters.contains(&id) {
            return Some(Step::Change(MembershipChange::one(id, MemberKind::Outside)));
        }
        match membership.voters.len() {
            // The only voter needs a successor first.
            1 => {
                let successor = *self.eligible(true).first()?;
                let change = MembershipChange::one(successor, MemberKind::Voter);
                Some(Step::Change(change))
            }
            // A member exits as soon as it is outside. But the other voter may not have learned
            // that yet, or may lose it in a crash, and then cannot be elected without this vote. A
            // learner still grants votes, so it leaves in a second step, which the other commits
            // alone.
            2 => self.take_vote(id, MemberKind::Learner),
            _ => self.take_vote(id, MemberKind::Outside),
        }
    }

    /// Takes the vote from the younger of the last two members, unless it was promoted on request.
    /// The older one also has the primary copies of replicated volumes, so nothing then depends on
    /// the younger.
    fn demote(&self) -> Option<Step> {
        let [_, younger] = self.membership().voters[..] else {
            return None;
        };
        let has_third = !self.membership().learners.is_empty();
        if has_third || self.wants(younger) != Some(Wants::Auto) {
            return None;
        }
        self.take_vote(younger, MemberKind::Learner)
    }

    /// Returns the next step toward giving a voter another kind, if the others can do without it.
    fn take_vote(&self, id: MemberId, kind: MemberKind) -> Option<Step> {
        let mut rest = self.membership().voters.clone();
        rest.retain(|voter| *voter != id);
        if !self.is_safe(&rest) {
            return None;
        }
        if id == self.status.id {
            return self.successor().map(Step::TransferLead);
        }
        Some(Step::Change(MembershipChange::one(id, kind)))
    }

    /// The most up-to-date live voter that stays in the group.
    fn successor(&self) -> Option<MemberId> {
        let stays = |peer: &&PeerStatus| {
            peer.active
                && self.membership().voters.contains(&peer.id)
                && !matches!(self.wants(peer.id), Some(Wants::Removed | Wants::Worker))
        };
        let successors = self.status.peers.iter().filter(stays);
        successors
            .max_by_key(|peer| (peer.matched, std::cmp::Reverse(peer.id)))
            .map(|peer| peer.id)
    }

    /// Adds a listed member that is not in the group yet, as a learner.
    fn join(&self) -> Option<Step> {
        let members = self.membership().members();
        let comes =
            |record: &&MemberRecord| record.wants.is_full() && !members.contains(&record.id);
        let next = self.records.iter().find(comes)?;
        Some(Step::Change(MembershipChange::one(
            next.id,
            MemberKind::Learner,
        )))
    }

    fn promote(&self) -> Option<Step> {
        let voters = self.membership().voters.len();
        let mut chosen = self.eligible(false);
        if voters + chosen.len() < VOTERS {
            let spares = self.eligible(true);
            let others: Vec<MemberId> = spares
                .into_iter()
                .filter(|id| !chosen.contains(id))
                .collect();
            let missing = VOTERS - voters - chosen.len();
            // Promote spares only if they complete the set. Two voters are less available than one.
            if others.len() >= missing {
                chosen.extend(others.into_iter().take(missing));
            }
        }
        if chosen.is_empty() {
            return None;
        }
        Some(Step::Change(MembershipChange(
            chosen
                .into_iter()
                .map(|id| (id, MemberKind::Voter))
                .collect_map(),
        )))
    }

    /// Replaces a long-silent voter with a spare. The old voter stays as a learner in case it
    /// returns.
    fn replace(&self) -> Option<Step> {
        let silent = |id: &&MemberId| {
            let since = self.autopilot.silent.get(id);
            since.is_some_and(|since| self.now.saturating_since(*since) >= self.options.silent_max)
        };
        let membership = self.membership();
        let dead = *membership.voters.iter().find(silent)?;
        let spare = *self.eligible(true).first()?;
        let mut voters: Vec<MemberId> = membership
            .voters
            .iter()
            .copied()
            .filter(|voter| *voter != dead)
            .collect();
        voters.push(spare);
        let change = MembershipChange(BTreeMap::from([
            (dead, MemberKind::Learner),
            (spare, MemberKind::Voter),
        ]));
        self.is_safe(&voters).then_some(Step::Change(change))
    }

    /// Whether these voters have a live majority.
    fn is_safe(&self, voters: &[MemberId]) -> bool {
        let awake = voters.iter().filter(|voter| self.is_live(**voter)).count();
        awake >= majority(voters.len())
    }
}

#[cfg(test)]
mod tests;
