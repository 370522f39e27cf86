//! Linearizable reads.

use super::*;

#[test]
fn a_single_member_reads_at_once_when_it_leads() {
    let mut group = Group::new(1);
    let id = MemberId(1);
    group.stuck = Some(id);
    group.step(id, Input::Tick);
    group.step(id, Input::ReadIndex(ReadId(1)));
    assert_eq!(group.readable, [], "nothing of its term is durable yet");
    let unconfirmed = group.unconfirmed.take().unwrap();
    group.step(id, Input::Persisted(unconfirmed));
    assert_eq!(group.readable, [ReadId(1)]);
    group.step(id, Input::ReadIndex(ReadId(2)));
    assert_eq!(group.readable, [ReadId(1), ReadId(2)]);
}

#[test]
fn a_read_sees_what_was_committed_before_it_on_whichever_member() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    group.step(
        leader,
        Input::Propose(ProposalId(1), Bytes::from_static(b"a")),
    );
    let follower = (1..=3).map(MemberId).find(|id| *id != leader).unwrap();
    group.step(follower, Input::ReadIndex(ReadId(1)));
    group.step(leader, Input::ReadIndex(ReadId(2)));
    group.run_until(|group| group.readable.len() == 2);
    assert_eq!(group.applied(follower), ["a"]);
}

#[test]
fn a_leader_without_a_majority_serves_no_read() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let others: Vec<MemberId> = (1..=3).map(MemberId).filter(|id| *id != leader).collect();
    group.down.clone_from(&others);
    group.step(leader, Input::ReadIndex(ReadId(1)));
    for _ in 0..500 {
        group.now = group.now.after(Duration::from_millis(10));
        group.step(leader, Input::Tick);
    }
    assert_eq!(group.readable, []);
    assert!(
        !group.members[&leader].is_leader(),
        "it has heard of nobody"
    );
    group.down.clear();
    group.run_until(|group| group.readable == [ReadId(1)]);
}
