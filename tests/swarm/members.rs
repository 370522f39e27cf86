//! The guarantees of a multi-member cluster, even when some members are down.

use std::time::Duration;

use coracle_api::{Method, Request, UserInfo};
use coracle_swarm::Side::{All, One};
use coracle_swarm::{
    Class, LinkSpeed, MemberId, NetworkConditions, Outcome, Role, TestCluster, Wants, Who,
};
use serde_json::json;

use crate::{ready_pods, secs};

#[track_caller]
fn put(c: &mut TestCluster, register: &str, value: u64) {
    let outcome = c.put(register, value);
    assert!(
        matches!(outcome, Outcome::Acknowledged(_)),
        "{register}={value}: {outcome:?}"
    );
}

#[test]
fn any_member_serves_reads_and_takes_writes() {
    let mut c = TestCluster::members(3).seed(1).build();
    for (value, member) in (1..).zip(c.member_ids()) {
        let ticket = c.via(member).put("a", value);
        assert!(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
        for reader in c.member_ids() {
            assert_eq!(
                c.read(reader, "a"),
                Some(value),
                "written through {member:?}, read through {reader:?}"
            );
        }
    }
    c.run_until_members_agree();
    c.history().check_linearizable();
}

#[test]
fn a_leader_cut_off_from_the_majority_loses_its_lead_and_no_acknowledged_write() {
    let mut c = TestCluster::members(3).seed(1).build();
    put(&mut c, "a", 1);
    let old = c.who(Who::Leader);
    c.cut(old, All);
    let lost = c.via(old).put("a", 2);
    c.run_until(|c| c.leader_of(All - old).is_some());
    let other = c.leader_of(All - old).unwrap();
    let ticket = c.via(other).put("b", 3);
    assert!(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
    assert_eq!(c.wait(lost), Outcome::Unknown);
    c.heal();
    c.run_until_members_agree();
    // The partitioned leader's entry is lost with its leadership. Its client was told that there is
    // no quorum, so the write never reaches the next leader.
    assert_eq!((c.read(old, "a"), c.read(old, "b")), (Some(1), Some(3)));
    c.history().check_linearizable();
}

#[test]
fn a_member_without_the_majority_answers_no_read() {
    let mut c = TestCluster::members(3).seed(2).build();
    put(&mut c, "a", 1);
    let alone = c.who(Who::Follower);
    c.cut(alone, All);
    let read = c.via(alone).read("a");
    put(&mut c, "a", 2);
    assert!(
        matches!(c.wait(read), Outcome::Refused(status) if status.message.starts_with("no majority"))
    );
    c.heal();
    c.run_until_members_agree();
    assert_eq!(c.read(alone, "a"), Some(2));
}

#[test]
fn a_read_that_overtakes_the_first_read_of_a_starting_member_sees_the_state() {
    let mut c = TestCluster::members(3).build();
    put(&mut c, "a", 1);
    c.set_network(NetworkConditions {
        delay: Duration::from_millis(40),
        ..NetworkConditions::default()
    });
    // The member's own read expires after ten seconds, and is then repeated behind the client's.
    for stall in (9_800..10_000).step_by(20).map(Duration::from_millis) {
        let member = c.who(Who::Follower);
        c.crash(member);
        c.restart(member);
        c.advance(Duration::from_millis(1));
        c.pause(member, stall);
        c.advance(stall);
        assert_eq!(c.read(member, "a"), Some(1), "after {stall:?}");
    }
}

#[test]
fn the_test_client_repeats_an_apply_that_got_no_answer() {
    let mut c = TestCluster::members(3).build();
    c.pause(MemberId(1), secs(15));
    c.apply("configmap/a data.key=value");
    let mut records = c.history().records().iter();
    assert!(records.any(|record| record.outcome == Outcome::Unknown));
    assert!(c.get("configmap/a").is_some());
}

#[test]
fn any_member_may_die_and_writes_continue() {
    let mut c = TestCluster::members(3).seed(3).build();
    for (value, member) in (1..).zip(c.member_ids()) {
        c.crash(member);
        c.run_until(|c| c.leader_of(All - member).is_some());
        put(&mut c, "a", value);
        c.restart(member);
        c.run_until_members_agree();
        assert_eq!(c.read(member, "a"), Some(value));
    }
}

#[test]
fn all_members_die_at_once_and_nothing_acknowledged_is_lost() {
    let mut c = TestCluster::members(3).seed(4).build();
    let tickets: Vec<_> = (1..=20)
        .map(|value| {
            let member = MemberId(1 + value % 3);
            c.via(member).put(&format!("r{value}"), value)
        })
        .collect();
    let answered = |c: &TestCluster| {
        let outcomes = tickets.iter().map(|ticket| c.history().outcome(*ticket));
        outcomes
            .filter(|outcome| matches!(outcome, Outcome::Acknowledged(_)))
            .count()
    };
    for _ in 0..1000 {
        if answered(&c) >= 5 {
            break;
        }
        c.advance_events(1);
    }
    for member in c.member_ids() {
        c.crash(member);
    }
    for member in c.member_ids() {
        c.restart(member);
    }
    c.run_until_members_agree();
    let mut acknowledged = 0;
    for (value, ticket) in (1..).zip(tickets) {
        if matches!(c.history().outcome(ticket), Outcome::Acknowledged(_)) {
            acknowledged += 1;
            assert_eq!(c.read(MemberId(1), &format!("r{value}")), Some(value));
        }
    }
    assert!(
        (1..20).contains(&acknowledged),
        "{acknowledged} of 20 were acknowledged"
    );
}

#[test]
fn a_member_that_was_away_for_long_catches_up_by_a_snapshot() {
    let mut c = TestCluster::members(3)
        .seed(5)
        .snapshot_after(64 << 10)
        .build();
    let away = c.who(Who::Follower);
    c.crash(away);
    // More entries than the log keeps behind a snapshot.
    for round in 0..1300_u64 {
        put(&mut c, &format!("r{}", round % 5), round);
    }
    c.restart(away);
    c.run_until_members_agree();
    assert!(c.totals().of(Class::Snapshots) > 0, "{}", c.totals());
    assert_eq!(c.read(away, "r4"), Some(1299));
}

#[test]
fn the_third_member_makes_voters_of_the_second_and_itself() {
    let mut c = TestCluster::members(1).seed(6).build();
    put(&mut c, "a", 1);
    let second = c.join(Wants::Auto);
    c.advance(secs(60));
    let role = |c: &TestCluster, id: MemberId| {
        c.statuses()
            .iter()
            .find(|status| status.id == id)
            .unwrap()
            .role
    };
    assert_eq!(role(&c, second), Role::Learner);
    assert_eq!(c.read(second, "a"), Some(1), "a learner serves reads");
    let third = c.join(Wants::Auto);
    c.run_until(|c| role(c, second) == Role::Follower && role(c, third) == Role::Follower);
    let fourth = c.join(Wants::Auto);
    c.advance(secs(60));
    assert_eq!(role(&c, fourth), Role::Learner);
    c.crash(MemberId(1));
    c.run_until(|c| c.leader_of(All).is_some());
    put(&mut c, "a", 2);
    c.restart(MemberId(1));
    c.run_until_members_agree();
}

#[test]
fn a_removed_member_leaves_and_the_rest_continue() {
    let mut c = TestCluster::members(3).seed(7).build();
    let gone = c.who(Who::Follower);
    c.want(gone, Wants::Removed);
    c.run_until(|c| {
        c.statuses()
            .iter()
            .any(|status| status.membership.voters.len() == 2)
    });
    c.run_until(|c| !c.running_members().contains(&gone));
    put(&mut c, "a", 1);
}

/// Starts a cluster whose second and third members have joined as machines do.
fn three_joined(seed: u64) -> TestCluster {
    let mut c = TestCluster::members(1).seed(seed).build();
    c.join(Wants::Auto);
    c.join(Wants::Auto);
    c.want(MemberId(1), Wants::Voter);
    c.run_until(|c| have_voters(c, &[1, 2, 3]));
    c
}

/// Whether all running members know that exactly these vote.
fn have_voters(c: &TestCluster, voters: &[u64]) -> bool {
    let voters: Vec<MemberId> = voters.iter().copied().map(MemberId).collect();
    c.statuses()
        .iter()
        .all(|status| status.membership.voters == voters && !status.membership.is_joint())
}

#[test]
fn three_members_that_become_two_depend_only_on_the_older_one() {
    for (removed, older, younger) in [(3, 1, 2), (2, 1, 3), (1, 2, 3)] {
        let mut c = three_joined(removed);
        c.transfer_lead(MemberId(younger));
        c.want(MemberId(removed), Wants::Removed);
        c.run_until(|c| have_voters(c, &[older]));

        c.advance(secs(1));
        c.crash(MemberId(younger));
        c.crash(MemberId(older));
        c.restart(MemberId(older));
        c.run_until(|c| c.leader_of(All).is_some());
        put(&mut c, "a", 1);
    }
}

#[test]
fn the_only_voter_gives_its_vote_to_a_learner_when_it_is_removed() {
    let mut c = TestCluster::members(1).seed(7).build();
    let second = c.join(Wants::Auto);
    put(&mut c, "a", 1);
    c.want(MemberId(1), Wants::Removed);
    c.run_until(|c| c.running_members() == [second]);
    assert!(have_voters(&c, &[second.0]));
    assert_eq!(c.read(second, "a"), Some(1));
}

#[test]
fn the_last_voter_may_crash_at_any_moment_while_the_other_is_removed() {
    let (last, leaving) = (MemberId(1), MemberId(2));
    // Each run lets the change get one event further.
    for events in 0.. {
        let mut c = TestCluster::members(1).seed(7).build();
        c.join(Wants::Voter);
        c.run_until(|c| have_voters(c, &[1, 2]));
        c.request_role(last, leaving, Wants::Removed);
        c.run_until(|c| !have_voters(c, &[1, 2]));
        c.advance_events(events);
        let is_over = !c.running_members().contains(&leaving);

        c.crash(last);
        c.restart(last);
        c.run_until(|c| c.running_members() == [last] && c.leader_of(All).is_some());
        put(&mut c, "a", 1);
        if is_over {
            break;
        }
    }
}

#[test]
fn a_learner_that_is_removed_while_down_finds_out_when_it_returns() {
    let mut c = TestCluster::members(3).seed(7).build();
    let gone = c.join(Wants::Auto);
    c.advance(secs(10));
    c.crash(gone);
    c.want(gone, Wants::Removed);
    c.run_until(|c| {
        c.statuses()
            .iter()
            .all(|status| !status.membership.members().contains(&gone))
    });
    c.restart(gone);
    c.run_until_within(secs(30), |c| !c.running_members().contains(&gone));
}

#[test]
fn leadership_is_transferred_on_request() {
    let mut c = TestCluster::members(3).seed(8).build();
    let successor = c.who(Who::Follower);
    c.transfer_lead(successor);
    c.run_until(|c| c.leader_of(One(successor)).is_some());
    put(&mut c, "a", 1);
}

#[test]
fn a_paused_leader_acknowledges_nothing_that_is_lost() {
    let mut c = TestCluster::members(3).seed(9).build();
    put(&mut c, "a", 1);
    let old = c.who(Who::Leader);
    let slow = c.via(old).put("a", 2);
    c.pause(old, secs(5));
    c.run_until(|c| c.leader_of(All - old).is_some());
    let other = c.leader_of(All - old).unwrap();
    let ticket = c.via(other).put("a", 3);
    assert!(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
    c.wait(slow);
    c.run_until_members_agree();
    c.read(old, "a");
    c.history().check_linearizable();
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_leader_whose_disk_hangs_is_replaced_and_refuses_what_it_cannot_write() {
    let mut c = TestCluster::members(3).seed(13).build();
    put(&mut c, "a", 1);
    let old = c.who(Who::Leader);
    // Each write takes minutes.
    c.slow_disk(old, 1_000_000, secs(20));
    let stuck = c.via(old).put("a", 2);
    c.run_until(|c| c.leader_of(All - old).is_some());
    let other = c.leader_of(All - old).unwrap();
    let ticket = c.via(other).put("b", 3);
    assert!(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
    let refused = c.via(old).put("b", 4);
    assert!(matches!(c.wait(refused), Outcome::Refused(status) if status.code == 503));
    c.advance(secs(20));
    c.crash(old);
    assert_eq!(c.wait(stuck), Outcome::Unknown);
    c.restart(old);
    c.run_until_members_agree();
    assert_eq!((c.read(old, "a"), c.read(old, "b")), (Some(2), Some(3)));
    c.history().check_linearizable();
}

#[test]
fn a_leader_whose_clock_jumps_steps_down() {
    let mut c = TestCluster::members(3).seed(10).build();
    let old = c.who(Who::Leader);
    c.set_clock(old, secs(3600));
    c.advance(secs(5));
    put(&mut c, "a", 1);
    c.run_until_members_agree();
    assert!(c.totals().of(Class::Elections) >= 2, "{}", c.totals());
}

#[test]
fn lost_duplicated_and_delayed_messages_only_cost_time() {
    let mut c = TestCluster::members(3).seed(11).build();
    c.set_network(NetworkConditions {
        loss: 100,
        duplicates: 200,
        delay: Duration::from_millis(40),
    });
    let mut acknowledged = 0;
    for value in 1..=40 {
        let member = MemberId(1 + value % 3);
        let ticket = c.via(member).put("a", value);
        acknowledged += u64::from(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
        c.via(MemberId(1 + (value + 1) % 3)).read("a");
    }
    assert!(acknowledged > 20, "{acknowledged} of 40 were acknowledged");
    c.set_network(NetworkConditions::default());
    c.run_until_members_agree();
    c.history().check_linearizable();
}

#[test]
fn a_large_write_on_the_slowest_link_blocks_no_read_and_causes_no_election() {
    let mut c = TestCluster::members(3).seed(11).build();
    put(&mut c, "a", 1);
    let follower = c.who(Who::Follower);
    let elections = c.totals().of(Class::Elections);
    c.set_link_speed(LinkSpeed::SLOWEST);
    let path = "/api/v1/namespaces/default/configmaps";
    let large = json!({"metadata": {"name": "large"}, "data": {"a": "x".repeat(350_000)}});
    let request = Request::new(Method::Post, path, UserInfo::admin("client")).json(large);
    let ticket = c.submit_via(follower, request);
    while *c.history().outcome(ticket) == Outcome::Pending {
        let began = c.elapsed();
        assert_eq!(c.read(follower, "a"), Some(1));
        assert!(c.elapsed() < began + secs(3));
    }
    assert!(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
    assert_eq!(c.totals().of(Class::Elections), elections);
}

#[test]
fn pods_keep_running_when_the_member_of_their_node_dies() {
    let mut c = TestCluster::members(3).nodes(3).seed(12).build();
    c.apply("deployment/web replicas=3 image=v1");
    c.run_until(|c| ready_pods(c) == 3);
    let before = c.show("pods");
    let leader = c.who(Who::Leader);
    c.crash(leader);
    c.run_until(|c| c.leader_of(All).is_some());
    c.advance(secs(30));
    assert_eq!(c.show("pods"), before);
    c.apply("deployment/web replicas=5");
    c.run_until(|c| ready_pods(c) == 5);
    c.restart(leader);
    c.run_until_members_agree();
}

#[test]
fn equal_seeds_give_equal_runs_with_several_members() {
    let run = |seed| {
        let mut c = TestCluster::members(3).nodes(1).seed(seed).build();
        c.set_network(NetworkConditions {
            loss: 20,
            duplicates: 20,
            delay: Duration::from_millis(10),
        });
        let leader = c.who(Who::Leader);
        // The simulated network may lose a forwarded write, and members never resend one.
        let ticket = c.via(leader).put("a", 1);
        assert!(matches!(c.wait(ticket), Outcome::Acknowledged(_)));
        c.crash(leader);
        c.advance(secs(3));
        c.restart(leader);
        c.run_until_members_agree();
        c.trace_digest()
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}
