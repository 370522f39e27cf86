//! Decides which voters could form a majority. It is not enough that they run: two members behind
//! firewalls reach each other only while a third one relays.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::majority;

use super::{Member, Role};

/// The connections between members that need no relay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    /// The members that each member reaches directly, by ID. A member that has not reported its
    /// neighbors is assumed to reach everybody.
    neighbors: BTreeMap<u64, BTreeSet<u64>>,
}

impl Links {
    /// Records the members that a member reaches without a relay.
    pub fn add(&mut self, member: u64, neighbors: impl IntoIterator<Item = u64>) {
        self.neighbors.entry(member).or_default().extend(neighbors);
    }

    /// Returns whether two members reach each other without a relay. It is enough that one of them
    /// reports the other, because a member calls back the one that it has dialed.
    fn are_neighbors(&self, one: &Member, other: &Member) -> bool {
        let lists = |from: &Member, to: &Member| {
            let known = self.neighbors.get(&from.id);
            known.is_none_or(|neighbors| neighbors.contains(&to.id))
        };
        one.id == other.id || lists(one, other) || lists(other, one)
    }

    /// Whether some voter would reach a majority without the `lost` members. A path has at most one
    /// relay, which may be any member.
    pub(super) fn has_majority_without(&self, members: &[Member], lost: &[u64]) -> bool {
        let left = || present(members).filter(|member| !lost.contains(&member.id));
        let voters = || left().filter(|member| member.votes);
        let have_path = |one: &Member, other: &Member| {
            self.are_neighbors(one, other)
                || left().any(|it| self.are_neighbors(one, it) && self.are_neighbors(it, other))
        };
        let needed = votes_needed(members);
        voters().any(|leader| voters().filter(|it| have_path(leader, it)).count() >= needed)
    }

    /// How many more voters may fail, or `None` if the observer reaches no majority.
    pub(super) fn spare_voters(&self, members: &[Member]) -> Option<usize> {
        let by_count = spare_by_count(members)?;
        let survived = (1..=by_count).take_while(|more| self.survives(members, &[], *more));
        Some(survived.count())
    }

    /// Returns whether a majority remains after the loss of the `lost` members and of any `more`
    /// further voters. A cluster has few voters, so this tries every combination.
    fn survives(&self, members: &[Member], lost: &[u64], more: usize) -> bool {
        if more == 0 {
            return self.has_majority_without(members, lost);
        }
        let mut choices = present(members).filter(|it| it.votes && Some(&it.id) > lost.last());
        choices.all(|next| self.survives(members, &[lost, &[next.id]].concat(), more - 1))
    }

    /// Returns advice if there are enough voters to spare one, but two of them reach each other
    /// only through a relay. The sentence begins with a space, so that it can follow the summary.
    pub(super) fn advice(&self, members: &[Member]) -> Option<String> {
        spare_by_count(members).filter(|spare| *spare > 0)?;
        let voters = || present(members).filter(|member| member.votes);
        voters().find_map(|one| {
            let other = voters().find(|other| !self.are_neighbors(one, other))?;
            Some(format!(
                " {} and {} reach each other only through another member: \
                 let one of them accept TCP connections on its port.",
                one.name, other.name
            ))
        })
    }
}

fn present(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|it| it.role != Role::Unreachable)
}

fn votes_needed(members: &[Member]) -> usize {
    majority(members.iter().filter(|member| member.votes).count())
}

fn spare_by_count(members: &[Member]) -> Option<usize> {
    let voting = present(members).filter(|member| member.votes).count();
    voting.checked_sub(votes_needed(members))
}
