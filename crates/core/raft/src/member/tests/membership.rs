//! Membership changes: learners, joint consensus and removals.

use super::*;

#[test]
fn one_voter_and_two_learners_become_three_voters_at_once() {
    let mut group = Group::new(1);
    let first = MemberId(1);
    group.step(first, Input::Tick);
    group.propose(1, "a");
    for (number, id) in [(2, 2), (3, 3)] {
        let id = group.newcomer(id);
        group.change(number, &[(id.0, MemberKind::Learner)]);
        group.run_until(|group| group.applied(id) == ["a"]);
        assert_eq!(group.members[&id].status().role, Role::Learner);
    }
    group.propose(4, "b");
    group.run_until(|group| group.outcomes.contains(&(ProposalId(4), true)));
    let lags: Vec<u64> = group.members[&first]
        .status()
        .peers
        .iter()
        .map(|peer| peer.lag)
        .collect();
    assert_eq!(lags, [0, 0]);
    group.change(5, &[(2, MemberKind::Voter), (3, MemberKind::Voter)]);
    group.run_until(|group| (1..=3).all(|id| group.membership(MemberId(id)) == "voters 1 2 3"));
    let joint = group
        .trace
        .iter()
        .filter(|line| line.contains("outgoing: [MemberId(1)]"))
        .count();
    assert_eq!(joint, 3, "each member went through the joint group");
    group.down.push(first);
    group.run_until(|group| group.leader().is_some());
    group.propose(6, "c");
    group.run_until(|group| group.outcomes.contains(&(ProposalId(6), true)));
}

#[test]
fn learners_neither_lead_nor_count() {
    let mut group = Group::new(1);
    group.step(MemberId(1), Input::Tick);
    for id in [2, 3] {
        group.newcomer(id);
        group.change(id, &[(id, MemberKind::Learner)]);
        group.run_until(|group| {
            group.members[&MemberId(id)]
                .membership()
                .learners
                .contains(&MemberId(id))
        });
    }
    group.down = vec![MemberId(2), MemberId(3)];
    group.propose(4, "alone");
    assert_eq!(group.outcomes.last(), Some(&(ProposalId(4), true)));
    group.down = vec![MemberId(1)];
    group.pass(1_000);
    assert_eq!(group.leader(), None);
    group.restart(MemberId(1), 7);
    group.down = vec![MemberId(2), MemberId(3)];
    let before = group.now;
    group.run_until(|group| group.leader() == Some(MemberId(1)));
    assert!(
        group.now.mono.saturating_since(before.mono) < Duration::from_millis(50),
        "there is nobody to wait for"
    );
}

#[test]
fn a_removed_member_knows_it_and_disturbs_nobody() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let gone = (1..=3).map(MemberId).find(|id| *id != leader).unwrap();
    group.change(1, &[(gone.0, MemberKind::Outside)]);
    group.run_until(|group| group.members[&gone].membership().kind_of(gone) == MemberKind::Outside);
    assert_eq!(group.members[&gone].status().role, Role::Outside);
    let term = group.members[&leader].term();
    group.pass(1_000);
    assert_eq!(
        (group.leader(), group.members[&leader].term()),
        (Some(leader), term)
    );
    group.propose(2, "b");
    assert_eq!(
        group.outcomes,
        [(ProposalId(1), true), (ProposalId(2), true)]
    );
}

#[test]
fn changes_that_would_break_the_group_are_refused() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let other = (1..=3).map(MemberId).find(|id| *id != leader).unwrap();
    group.step(
        other,
        Input::ChangeMembership(
            ProposalId(1),
            MembershipChange::one(leader, MemberKind::Outside),
        ),
    );
    group.change(2, &[(leader.0, MemberKind::Learner)]);
    group.change(
        3,
        &[
            (1, MemberKind::Outside),
            (2, MemberKind::Outside),
            (3, MemberKind::Learner),
        ],
    );
    group.change(4, &[(other.0, MemberKind::Voter)]);
    group.down.push(other);
    group.cut = (1..=3).map(|id| (leader, MemberId(id))).collect();
    group.change(5, &[(4, MemberKind::Learner)]);
    group.change(6, &[(5, MemberKind::Learner)]);
    let names: Vec<String> = group.refused.iter().map(|why| format!("{why:?}")).collect();
    assert_eq!(
        names,
        ["NotLeader", "Leader", "NoVoter", "Nothing", "UnderWay"]
    );
}

