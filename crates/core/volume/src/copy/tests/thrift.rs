//! Tests of the messages and syncs that commits save.

use super::*;

/// A group whose third copy has not acknowledged the last commit, and will with the next append.
fn with_outpaced_copy() -> (Group, SessionId) {
    let (mut group, session) = Group::with_file();
    group.disks[2].is_unconfirmed = true;
    group.commit(session, 0, 0);
    group.disks[2].is_unconfirmed = false;
    (group, session)
}

#[test]
fn a_commit_takes_one_round_trip_to_each_copy_and_a_heartbeat_announces_it() {
    let (mut group, session) = Group::with_file();
    group.sent.clear();
    group.commit(session, 0, 1);
    assert_eq!(group.sent.len(), 4);
    group.advance(1);
    assert_eq!(group.version(2), group.version(0));
}

#[test]
fn a_copy_that_the_majority_has_outpaced_gets_several_commits_in_one_write() {
    let (mut group, session) = with_outpaced_copy();
    let before = group.disks[2].log_writes;
    for value in 1..=5 {
        group.commit(session, 0, value);
        assert_eq!(group.disks[1].log.entries, group.disks[0].log.entries);
    }
    let end = group.now.mono + Duration::from_millis(10);
    while group.tick(end) {}
    assert_eq!(group.disks[2].log_writes - before, 1);
    assert_eq!(group.disks[2].log.entries, group.disks[0].log.entries);
}

#[test]
fn only_one_commit_waits_for_the_outpaced_copy_when_the_faster_one_hangs() {
    let (mut group, session) = with_outpaced_copy();
    group.disks[1].is_stuck = true;
    let started = group.now;
    for value in 1..=5 {
        group.commit(session, 0, value);
        assert_eq!(group.disks[2].log.entries, group.disks[0].log.entries);
    }
    assert_eq!(group.now, started.after(Duration::from_millis(10)));
}
