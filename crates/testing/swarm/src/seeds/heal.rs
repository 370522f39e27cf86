//! The second phase: the swarm repairs all faults, and the cluster must recover within a time
//! limit.

use std::time::Duration;

use super::load::DEPLOYMENTS;
use super::{Run, healthy_network};
use crate::{Class, MemberId, Outcome, Propagation, Side, Wants, Who};

/// How long a healed quorum may take until all its members accept writes.
const QUORUM_MAX: Duration = Duration::from_mins(1);
/// How long the group has to match the member list.
const CHANGES_MAX: Duration = Duration::from_mins(3);
/// The maximum time that a request is in flight, which is longer than clients wait.
const REQUEST_MAX: Duration = Duration::from_secs(15);

impl Run<'_> {
    /// Heals all voters but one, and checks that this majority accepts writes again.
    pub(super) fn heal_a_quorum(&mut self) {
        // Paused members resume.
        self.c.run_for(self.plan.pause_max);
        let Some(left) = self.spare_voter() else {
            return;
        };
        self.c.count(Class::Quorums);
        self.c.heal();
        self.c.set_network(healthy_network());
        let running = self.c.running_members();
        if self.rng.below(2) == 0 && running.contains(&left) {
            self.c.crash(left);
        }
        self.c.cut(left, Side::All);
        let mut quorum = self.c.member_ids();
        quorum.retain(|id| *id != left);
        for member in &quorum {
            self.wake(*member);
        }
        quorum.retain(|id| !self.removed.contains(id));
        for member in quorum {
            self.must_write(member, "a healed quorum takes no write");
        }
    }

    /// Picks a voter without which the others still form a majority. Returns `None` during a
    /// membership change.
    fn spare_voter(&mut self) -> Option<MemberId> {
        let statuses = self.c.statuses();
        let membership = statuses
            .iter()
            .max_by_key(|status| status.applied)?
            .membership
            .clone();
        let agreed = statuses
            .iter()
            .all(|status| status.membership == membership);
        let members = membership.members();
        let is_stable = self.c.member_ids().into_iter().all(|id| {
            let is_removed = self.removed.contains(&id);
            members.contains(&id) != is_removed
        });
        let spare = agreed && is_stable && !membership.is_joint() && membership.voters.len() >= 3;
        spare.then(|| self.pick(&membership.voters))
    }

    pub(super) fn wake(&mut self, member: MemberId) {
        if !self.c.running_members().contains(&member) {
            self.c.restart(member);
        }
    }

    /// Writes through this member until a write is acknowledged.
    fn must_write(&mut self, member: MemberId, reason: &str) {
        let until = self.c.elapsed() + QUORUM_MAX;
        loop {
            self.value += 1;
            let ticket = self.c.via(member).put("healed", self.value);
            let outcome = self.c.wait(ticket);
            if matches!(outcome, Outcome::Acknowledged(_)) {
                return;
            }
            assert!(
                self.c.elapsed() < until,
                "{reason}: {outcome:?} through member {}",
                member.0
            );
            self.c.run_for(Duration::from_secs(1));
        }
    }

    /// Reads the last write through this member.
    fn must_read(&mut self, member: MemberId) {
        let read = self.c.read(member, "healed");
        assert!(
            read == Some(self.value),
            "member {} reads {read:?} after {} was acknowledged",
            member.0,
            self.value
        );
    }

    /// Heals everything, and checks that the members agree, every request has completed, and every
    /// register is linearizable.
    pub(super) fn heal_all(&mut self) {
        self.c.heal();
        self.c.set_network(healthy_network());
        for member in self.c.member_ids() {
            self.wake(member);
        }
        for node in std::mem::take(&mut self.dead_nodes) {
            self.c.restart_node(&node);
        }
        for node in std::mem::take(&mut self.cut_nodes) {
            self.c.heal_node(&node);
        }
        if self.c.totals().of(Class::WallClockJumps) > 0 {
            // As in Kubernetes, a stored time in the future delays the controller that waits for
            // it. Move the clock past every time that it has shown.
            self.c.set_wall_clock(self.plan.jump_max);
        }
        self.c.run_for(REQUEST_MAX);
        self.finish_joins();
        self.repeat_membership_requests();
        self.c.run_until_members_agree();
        let members: Vec<MemberId> = self
            .c
            .running_members()
            .into_iter()
            .filter(|id| !self.removed.contains(id))
            .collect();
        self.must_write(members[0], "a healed cluster takes no write");
        for member in members {
            self.must_read(member);
            for register in 0..self.plan.registers {
                self.c.read(member, &format!("r{register}"));
            }
        }
        self.c.run_until_watches_catch_up();
        for record in self.c.history().records() {
            assert!(
                record.outcome != Outcome::Pending,
                "a request never finished: {record:?}"
            );
        }
        self.c.history().check_linearizable();
        self.c.world.guests.check_linearizable();
    }

    /// Repeats the lost changes of the member list.
    fn repeat_membership_requests(&mut self) {
        for id in self.c.member_ids() {
            if self.removed.contains(&id) {
                self.c.want(id, Wants::Removed);
            } else if id.0 > self.plan.members as u64 && self.c.wanted(id).is_none() {
                self.c.want(id, Wants::Auto);
            }
        }
        // A real member that has heard nothing dials the others, and learns of its removal in the
        // handshake. This network has no handshake, so stop such members here.
        for status in self
            .c
            .statuses()
            .iter()
            .filter(|status| status.term == 0 && self.removed.contains(&status.id))
        {
            self.c.crash(status.id);
        }
        let until = self.c.elapsed() + CHANGES_MAX;
        while !self.group_matches_requests() {
            let statuses = self.c.statuses();
            assert!(
                self.c.elapsed() < until,
                "the group is not as requested, without {:?}: {statuses:#?}",
                self.removed
            );
            self.c.run_for(Duration::from_millis(500));
            self.refuse_removed_dialers();
        }
    }

    /// Some removed members ask nobody who could tell them: one that has no entry, one that lacks the
    /// entry that added it, and a learner whose voters are all gone. Their driver dials the other
    /// members, and passes their refusal on (`peers/src/network/outbound.rs`). The member must then exit by
    /// itself.
    fn refuse_removed_dialers(&mut self) {
        let Some(leader) = self.c.leader_of(Side::All) else {
            return;
        };
        for status in self.c.statuses() {
            let mut voters = status.membership.voters.iter();
            let knows_no_voter = voters.all(|voter| self.removed.contains(voter));
            let known = status.membership.members();
            let asks_nobody = knows_no_voter || !known.contains(&status.id);
            let hears_nobody = status.last == 0 || (asks_nobody && known.contains(&leader));
            if hears_nobody && self.c.wanted(status.id) == Some(Wants::Removed) {
                self.c.world.refuse_as_removed(leader, status.id);
            }
        }
    }

    fn group_matches_requests(&self) -> bool {
        let statuses = self.c.statuses();
        let Some(newest) = statuses.iter().max_by_key(|status| status.applied) else {
            return false;
        };
        let members = newest.membership.members();
        let here = self
            .c
            .member_ids()
            .into_iter()
            .all(|id| members.contains(&id) != self.removed.contains(&id));
        here && statuses
            .iter()
            .all(|status| !self.removed.contains(&status.id))
    }

    /// Lets the Deployments converge, and in half of the runs rolls them again under their limits.
    /// Then deletes them and checks that no dependents remain.
    pub(super) fn roll_out(&mut self) {
        if self.plan.nodes == 0 {
            return;
        }
        for name in DEPLOYMENTS {
            // A Deployment of crashing containers would never come to rest.
            let object = format!("deployment/{name}");
            if self.c.get(&object).is_some() {
                self.c.apply(&format!("{object} image=v1"));
            }
        }
        self.c.run_until_converged();
        self.check_containers();
        if self.rng.below(2) == 0 {
            self.roll();
        }
        let how = self.pick(&[Propagation::Foreground, Propagation::Background]);
        for name in DEPLOYMENTS {
            let object = format!("deployment/{name}");
            if self.c.get(&object).is_some() {
                self.c.delete(&object, how);
            }
        }
        self.c.run_until_converged();
        self.check_containers();
        self.c.run_until_watches_catch_up();
        assert!(
            self.c.list("replicasets").is_empty() && self.c.list("pods").is_empty(),
            "dependents were left behind"
        );
    }

    /// The cluster continues after a backup, is lost, and is restored. Watching clients must list
    /// again, because no revision may have two meanings.
    pub(super) fn restore_a_backup(&mut self) {
        if self.rng.below(2) == 0 {
            return;
        }
        let leader = self.c.who(Who::Leader);
        let backup = self.c.back_up(leader);
        for _ in 0..=self.rng.below(8) {
            self.must_write(leader, "a healed cluster takes no write");
        }
        self.c.run_until_watches_catch_up();
        let restored = self.c.restore(&backup);
        self.must_write(restored, "a restored cluster takes no write");
        self.must_read(restored);
        self.c.run_until_watches_catch_up();
    }

    /// Checks that the number of running containers equals the desired number of pods.
    pub(super) fn check_containers(&mut self) {
        let deployments = self.c.list("deployments");
        let desired: u64 = deployments
            .iter()
            .map(|deployment| deployment["spec"]["replicas"].as_u64().unwrap_or_default())
            .sum();
        let nodes = self.c.running_nodes();
        let running: usize = nodes
            .iter()
            .map(|node| self.c.running_containers(node))
            .sum();
        let pods = self.c.show("pods");
        let containers = self.c.show_containers();
        assert_eq!(
            running as u64, desired,
            "a container of no pod runs, or a pod has none:\n{pods}\n{containers}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seeds::Plan;

    #[test]
    fn a_member_may_be_removed_before_it_has_received_anything() {
        let plan = Plan::steady(1);
        let mut run = Run::begin(&plan);
        let new = run.c.start_joining();
        run.removed.push(new);
        run.repeat_membership_requests();
        assert!(!run.c.running_members().contains(&new));
    }
}
