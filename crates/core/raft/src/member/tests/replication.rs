//! Proposing, committing and applying entries.

use super::*;

#[test]
fn three_members_agree_and_outlive_their_leader() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let old = group.leader().unwrap();
    group.step(old, Input::Propose(ProposalId(1), Bytes::from_static(b"a")));
    group.run_until(|group| (1..=3).all(|id| group.applied(MemberId(id)) == ["a"]));
    group.down.push(old);
    group.run_until(|group| group.leader().is_some());
    let new = group.leader().unwrap();
    assert_ne!(old, new);
    group.step(new, Input::Propose(ProposalId(2), Bytes::from_static(b"b")));
    group.run_until(|group| group.applied(new) == ["a", "b"]);
    group.down.clear();
    group.run_until(|group| group.applied(old) == ["a", "b"]);
    assert_eq!(
        group.outcomes,
        [(ProposalId(1), true), (ProposalId(2), true)]
    );
}

#[test]
fn a_non_leader_drops_proposals() {
    let mut group = Group::new(3);
    group.step(
        MemberId(1),
        Input::Propose(ProposalId(1), Bytes::from_static(b"a")),
    );
    assert_eq!(group.outcomes, [(ProposalId(1), false)]);
}

#[test]
fn the_same_seeds_give_the_same_run() {
    let run = || {
        let mut group = Group::new(3);
        for round in 0..5 {
            group.run_until(|group| group.leader().is_some());
            let leader = group.leader().unwrap();
            group.step(
                leader,
                Input::Propose(ProposalId(round), Bytes::from_static(b"a")),
            );
            group.down = vec![leader];
        }
        group.trace
    };
    let first = run();
    for _ in 0..5 {
        assert_eq!(run(), first);
    }
}

#[test]
fn a_minority_cannot_commit_and_what_it_took_is_dropped() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let old = group.leader().unwrap();
    let others: Vec<MemberId> = (1..=3).map(MemberId).filter(|id| *id != old).collect();
    group.cut = others.iter().map(|other| (old, *other)).collect();
    group.step(
        old,
        Input::Propose(ProposalId(1), Bytes::from_static(b"lost")),
    );
    assert_eq!(group.appended.len(), 1);
    group.run_until(|group| others.contains(&group.leader().unwrap_or(old)));
    group.propose(2, "kept");
    group.run_until(|group| others.iter().all(|id| group.applied(*id) == ["kept"]));
    assert_eq!(
        (group.applied(old).len(), group.outcomes.as_slice()),
        (0, [(ProposalId(2), true)].as_slice())
    );
    group.cut.clear();
    group.run_until(|group| group.applied(old) == ["kept"]);
    assert_eq!(
        group.outcomes,
        [(ProposalId(2), true), (ProposalId(1), false)]
    );
}

#[test]
fn a_proposal_is_applied_at_its_reported_index() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.propose(1, "a");
    let (_, term, index) = group.appended[0];
    group.run_until(|group| group.outcomes == [(ProposalId(1), true)]);
    assert_eq!(group.agreed[&index], (term, "a".into()));
}

#[test]
fn a_member_that_restarts_alone_applies_the_last_entry_of_an_idle_group() {
    for id in (1..=3).map(MemberId) {
        let mut group = Group::new(3);
        group.run_until(|group| group.leader().is_some());
        group.propose(1, "last");
        group.pass(100);
        group.down = (1..=3).map(MemberId).filter(|other| *other != id).collect();
        group.restart(id, 1);
        group.pass(1);
        assert_eq!(group.applied(id), ["last"], "{id:?}");
    }
}

#[test]
fn a_member_writes_once_for_each_entry_and_once_more_when_the_entries_end() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.trace.clear();
    for number in 0..20 {
        group.propose(number, "a");
        group.pass(30);
    }
    let writes = |group: &Group| {
        let outputs = group.trace.iter();
        outputs.filter(|line| line.contains(" Persist(")).count()
    };
    assert_eq!(writes(&group), 3 * 20);
    group.pass(1000);
    assert_eq!(writes(&group), 3 * 21);
}

/// A member that was put back reaches a later term if the leader hands over to it.
#[test]
fn a_heartbeat_of_an_earlier_term_proves_that_acknowledged_entries_were_forgotten() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.propose(1, "a");
    group.pass(100);
    let member = &group.members[&MemberId(1)];
    let mismatch = |commit| {
        let mut heartbeat = raft::eraftpb::Message::default();
        heartbeat.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
        heartbeat.term = member.term() - 1;
        heartbeat.commit = commit;
        member.mismatch(&crate::Message(heartbeat))
    };
    let last = member.node.raft.raft_log.last_index();
    assert_eq!(mismatch(last), None);
    assert_eq!(mismatch(last + 1), Some(crate::LogMismatch::Forgotten));
}

#[test]
fn a_heartbeat_of_an_earlier_term_proves_that_a_replaced_entry_has_come_back() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    // Without its followers, the leader keeps an entry that is not committed.
    group.down = (1..=3).map(MemberId).filter(|id| *id != leader).collect();
    group.propose(1, "a");
    let member = group.members.get_mut(&leader).unwrap();
    let written_in = member.term();
    member.node.raft.become_follower(written_in + 2, 0);
    let mismatch = |log_term| {
        let mut heartbeat = raft::eraftpb::Message::default();
        heartbeat.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
        heartbeat.term = written_in + 1;
        heartbeat.commit = member.node.raft.raft_log.last_index();
        heartbeat.log_term = log_term;
        member.mismatch(&crate::Message(heartbeat))
    };
    assert_eq!(mismatch(written_in), None);
    assert_eq!(
        mismatch(written_in + 1),
        Some(crate::LogMismatch::Forgotten)
    );
}
