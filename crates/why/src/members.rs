//! The members as one of them sees them: which ones answer, how many more may fail, and what changed.

use serde::{Deserialize, Serialize};

use crate::value::counted;

/// A member's current role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It leads a majority.
    Leader,
    /// It votes.
    Follower,
    /// It follows without a vote.
    Learner,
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
    /// When the observer lost it, in RFC 3339. `None` also for a member that was away before the observer started.
    pub away_since: Option<String>,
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
    /// The members, by id.
    pub items: Vec<Member>,
}

impl Members {
    /// Draws the conclusions from the members' roles. A leader without a majority counts as a follower.
    pub fn new(own: u64, mut items: Vec<Member>) -> Self {
        let voters = items.iter().filter(|member| member.votes).count();
        let is_there = |member: &&Member| member.role != Role::Away;
        let voting: Vec<&str> =
            items.iter().filter(is_there).filter(|member| member.votes).map(|member| &*member.name).collect();
        let needed = voters / 2 + 1;
        let spare = voting.len().checked_sub(needed);
        let summary = match spare {
            _ if items.len() == 1 => "The cluster has one member and stops with it.".into(),
            None => {
                let alone = items.iter().filter(is_there).count() == 1;
                let state = if alone { "This machine is alone" } else { "No majority is there" };
                format!("{state}: pods run on, but changes need {}.", counted(needed - voting.len(), "more voter"))
            }
            Some(0) => format!("If {} goes, the other pods run on, but nothing can be changed.", voting.join(" or ")),
            Some(spare) => format!("The cluster survives the loss of {}.", counted(spare, "voter")),
        };
        for member in items.iter_mut().filter(|member| spare.is_none() && member.role == Role::Leader) {
            member.role = Role::Follower;
        }
        let leader = items.iter().find(|member| member.role == Role::Leader).map(|member| member.id);
        Self { own, leader, summary, items }
    }

    /// Replaces this list with a newer one, and returns one line for each change.
    pub fn update(&mut self, mut newer: Self) -> Vec<String> {
        // A restarted member lists only itself until it hears a leader, and no removal happens without a leader.
        if newer.leader.is_none() && newer.items.len() < self.items.len() {
            return Vec::new();
        }
        let known = |id| self.items.iter().find(|member| member.id == id);
        // A new member is in the list before it runs. It is news once it answers.
        newer.items.retain(|member| member.role != Role::Away || known(member.id).is_some());
        let mut news = Vec::new();
        for Member { id, name, role, .. } in &newer.items {
            match (known(*id).map(|before| before.role == Role::Away), *role == Role::Away) {
                (None, _) => news.push(format!("Member {name} has joined.")),
                (Some(false), true) => news.push(format!("Member {name} is lost.")),
                (Some(true), false) => news.push(format!("Member {name} is back.")),
                _ => {}
            }
        }
        let removed = self.items.iter().filter(|before| newer.items.iter().all(|member| member.id != before.id));
        news.extend(removed.map(|member| format!("Member {} was removed.", member.name)));
        if newer.summary != self.summary {
            news.push(newer.summary.clone());
        }
        let leader = newer.items.iter().find(|member| member.role == Role::Leader && Some(member.id) != self.leader);
        news.extend(leader.map(|leader| format!("Member {} leads now.", leader.name)));
        *self = newer;
        news
    }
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
        };
        Members::new(1, (1..).zip(["desk", "laptop", "kitchen"]).zip(roles).map(member).collect())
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
        assert!(known.update(members(1, &[Leader, Away])).iter().all(|line| !line.contains("laptop")));
        assert_eq!(known.update(members(1, &[Leader, Learner])), ["Member laptop has joined."]);
        assert_eq!(known.update(members(1, &[Leader]))[0], "Member laptop was removed.");
    }

    #[test]
    fn the_short_list_of_a_restarting_member_is_no_news() {
        let mut known = members(3, &[Follower, Follower, Leader]);
        assert!(known.update(members(1, &[Follower])).is_empty());
    }
}
