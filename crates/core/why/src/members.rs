//! The cluster's members as seen by one of them, the observer: which ones respond, how many more
//! may fail, and what has changed.

use std::time::{Duration, SystemTime};

use coracle_base::{human_duration, majority};
use serde::{Deserialize, Serialize};

use crate::value::pluralize;

mod links;

pub use links::Links;

/// The clock skew, in seconds, that triggers a warning. Tokens tolerate one minute.
const CLOCK_SKEW_MIN: u64 = 30;

/// A member's current role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// The member is the leader and reaches a majority.
    Leader,
    /// The member is a voter that follows the leader.
    Follower,
    /// The member replicates the log but does not vote.
    Learner,
    /// The member only runs pods and is not part of the Raft group.
    Worker,
    /// The member is not responding.
    Unreachable,
}

/// A cluster member, as seen by the observer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Member {
    /// The member's ID. IDs start at 1.
    pub id: u64,
    /// The name of the member and of its node.
    pub name: String,
    /// The member's current role.
    pub role: Role,
    /// Whether the member counts toward a majority.
    pub votes: bool,
    /// The member's address, as `ADDRESS:PORT`.
    pub address: Option<String>,
    /// The member's Coracle version, if it was queried and responded.
    pub version: Option<String>,
    /// When the observer lost contact with the member. This is also `None` if
    /// the member was already unreachable when the observer started.
    #[serde(default, with = "crate::time::optional")]
    pub unreachable_since: Option<SystemTime>,
    /// How many seconds the member's clock is ahead of the observer's (negative if it is behind),
    /// if it was queried and responded.
    pub clock_offset: Option<i64>,
    /// If the member was queried but could not be reached: each `ADDRESS:PORT` that the observer
    /// tried, with the error in brackets.
    #[doc(hidden)]
    pub unreachable_at: Option<String>,
    /// Whether `coracle recover` has turned the member into a separate cluster.
    #[serde(default)]
    #[doc(hidden)]
    pub is_separate: bool,
    /// Whether the member is unreachable after it announced an orderly stop. Only a member with a
    /// copy of a replicated volume announces that.
    #[serde(default)]
    pub was_shut_down: bool,
}

impl Member {
    #[doc(hidden)]
    pub fn new(id: u64, name: String, role: Role) -> Self {
        Self {
            id,
            name,
            role,
            votes: false,
            address: None,
            version: None,
            unreachable_since: None,
            clock_offset: None,
            unreachable_at: None,
            is_separate: false,
            was_shut_down: false,
        }
    }
}

/// All members of a cluster, as seen by one of them, the observer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Members {
    /// The observer's ID.
    pub own: u64,
    /// The leader's ID, if there is a leader.
    pub leader: Option<u64>,
    /// One sentence that says what happens if another member fails.
    pub summary: String,
    /// Warnings about clock skew, unreachable addresses, separate clusters, and unresponsive voters
    /// that another member could replace.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The members, ordered by ID.
    pub items: Vec<Member>,
    #[serde(skip)]
    links: Links,
}

impl Members {
    /// Derives the leader, summary and warnings from a list of members. A leader without a majority
    /// is reported as a follower.
    #[doc(hidden)]
    pub fn new(own: u64, items: Vec<Member>) -> Self {
        Self::with_links(own, items, Links::default())
    }

