//! The members as one of them sees them: which ones answer, how many more may fail, and what
//! changed.

use std::time::Duration;

use coracle_base::human_duration;
use serde::{Deserialize, Serialize};

use crate::value::counted;

/// The difference between clocks, in seconds, from which it is worth a warning. Tokens tolerate a
/// minute.
const CLOCK_SKEW_MIN: u64 = 30;

/// A member's current role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It leads a majority.
    Leader,
    /// It votes.
    Follower,
    /// It follows without a vote.
    Learner,
    /// It only runs pods, outside the Raft group.
    Worker,
    /// It does not answer.
    Away,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// Its id, from 1.
    pub id: u64,
    /// Its name, and that of its node.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Whether it counts towards a majority.
    pub votes: bool,
    /// `ADDRESS:PORT`
    pub address: Option<String>,
    /// Its version of Coracle, where it was asked and answered.
    pub version: Option<String>,
    /// When the observer lost it, in RFC 3339. `None` also for a member that was away before the
    /// observer started.
    pub away_since: Option<String>,
    /// The seconds that its wall clock is ahead of the observer's, where it was asked and answered.
    /// Negative: it is behind.
    pub clock_offset: Option<i64>,
    /// Where it was asked and no path works: each `ADDRESS:PORT` that the observer dialled, with
    /// the error in brackets.
    pub unreachable_at: Option<String>,
    /// Whether `coracle recover` has made a separate cluster of it.
    #[serde(default)]
    pub is_separate: bool,
}

/// All members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The id of the observer.
    pub own: u64,
    /// The id of the leader.
    pub leader: Option<u64>,
    /// One sentence about the next loss.
    pub summary: String,
    /// Sentences about wrong clocks, unreachable addresses, separate clusters, and silent voters
    /// that another member could replace.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The members, by id.
    pub items: Vec<Member>,
}

impl Members {
    /// Draws the conclusions from the members' roles. A leader without a majority counts as a
    /// follower.
    pub fn new(own: u64, mut items: Vec<Member>) -> Self {
        let voters = items.iter().filter(|member| member.votes).count();
        let is_there = |member: &&Member| member.role != Role::Away;
        let voting: Vec<&str> = items
            .iter()
            .filter(is_there)
            .filter(|member| member.votes)
            .map(|member| &*member.name)
            .collect();
        let needed = voters / 2 + 1;
        let spare = voting.len().checked_sub(needed);
        let summary = match spare {
            _ if items.len() == 1 => "The cluster has one member and stops with it.".into(),
            None => {
                let alone = items.iter().filter(is_there).count() == 1;
                let state = if alone {
                    "This machine is alone"
                } else {
                    "No majority is there"
                };
                format!(
                    "{state}: pods run on, but changes need {}.",
                    counted(needed - voting.len(), "more voter")
                )
            }
            Some(0) => format!(
                "If {} goes, the other pods run on, but nothing can be changed.",
                voting.join(" or ")
            ),
            Some(spare) => format!(
                "The cluster survives the loss of {}.",
                counted(spare, "voter")
            ),
        };
        for member in items
            .iter_mut()
            .filter(|member| spare.is_none() && member.role == Role::Leader)
        {
            member.role = Role::Follower;
        }
        let leader = items
            .iter()
            .find(|member| member.role == Role::Leader)
            .map(|member| member.id);
        let warnings = wrong_clocks(&items).chain(unreachable(own, &items));
        let warnings = warnings.chain(separate_clusters(&items, spare.is_some()));
        let warnings = warnings
            .chain(leader.and_then(|_| wasted_vote(&items)))
            .collect();
        Self {
            own,
            leader,
            summary,
            warnings,
            items,
        }
    }

    /// Whether the observer reaches more than half of the voters.
    pub fn has_majority(&self) -> bool {
        let voters = self.items.iter().filter(|member| member.votes);
        let present = voters
            .clone()
            .filter(|member| member.role != Role::Away)
            .count();
        self.items.len() == 1 || present > voters.count() / 2
    }