#[test]
fn a_new_leader_completes_a_change_that_another_began() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let old = group.leader().unwrap();
    let others: Vec<MemberId> = (1..=3).map(MemberId).filter(|id| *id != old).collect();
    // The entry that begins the change reaches all members, but the leader fails before it learns
    // this.
    group.stuck = Some(others[0]);
    group.down.push(others[1]);
    group.change(1, &[(others[1].0, MemberKind::Outside)]);
    let unconfirmed = group.unconfirmed.take().unwrap();
    group.stuck = None;
    group.down = vec![old];
    group.step(others[0], Input::Persisted(unconfirmed));
    group.run_until(|group| group.leader().is_some_and(|leader| leader == others[0]));
    group.down.clear();
    group.run_until(|group| {
        group.membership(others[0]) == group.membership(old) && group.leader().is_some()
    });
    group.run_until(|group| !group.membership(others[0]).contains("outgoing"));
    assert!(
        !group.members[&others[0]]
            .membership()
            .voters
            .contains(&others[1])
    );
}

#[test]
fn a_leaving_leader_lets_another_complete_the_change() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let old = group.leader().unwrap();
    let others: Vec<MemberId> = (1..=3).map(MemberId).filter(|id| *id != old).collect();
    let leaving = others[0];
    // The change reaches only the departing member, which then becomes the leader.
    group.stuck = Some(leaving);
    group.down.push(others[1]);
    group.change(1, &[(leaving.0, MemberKind::Outside)]);
    let unconfirmed = group.unconfirmed.take().unwrap();
    group.stuck = None;
    group.down = vec![old];
    group.step(leaving, Input::Persisted(unconfirmed));
    group.run_until(|group| group.leaders.values().any(|leader| *leader == leaving));
    group.down.clear();
    group.run_until(|group| {
        group.members[&leaving].membership().kind_of(leaving) == MemberKind::Outside
    });
    group.run_until(|group| group.leader().is_some_and(|leader| leader != leaving));
    group.propose(2, "b");
    group.run_until(|group| group.outcomes.contains(&(ProposalId(2), true)));
}

/// The founder of a group of three voters loses power. If it forgot that the change was committed,
/// it would lead alone.
#[test]
fn a_member_that_decided_alone_once_does_not_do_so_again_after_a_restart() {
    let mut group = Group::new(1);
    let first = MemberId(1);
    group.step(first, Input::Tick);
    for id in [2, 3] {
        group.newcomer(id);
        group.change(id, &[(id, MemberKind::Learner)]);
    }
    group.change(4, &[(2, MemberKind::Voter), (3, MemberKind::Voter)]);
    group.run_until(|group| (1..=3).all(|id| group.membership(MemberId(id)) == "voters 1 2 3"));
    group.down = vec![MemberId(2), MemberId(3)];
    group.restart(first, 9);
    group.pass(500);
    assert_eq!(group.leader(), None);
}

#[test]
fn the_last_voter_leads_after_a_restart_without_the_member_that_gave_up_its_vote() {
    let mut group = Group::new(2);
    group.run_until(|group| group.leader().is_some());
    let last = group.leader().unwrap();
    let other = (1..=2).map(MemberId).find(|id| *id != last).unwrap();
    group.change(1, &[(other.0, MemberKind::Learner)]);
    group.run_until(|group| group.members[&last].membership().is_decided_by(last));

    group.down = vec![other];
    group.restart(last, 9);
    group.run_until(|group| group.leader() == Some(last));
}
