//! Saving, sending and installing snapshots.

use super::*;

#[test]
fn a_restarted_member_applies_its_log_again_behind_its_snapshot() {
    let mut group = Group::new(1);
    let id = MemberId(1);
    group.step(id, Input::Tick);
    for (number, data) in ["a", "b", "c"].into_iter().enumerate() {
        group.step(
            id,
            Input::Propose(
                ProposalId(number as u64),
                Bytes::copy_from_slice(data.as_bytes()),
            ),
        );
    }
    assert_eq!(group.applied(id), ["a", "b", "c"]);
    group.step(id, Input::SnapshotSaved { index: 4, term: 2 });
    let restored = group.disks[&id].clone();
    assert_eq!(restored.snapshot.mark, SnapshotMark { index: 4, term: 2 });
    assert_eq!(restored.snapshot.membership, Membership::of_voters(&[id]));
    group.restart(id, 9);
    group.step(id, Input::Tick);
    assert_eq!(group.applied(id), ["c"], "a and b are in the snapshot");
    assert_eq!(group.members[&id].term(), 3);
}

#[test]
fn a_learner_catches_up_by_a_snapshot_and_keeps_it() {
    let mut group = Group::new(1);
    let first = MemberId(1);
    let second = group.newcomer(2);
    group.step(first, Input::Tick);
    for number in 0..TAIL_ENTRIES + 10 {
        group.propose(number, &format!("{number}"));
    }
    group.save(first);
    group.propose(5_000, "behind the snapshot");
    group.change(5_001, &[(2, MemberKind::Learner)]);
    group.run_until(|group| group.wanted == Some(first));
    assert_eq!(
        group.snapshots_sent, 0,
        "the last snapshot does not know the new member"
    );
    group.save(first);
    group.run_until(|group| group.applied(second) == group.applied(first));
    assert_eq!(group.snapshots_sent, 1);
    assert_eq!(group.membership(second), "voters 1, learners 2");
    let disk = &group.disks[&second];
    assert_eq!(
        (disk.base, disk.snapshot.mark),
        (disk.snapshot.mark, group.disks[&first].snapshot.mark)
    );
    group.restart(second, 5);
    group.propose(5_002, "after its restart");
    group.run_until(|group| group.applied(second) == group.applied(first));
    assert_eq!(group.snapshots_sent, 1, "the log is enough");
}

#[test]
fn the_tail_behind_a_snapshot_is_limited_in_bytes() {
    let mut group = Group::new(1);
    let member = MemberId(1);
    group.step(member, Input::Tick);
    for number in 0..6 {
        group.propose(number, &"x".repeat(io::TAIL_BYTES_MAX / 4));
    }
    group.save(member);
    assert_eq!(group.disks[&member].entries.len(), 4);
    assert_eq!(group.members[&member].log_bytes(), io::TAIL_BYTES_MAX);
}

#[test]
fn a_snapshot_that_did_not_arrive_is_sent_again() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let late = (1..=3).map(MemberId).find(|id| *id != leader).unwrap();
    group.down.push(late);
    for number in 0..TAIL_ENTRIES + 10 {
        group.propose(number, "x");
    }
    group.save(leader);
    // The member comes up and goes down again before the snapshot is sent.
    group.down.clear();
    group.run_until(|group| group.snapshots_sent == 1);
    group.run_until(|group| group.applied(late) == group.applied(leader));
}

#[test]
fn a_partial_snapshot_is_not_installed() {
    let mut group = Group::new(1);
    group.step(MemberId(1), Input::Tick);
    group.propose(1, "a");
    group.save(MemberId(1));
    let mut member = Member::new(
        group.now,
        Config::joining(MemberId(2)),
        None,
        Rng::seeded(2),
    );
    let mut descriptor = eraftpb::Message::default();
    descriptor.set_msg_type(MessageType::MsgSnapshot);
    descriptor.from = 1;
    descriptor.to = 2;
    descriptor.term = 2;
    let metadata = descriptor.mut_snapshot().mut_metadata();
    metadata.index = 3;
    metadata.term = 2;
    let membership = Membership {
        learners: vec![MemberId(2)],
        ..Membership::of_voters(&[MemberId(1)])
    };
    metadata.set_conf_state(membership.to_raft());
    let message = Message(descriptor);
    assert!(
        member
            .step(group.now, Input::Message(MemberId(1), message.clone()))
            .is_empty(),
        "only the descriptor came"
    );
    let outputs = member.step(group.now, Input::Snapshot(MemberId(1), message));
    let installed = outputs
        .iter()
        .position(|output| matches!(output, Output::Install { .. }))
        .unwrap();
    let Output::Persist(id, batch) = &outputs[installed + 1] else {
        panic!("unexpected {outputs:?}")
    };
    assert!(batch.restart && batch.hard_state.is_some_and(|state| state.commit == 3));
    assert_eq!(
        batch.snapshot.as_ref().map(|pointer| &pointer.membership),
        Some(&membership)
    );
    let held =
        |output: &&Output| matches!(output, Output::Send { after, .. } if *after == Some(*id));
    assert_eq!(
        outputs.iter().filter(held).count(),
        1,
        "the acknowledgement waits for the disk"
    );
}

#[test]
fn a_proposal_covered_by_a_snapshot_has_an_unknown_outcome() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let old = group.leader().unwrap();
    group.cut = (1..=3).map(|other| (old, MemberId(other))).collect();
    group.propose(1, "nobody knows");
    group.run_until(|group| group.leader().is_some_and(|leader| leader != old));
    for number in 2..TAIL_ENTRIES + 10 {
        group.propose(number, "x");
    }
    let new = group.leader().unwrap();
    group.save(new);
    group.cut.clear();
    group.run_until(|group| group.applied(old) == group.applied(new));
    assert_eq!(group.unknown, [ProposalId(1)]);
}