    /// Like [`Self::new`], for members that may not all reach each other without a relay.
    #[doc(hidden)]
    pub fn with_links(own: u64, mut items: Vec<Member>, links: Links) -> Self {
        let voters = items.iter().filter(|member| member.votes).count();
        let is_reachable = |member: &&Member| member.role != Role::Unreachable;
        let voting: Vec<&str> = items
            .iter()
            .filter(is_reachable)
            .filter(|member| member.votes)
            .map(|member| &*member.name)
            .collect();
        let needed = majority(voters);
        let spare = links.spare_voters(&items);
        let summary = match spare {
            _ if items.len() == 1 => {
                "The cluster has one member, so it stops if that member fails.".into()
            }
            None => {
                let alone = items.iter().filter(is_reachable).count() == 1;
                let state = if alone {
                    "No other member is reachable"
                } else {
                    "The cluster has no quorum"
                };
                format!(
                    "{state}: pods keep running, but changes need {}.",
                    pluralize(needed - voting.len(), "more voter")
                )
            }
            Some(0) => {
                let voters = items.iter().filter(is_reachable).filter(|it| it.votes);
                let vital = voters.filter(|it| !links.has_majority_without(&items, &[it.id]));
                let names: Vec<&str> = vital.map(|member| &*member.name).collect();
                format!(
                    "If {} fails, the other pods keep running, but nothing can be changed.{}",
                    names.join(" or "),
                    links.advice(&items).unwrap_or_default()
                )
            }
            Some(spare) => format!(
                "The cluster survives the loss of {}.",
                pluralize(spare, "voter")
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
        let warnings = clock_skew_warnings(&items).chain(unreachable(own, &items));
        let warnings = warnings.chain(separate_clusters(&items, spare.is_some()));
        // Removing a member takes a leader, so suggest it only if there is one.
        let warnings = warnings
            .chain(leader.and_then(|_| wasted_vote(&items)))
            .collect();
        Self {
            own,
            leader,
            summary,
            warnings,
            items,
            links,
        }
    }

    /// Narrows a summary which says that the cluster tolerates the loss of a voter, so that it says
    /// this only of the control plane. `exception` says what would not survive the loss.
    pub(crate) fn limit_summary(&mut self, exception: &str) {
        if let Some(spare) = self.spare_voters().filter(|spare| *spare > 0) {
            self.summary = format!(
                "The control plane tolerates the loss of {}, but {exception}.",
                pluralize(spare, "voter")
            );
        }
    }

    /// Whether the observer reaches more than half of the voters.
    pub fn has_majority(&self) -> bool {
        self.items.len() == 1 || self.spare_voters().is_some()
    }

    /// Whether the observer would still reach a majority without the member of this name.
    pub(crate) fn has_majority_without(&self, name: &str) -> bool {
        let named = self.items.iter().find(|member| member.name == name);
        let lost = Vec::from_iter(named.map(|member| member.id));
        self.links.has_majority_without(&self.items, &lost)
    }

    /// How many more voters may fail, or `None` without a majority.
    #[doc(hidden)]
    pub fn spare_voters(&self) -> Option<usize> {
        self.links.spare_voters(&self.items)
    }

    /// Replaces this list with a newer one, and returns one line for each change of a member, a
    /// warning or the leader.
    #[doc(hidden)]
    pub fn update(&mut self, mut newer: Self) -> Vec<String> {
        // A restarted member lists only itself until it hears from a leader. Members cannot be
        // removed without a leader, so ignore the shorter list.
        if newer.leader.is_none() && newer.items.len() < self.items.len() {
            return Vec::new();
        }
        let known = |id| self.items.iter().find(|member| member.id == id);
        // A new member is listed before it is running. Report it only once it responds.
        newer
            .items
            .retain(|member| member.role != Role::Unreachable || known(member.id).is_some());
        let mut changes = Vec::new();
        for member in &newer.items {
            let Member { id, name, role, .. } = member;
            match (
                known(*id).map(|before| before.role == Role::Unreachable),
                *role == Role::Unreachable,
            ) {
                (None, _) => changes.push(format!("Member {name} has joined.")),
                (Some(false), true) if member.was_shut_down => {
                    changes.push(format!("Member {name} was shut down."));
                }
                (Some(false), true) => changes.push(format!("Member {name} is lost.")),
                (Some(true), false) => changes.push(format!("Member {name} is back.")),
                _ => {}
            }
        }
        let removed = self
            .items
            .iter()
            .filter(|before| newer.items.iter().all(|member| member.id != before.id));
        changes.extend(removed.map(|member| format!("Member {} was removed.", member.name)));
        changes.extend(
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
        changes.extend(leader.map(|leader| format!("Member {} is now the leader.", leader.name)));
        *self = newer;
        changes
    }
}

/// Warns about each clock that differs from the median. With only two clocks, either could be the
/// wrong one.
fn clock_skew_warnings(members: &[Member]) -> impl Iterator<Item = String> {
    let mut clocks: Vec<(i64, &str)> = members
        .iter()
        .filter_map(|member| Some((member.clock_offset?, &*member.name)))
        .collect();
    clocks.sort_unstable();
    let (median, reference) = clocks.get(clocks.len() / 2).copied().unwrap_or_default();
    clocks.retain(|(offset, _)| offset.abs_diff(median) >= CLOCK_SKEW_MIN);
    clocks.into_iter().map(move |(offset, name)| {
        let amount = human_duration(Duration::from_secs(offset.abs_diff(median)));
        let direction = if offset > median { "ahead of" } else { "behind" };
        format!(
            "The clock of {name} is {amount} {direction} that of {reference}. Correct it: tokens and schedules depend on it."
        )
    })
}

/// Warns about the addresses that the observer cannot reach.
fn unreachable(own: u64, members: &[Member]) -> impl Iterator<Item = String> {
    let observer = members
        .iter()
        .find(|member| member.id == own)
        .map_or("This member", |member| &member.name);
    let unexplained = members.iter().filter(|member| !member.was_shut_down);
    unexplained.filter_map(
        move |Member {
                  name,
                  unreachable_at,
                  ..
              }| {
            Some(format!(
                "{observer} cannot reach {name} at {}, and no other member can relay. \
             If {name} is running, let one of the two machines accept TCP connections on its port.",
                unreachable_at.as_ref()?
            ))
        },
    )
}

/// Warns about members that were recovered into separate clusters, and explains how to return to
/// one cluster without losing the data of either.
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
            "{name} has become a separate cluster through `coracle recover`. \
             Each cluster may have writes that the other lacks, so keep the data of both. {remedy}"
        )
    })
}

/// Warns about an unresponsive voter while a learner is available. This happens when a machine
/// loses its data directory and rejoins as a new member, while its old identity keeps the vote.
fn wasted_vote(members: &[Member]) -> Option<String> {
    let Member { id, name, .. } = members
        .iter()
        .find(|member| member.votes && member.role == Role::Unreachable)?;
    let learner = &members
        .iter()
        .find(|member| member.role == Role::Learner)?
        .name;
    Some(format!(
        "Member {name} is unreachable but keeps its vote, while {learner} has none. \
         If {name} or its data is permanently lost, transfer the vote: coracle members remove {id}"
    ))
}