    /// Replaces this list with a newer one, and returns one line for each change.
    pub fn update(&mut self, mut newer: Self) -> Vec<String> {
        // A restarted member lists only itself until it hears a leader, and no removal happens
        // without a leader.
        if newer.leader.is_none() && newer.items.len() < self.items.len() {
            return Vec::new();
        }
        let known = |id| self.items.iter().find(|member| member.id == id);
        // A new member is in the list before it runs. It is news once it answers.
        newer
            .items
            .retain(|member| member.role != Role::Away || known(member.id).is_some());
        let mut news = Vec::new();
        for Member { id, name, role, .. } in &newer.items {
            match (
                known(*id).map(|before| before.role == Role::Away),
                *role == Role::Away,
            ) {
                (None, _) => news.push(format!("Member {name} has joined.")),
                (Some(false), true) => news.push(format!("Member {name} is lost.")),
                (Some(true), false) => news.push(format!("Member {name} is back.")),
                _ => {}
            }
        }
        let removed = self
            .items
            .iter()
            .filter(|before| newer.items.iter().all(|member| member.id != before.id));
        news.extend(removed.map(|member| format!("Member {} was removed.", member.name)));
        if newer.summary != self.summary {
            news.push(newer.summary.clone());
        }
        news.extend(
            newer
                .warnings
                .iter()
                .filter(|warning| !self.warnings.contains(warning))
                .cloned(),
        );
        let leader = newer
            .items
            .iter()
            .find(|member| member.role == Role::Leader && Some(member.id) != self.leader);
        news.extend(leader.map(|leader| format!("Member {} leads now.", leader.name)));
        *self = newer;
        news
    }
}

/// Names each clock that differs from the median. Of two clocks, either may be the wrong one.
fn wrong_clocks(members: &[Member]) -> impl Iterator<Item = String> {
    let mut clocks: Vec<(i64, &str)> = members
        .iter()
        .filter_map(|member| Some((member.clock_offset?, &*member.name)))
        .collect();
    clocks.sort_unstable();
    let (median, reference) = clocks.get(clocks.len() / 2).copied().unwrap_or_default();
    clocks.retain(|(offset, _)| offset.abs_diff(median) >= CLOCK_SKEW_MIN);
    clocks.into_iter().map(move |(offset, name)| {
        let amount = human_duration(Duration::from_secs(offset.abs_diff(median)));
        let way = if offset > median { "ahead of" } else { "behind" };
        format!(
            "The clock of {name} is {amount} {way} that of {reference}. Correct it: tokens and schedules depend on it."
        )
    })
}

/// Names the addresses that the observer cannot reach.
fn unreachable(own: u64, members: &[Member]) -> impl Iterator<Item = String> {
    let observer = members
        .iter()
        .find(|member| member.id == own)
        .map_or("This member", |member| &member.name);
    members.iter().filter_map(
        move |Member {
                  name,
                  unreachable_at,
                  ..
              }| {
            Some(format!(
                "{observer} cannot reach {name} at {}, and no other member relays. \
             If {name} runs, let one of the two machines accept TCP connections at its port.",
                unreachable_at.as_ref()?
            ))
        },
    )
}

/// Names the members that were recovered, and says how to return to one cluster without losing
/// either one's data.
fn separate_clusters(members: &[Member], has_majority: bool) -> impl Iterator<Item = String> {
    members.iter().filter(|member| member.is_separate).map(move |Member { id, name, .. }| {
        let remedy = if has_majority {
            format!("This cluster has its majority. To keep it, stop {name} and run: coracle members remove {id}")
        } else {
            format!(
                "To keep this cluster, start its other voters. \
                 To keep that of {name}, stop this member, rename its data directory, join {name} under the same name, \
                 and move the contents of its old `volumes` into the new one."
            )
        };
        format!(
            "{name} has become a separate cluster by `coracle recover`. \
             Each cluster may have writes that the other lacks, so keep the data of both. {remedy}"
        )
    })
}

/// A machine that has lost its data directory joins as a new member, and its old self keeps the
/// vote.
fn wasted_vote(members: &[Member]) -> Option<String> {
    let Member { id, name, .. } = members
        .iter()
        .find(|member| member.votes && member.role == Role::Away)?;
    let heir = &members
        .iter()
        .find(|member| member.role == Role::Learner)?
        .name;
    Some(format!(
        "Member {name} is silent and keeps its vote, while {heir} has none. \
         If {name} or its data is gone for good, pass the vote on: coracle members remove {id}"
    ))
}

