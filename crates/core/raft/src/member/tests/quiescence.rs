//! Idle groups that stop their heartbeats, and what wakes them.

use super::*;

/// A group that has been idle for long enough to quiesce.
fn quiescent(size: u64) -> Group {
    let mut group = Group::new(size);
    for member in group.members.values_mut() {
        member.config.quiesce = true;
    }
    group.run_until(Group::needs_no_timer);
    group
}

impl Group {
    fn running(&self) -> impl Iterator<Item = (&MemberId, &Member)> {
        self.members
            .iter()
            .filter(|(id, _)| !self.down.contains(id))
    }

    fn needs_no_timer(&self) -> bool {
        self.running()
            .all(|(_, member)| member.next_wakeup().is_none())
    }

    fn report_links(&mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.step(id, Input::LinksChanged);
        }
    }

    fn follower(&self) -> MemberId {
        *self
            .running()
            .find(|(_, member)| !member.is_leader())
            .unwrap()
            .0
    }

    fn delivers(&self, from: MemberId, to: MemberId) -> bool {
        !self.down.contains(&from)
            && !self.down.contains(&to)
            && !self.one_way.contains(&(from, to))
    }
}

#[test]
fn an_idle_group_sends_nothing_and_works_again_at_once() {
    let mut group = quiescent(3);
    let leader = group.leader();
    let sent = group.trace.len();
    group.pass(1_000);
    assert_eq!(group.trace.len(), sent);
    group.propose(1, "a");
    group.step(group.follower(), Input::ReadIndex(ReadId(1)));
    assert!(
        (1..=3).all(|id| group.applied(MemberId(id)) == ["a"]) && group.readable == [ReadId(1)]
    );
    group.pass(11);
    assert!(group.needs_no_timer() && group.leader() == leader);
}

#[test]
fn a_quiescent_leader_that_is_cut_off_is_replaced_within_the_election_timeouts() {
    let mut group = quiescent(3);
    let old = group.leader().unwrap();
    group.cut = (1..=3).map(|id| (old, MemberId(id))).collect();
    group.report_links();
    group.pass(59);
    assert!(
        group
            .running()
            .all(|(id, member)| *id == old || member.leader() == Some(old))
    );
    group.pass(62);
    assert!(!group.members[&old].is_leader() && group.leader().is_some());
}

#[test]
fn followers_miss_a_quiescent_leader_that_gives_up() {
    let mut group = quiescent(3);
    group.step(group.leader().unwrap(), Input::GiveUpLead);
    assert!(group.running().all(|(_, member)| !member.is_quiescent()));
}

#[test]
fn a_group_quiesces_without_a_dead_member_and_brings_it_up_to_date_later() {
    let mut group = quiescent(3);
    let dead = group.follower();
    group.down.push(dead);
    group.report_links();
    group.propose(1, "a");
    group.run_until(Group::needs_no_timer);
    group.down.clear();
    group.report_links();
    group.pass(11);
    assert_eq!(group.applied(dead), ["a"]);
}

#[test]
fn under_random_faults_a_member_is_quiescent_only_while_heartbeats_would_change_nothing() {
    let mut quiescent_steps = 0;
    for seed in 0..20 {
        let size = 3 + seed % 2 * 2;
        let mut rng = Rng::seeded(seed);
        let mut group = quiescent(size);
        for round in 0..30 {
            let [one, other] = [(); 2].map(|()| MemberId(1 + rng.below(size)));
            let action = rng.below(9);
            match action {
                0 => group.one_way.push((one, other)),
                1 => group.down = vec![one],
                2 => (group.down, group.one_way) = Default::default(),
                3 => group.step(one, Input::TransferLead(other)),
                4 => group.step(one, Input::GiveUpLead),
                5 => group.step(one, Input::HandOver),
                _ => group.step(
                    one,
                    Input::Propose(ProposalId(round), Bytes::from_static(b"a")),
                ),
            }
            if action <= 2 {
                group.report_links();
            }
            for _ in 0..rng.below(400) {
                group.pass(1);
                for (id, member) in group.running().filter(|(_, member)| member.is_quiescent()) {
                    quiescent_steps += 1;
                    let leader = member.leader().unwrap();
                    let answers = |peer: &&MemberId| {
                        group.delivers(leader, **peer) && group.delivers(**peer, leader)
                    };
                    let majority = group
                        .members
                        .keys()
                        .filter(|peer| **peer == leader || answers(peer))
                        .count() as u64;
                    let leading = &group.members[&leader];
                    let is_led = leading.is_leader()
                        && leading.is_quiescent()
                        && leading.term() == member.term();
                    assert!(
                        is_led && majority > size / 2,
                        "seed {seed}, round {round}: {member:?}, {leading:?}"
                    );
                    assert!(
                        *id == leader || group.delivers(leader, *id),
                        "seed {seed}, round {round}"
                    );
                }
            }
            group.trace.clear();
        }
        (group.down, group.one_way) = Default::default();
        group.report_links();
        group.run_until(Group::needs_no_timer);
        assert!(
            group
                .members
                .keys()
                .all(|id| group.applied(*id) == group.applied(MemberId(1))),
            "seed {seed}"
        );
    }
    assert!(quiescent_steps > 10_000, "{quiescent_steps}");
}