#[cfg(test)]
mod tests {
    use super::Role::{Follower, Leader, Learner, Unreachable};
    use super::*;

    fn members(voters: u64, roles: &[Role]) -> Members {
        let member = |((id, name), role): ((u64, &str), &Role)| Member {
            id,
            name: name.into(),
            role: *role,
            votes: id <= voters,
            address: None,
            version: None,
            unreachable_since: None,
            clock_offset: None,
            unreachable_at: None,
            is_separate: false,
            was_shut_down: false,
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
    fn each_loss_return_and_new_leader_is_reported_once() {
        let mut known = members(3, &[Follower, Follower, Leader]);
        let mut changes = |roles: [Role; 3]| known.update(members(3, &roles)).join(" ");
        assert_eq!(
            changes([Follower, Follower, Unreachable]),
            "Member kitchen is lost."
        );
        assert_eq!(
            changes([Leader, Follower, Unreachable]),
            "Member desk is now the leader."
        );
        assert_eq!(changes([Leader, Follower, Unreachable]), "");
        assert_eq!(
            changes([Leader, Unreachable, Unreachable]),
            "Member laptop is lost."
        );
        assert_eq!(
            changes([Leader, Follower, Follower]),
            "Member laptop is back. Member kitchen is back. Member desk is now the leader."
        );
    }

    #[test]
    fn the_summary_says_what_the_next_loss_does() {
        let summary = |roles: [Role; 3]| members(3, &roles).summary;
        assert_eq!(
            summary([Leader, Follower, Follower]),
            "The cluster survives the loss of 1 voter."
        );
        assert_eq!(
            summary([Leader, Follower, Unreachable]),
            "If desk or laptop fails, the other pods keep running, but nothing can be changed."
        );
        assert_eq!(
            summary([Leader, Unreachable, Unreachable]),
            "No other member is reachable: pods keep running, but changes need 1 more voter."
        );
    }

    #[test]
    fn a_member_that_was_shut_down_is_not_lost_and_needs_no_open_port() {
        let mut known = members(3, &[Leader, Follower, Follower]);
        let mut items = members(3, &[Leader, Follower, Unreachable]).items;
        items[2].unreachable_at = Some("10.0.0.3:6443 (refused)".into());
        items[2].was_shut_down = true;
        let changes = known.update(Members::new(1, items));
        assert_eq!(changes[0], "Member kitchen was shut down.");
        assert_eq!(known.warnings, [""; 0]);
    }

    #[test]
    fn voters_that_reach_each_other_only_through_one_member_do_not_survive_it() {
        let with_neighbors = |neighbors: &[&[u64]]| {
            let mut items = members(3, &[Leader, Follower, Follower]).items;
            items.push(Member {
                id: 4,
                name: "shed".into(),
                role: Role::Worker,
                votes: false,
                ..items[0].clone()
            });
            let mut links = Links::default();
            for (id, neighbors) in (1..).zip(neighbors) {
                links.add(id, neighbors.iter().copied());
            }
            Members::with_links(1, items, links)
        };
        let star = with_neighbors(&[&[2, 3, 4], &[1], &[1], &[1]]);
        assert_eq!(
            star.summary,
            "If desk fails, the other pods keep running, but nothing can be changed. \
             laptop and kitchen reach each other only through another member: \
             let one of them accept TCP connections on its port."
        );
        assert!(star.has_majority() && star.has_majority_without("laptop"));
        assert!(!star.has_majority_without("desk"));

        // One of two members can dial the other, or both can dial the worker.
        let dialing: &[&[u64]] = &[&[2, 3], &[1, 3], &[1], &[1]];
        let relayed: &[&[u64]] = &[&[2, 3], &[1, 4], &[1, 4], &[]];
        for neighbors in [dialing, relayed] {
            let summary = with_neighbors(neighbors).summary;
            assert_eq!(summary, "The cluster survives the loss of 1 voter.");
        }
        let around_worker = with_neighbors(&[&[4], &[4], &[4], &[]]);
        assert!(!around_worker.has_majority_without("shed"));
    }

    #[test]
    fn a_new_member_is_not_lost_before_it_has_answered() {
        let mut known = members(1, &[Leader]);
        assert!(
            known
                .update(members(1, &[Leader, Unreachable]))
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
    fn the_short_list_of_a_restarting_member_is_ignored() {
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
        let majority = with_separate([Leader, Follower, Unreachable]);
        assert!(
            majority.has_majority() && majority.warnings[0].ends_with("coracle members remove 3")
        );
        let alone = with_separate([Follower, Unreachable, Unreachable]);
        assert!(!alone.has_majority() && alone.warnings[0].contains("start its other voters"));
    }

    #[test]
    fn an_unreachable_voter_gets_a_warning_if_a_learner_could_replace_it() {
        let mut items = members(3, &[Leader, Follower, Unreachable]).items;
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