#[cfg(test)]
mod tests {
    use super::Role::{Away, Follower, Leader, Learner};
    use super::*;

    fn members(voters: u64, roles: &[Role]) -> Members {
        let member = |((id, name), role): ((u64, &str), &Role)| Member {
            id,
            name: name.into(),
            role: *role,
            votes: id <= voters,
            address: None,
            version: None,
            away_since: None,
            clock_offset: None,
            unreachable_at: None,
            is_separate: false,
        };
        Members::new(
            1,
            (1..)
                .zip(["desk", "laptop", "kitchen"])
                .zip(roles)
                .map(member)
                .collect(),
        )
    }

    #[test]
    fn each_loss_return_and_new_leader_is_told_once() {
        let mut known = members(3, &[Follower, Follower, Leader]);
        let mut news = |roles: [Role; 3]| known.update(members(3, &roles)).join(" ");
        assert_eq!(
            news([Follower, Follower, Away]),
            "Member kitchen is lost. If desk or laptop goes, the other pods run on, but nothing can be changed."
        );
        assert_eq!(news([Leader, Follower, Away]), "Member desk leads now.");
        assert_eq!(news([Leader, Follower, Away]), "");
        assert_eq!(
            news([Leader, Away, Away]),
            "Member laptop is lost. This machine is alone: pods run on, but changes need 1 more voter."
        );
        assert_eq!(
            news([Leader, Follower, Follower]),
            "Member laptop is back. Member kitchen is back. The cluster survives the loss of 1 voter. Member desk leads now."
        );
    }

    #[test]
    fn a_new_member_is_not_lost_before_it_has_answered() {
        let mut known = members(1, &[Leader]);
        assert!(
            known
                .update(members(1, &[Leader, Away]))
                .iter()
                .all(|line| !line.contains("laptop"))
        );
        assert_eq!(
            known.update(members(1, &[Leader, Learner])),
            ["Member laptop has joined."]
        );
        assert_eq!(
            known.update(members(1, &[Leader]))[0],
            "Member laptop was removed."
        );
    }

    #[test]
    fn the_short_list_of_a_restarting_member_is_no_news() {
        let mut known = members(3, &[Follower, Follower, Leader]);
        assert!(known.update(members(1, &[Follower])).is_empty());
    }

    #[test]
    fn the_clock_that_differs_from_the_others_is_named() {
        let warnings = |offsets: [i64; 3]| {
            let items = members(3, &[Leader, Follower, Follower])
                .items
                .into_iter()
                .zip(offsets);
            let timed = items.map(|(member, offset)| Member {
                clock_offset: Some(offset),
                ..member
            });
            Members::new(1, timed.collect()).warnings.join(" ")
        };
        assert_eq!(warnings([0, 2, -3]), "");
        assert!(
            warnings([0, 1, 4 * 3600 + 1])
                .starts_with("The clock of kitchen is 4h ahead of that of laptop.")
        );
        assert!(
            warnings([0, 300, 301]).starts_with("The clock of desk is 5m behind that of laptop.")
        );
    }

    #[test]
    fn only_a_majority_is_advised_to_remove_a_recovered_member() {
        let with_separate = |roles: [Role; 3]| {
            let mut items = members(3, &roles).items;
            items[2].is_separate = true;
            Members::new(1, items)
        };
        let majority = with_separate([Leader, Follower, Away]);
        assert!(
            majority.has_majority() && majority.warnings[0].ends_with("coracle members remove 3")
        );
        let alone = with_separate([Follower, Away, Away]);
        assert!(!alone.has_majority() && alone.warnings[0].contains("start its other voters"));
    }

    #[test]
    fn a_silent_voter_beside_a_member_that_could_vote_is_told_with_the_remedy() {
        let mut items = members(3, &[Leader, Follower, Away]).items;
        assert_eq!(Members::new(1, items.clone()).warnings, [""; 0]);
        items.push(Member {
            id: 4,
            name: "kitchen-4".into(),
            role: Learner,
            votes: false,
            ..items[0].clone()
        });
        assert!(Members::new(1, items.clone()).warnings[0].ends_with("coracle members remove 3"));
        items[3].role = Role::Worker;
        assert_eq!(Members::new(1, items).warnings, [""; 0]);
    }
}
