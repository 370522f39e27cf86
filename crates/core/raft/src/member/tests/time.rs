//! Tests of members' timers: wake-ups, timeouts and campaigns.

use super::*;

#[test]
fn a_leader_that_is_gone_is_replaced_within_a_few_heartbeats() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let old = group.leader().unwrap();
    group.pass(10);
    group.down.push(old);
    for id in [1, 2, 3].map(MemberId).into_iter().filter(|id| *id != old) {
        group.step(id, Input::Gone(old));
    }
    // Wait for two 100 ms heartbeats and a round of messages. The shortest election timeout is 600
    // ms.
    group.pass(21);
    assert!(group.leader().is_some_and(|leader| leader != old));
}

#[test]
fn a_false_report_that_the_leader_is_gone_does_not_depose_it() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    let term = group.members[&leader].term();
    let other = [1, 2, 3]
        .map(MemberId)
        .into_iter()
        .find(|id| *id != leader)
        .unwrap();
    group.step(other, Input::Gone(leader));
    group.pass(300);
    assert_eq!(
        group.leader(),
        Some(leader),
        "the third member hears it and grants no vote"
    );
    assert_eq!(group.members[&leader].term(), term);
}

#[test]
fn members_wake_for_what_is_due_and_for_nothing_else() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.pass(100);
    let leader = group.leader().unwrap();
    let mut woken = BTreeMap::<MemberId, u32>::new();
    let end = group.now.mono + Duration::from_secs(10);
    while group.now.mono < end {
        let due = |(id, member): (&MemberId, &Member)| Some((member.next_wakeup()?, *id));
        let (due, id) = group.members.iter().filter_map(due).min().unwrap();
        group.now = group.now.after(due.saturating_since(group.now.mono));
        *woken.entry(id).or_default() += 1;
        group.step(id, Input::Tick);
    }
    assert_eq!(group.leader(), Some(leader), "nobody falls silent");
    assert_eq!(
        woken,
        BTreeMap::from([(leader, woken[&leader])]),
        "who hears its leader has nothing to wake for"
    );
    assert!(
        (99..=101).contains(&woken[&leader]),
        "once a heartbeat: {woken:?}"
    );
}

#[test]
fn a_paused_follower_waits_for_the_leader_before_it_campaigns() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.pass(10);
    let leader = group.leader().unwrap();
    let term = group.members[&leader].term();
    let still = [1, 2, 3]
        .map(MemberId)
        .into_iter()
        .find(|id| *id != leader)
        .unwrap();
    for _ in 0..20 {
        // The member sleeps for a second while the leader's messages queue up.
        for _ in 0..100 {
            group.now = group.now.after(Duration::from_millis(10));
            for id in [1, 2, 3]
                .map(MemberId)
                .into_iter()
                .filter(|id| *id != still)
            {
                group.cut = vec![(leader, still)];
                group.step(id, Input::Tick);
            }
        }
        group.cut.clear();
        let heartbeat = group.members[&leader].next_wakeup().unwrap();
        group.now = group.now.after(heartbeat.saturating_since(group.now.mono));
        group.step(leader, Input::Tick);
        group.step(still, Input::Tick);
        assert_eq!(group.members[&still].leader(), Some(leader));
    }
    assert_eq!(group.members[&leader].term(), term);
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_and_catches_up_when_it_answers_again() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    group.pass(10);
    let old = group.leader().unwrap();
    group.stuck = Some(old);
    group.propose(1, "a");
    group.pass(200);
    assert_eq!(group.leader(), Some(old), "a slow disk is no reason yet");
    group.run_until(|group| group.leader().is_some_and(|leader| leader != old));
    group.propose(2, "b");
    let others = [1, 2, 3].map(MemberId).into_iter().filter(|id| *id != old);
    for other in others {
        group.run_until(|group| group.applied(other) == ["a", "b"]);
    }
    assert!(
        group.applied(old).is_empty(),
        "nothing that is not durable here"
    );
    group.stuck = None;
    let unconfirmed = group.unconfirmed.take().unwrap();
    group.step(old, Input::Persisted(unconfirmed));
    group.run_until(|group| group.applied(old) == ["a", "b"]);
}

#[test]
fn a_leader_whose_disk_hangs_keeps_its_lead_where_nobody_could_decide_without_it() {
    let mut group = Group::new(2);
    group.run_until(|group| group.leader().is_some());
    group.pass(10);
    let leader = group.leader().unwrap();
    group.stuck = Some(leader);
    group.propose(1, "a");
    group.pass(1_000);
    assert_eq!(group.leader(), Some(leader), "reads need no disk");
}

/// A group with the short timeouts whose leader needs its only follower. Returns the leader first.
fn pair() -> (Group, MemberId, MemberId) {
    let mut group = Group::new(2);
    for (id, member) in &mut group.members {
        *member = Member::new(
            group.now,
            member.config.clone().lan(),
            None,
            Rng::seeded(id.0),
        );
    }
    group.run_until(|group| group.leader().is_some());
    group.pass(10);
    let leader = group.leader().unwrap();
    (group, leader, MemberId(3 - leader.0))
}

#[test]
fn a_slow_sync_of_a_follower_stops_neither_the_lead_nor_reads() {
    let (mut group, leader, follower) = pair();
    group.stuck = Some(follower);
    group.propose(1, "a");
    group.pass(200);
    group.step(leader, Input::ReadIndex(ReadId(1)));
    assert_eq!(group.readable, [ReadId(1)]);
    assert!(
        group.applied(leader).is_empty(),
        "the entry still waits for the disk"
    );
    group.run_until(|group| group.leader().is_none());
}

#[test]
fn a_leader_outlasts_a_short_pause_of_its_follower_but_no_long_one() {
    let (mut group, leader, follower) = pair();
    group.down.push(follower);
    group.pass(50);
    assert_eq!(group.leader(), Some(leader));
    group.pass(80);
    assert_eq!(group.leader(), None);
}

#[test]
fn a_leader_does_not_count_its_own_pause_as_silence_of_the_others() {
    let mut group = Group::new(3);
    group.run_until(|group| group.leader().is_some());
    let leader = group.leader().unwrap();
    for _ in 0..10 {
        group.now = group.now.after(Duration::from_millis(1100));
        group.step(leader, Input::Tick);
        assert_eq!(group.leader(), Some(leader));
    }
}

#[test]
fn a_follower_may_learn_of_its_leaders_exit_just_before_the_longest_timeout() {
    let (mut group, leader, follower) = pair();
    group.down.push(leader);
    let member = group.members.get_mut(&follower).unwrap();
    member.node.raft.election_elapsed = member.config.election_ticks().1 - 1;
    group.step(follower, Input::Gone(leader));
    group.run_until(|group| group.members[&follower].leader().is_none());
}

#[test]
fn a_leader_is_replaced_although_a_vote_takes_longer_than_the_election_timeout() {
    for millis in [700, 1500] {
        let mut group = Group::new(3);
        group.run_until(|group| group.leader().is_some());
        group.down.extend(group.leader());
        group.disk_time = Duration::from_millis(millis);
        group.run_until(|group| group.leader().is_some());
        let leader = group.leader().unwrap();
        group.propose(1, "a");
        group.run_until(|group| group.applied(leader) == ["a"]);
        assert!(group.now.mono < Instant::ZERO + Duration::from_secs(25));
    }
}
