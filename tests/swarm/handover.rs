//! An orderly stop moves a member's pods first, and replicas spread out again when it returns.

use std::time::Duration;

use coracle_api::typed::Pod;
use coracle_swarm::{MemberId, Script, TestCluster, Who};

use crate::{mins, ready_pods, secs};

const FIRST: MemberId = MemberId(1);
const NODES: [&str; 3] = ["member-1", "member-2", "member-3"];

/// Three members, the first of which runs all pods. Their image needs 3 s to start and 2 s to stop.
fn cluster_with(objects: &str, pods: usize) -> TestCluster {
    let mut c = TestCluster::members(3).build();
    c.install_machines();
    c.script("slow", starts_in(secs(3)));
    c.run_for(secs(5));
    cordon_others(&mut c, true);
    c.apply(objects);
    c.run_until_within(mins(1), |c| ready_pods(c) == pods);
    cordon_others(&mut c, false);
    c
}

fn starts_in(time: Duration) -> Script {
    Script {
        pull_takes: Some(time),
        stop_after: Some(secs(2)),
        ..Script::runs()
    }
}

fn cordon_others(c: &mut TestCluster, is_cordoned: bool) {
    for node in &NODES[1..] {
        c.apply(&format!("node/{node} spec.unschedulable={is_cordoned}"));
    }
    c.run_for(secs(1));
}

fn time_to_stop(c: &mut TestCluster, member: MemberId) -> Duration {
    let before = c.elapsed();
    c.shut_down(member);
    c.elapsed().saturating_sub(before)
}

fn pods_per_node(c: &TestCluster) -> [usize; 3] {
    let pods = c.list("pods");
    NODES.map(|node| {
        pods.iter()
            .filter(|pod| Pod(pod).spec().node_name() == node)
            .count()
    })
}

#[test]
fn a_deployment_keeps_its_rollout_limits_while_its_pods_leave_and_return() {
    let mut c = cluster_with("deployment/web replicas=3 image=slow", 3);
    c.begin_rollout_checks();
    c.shut_down(FIRST);
    assert_eq!((pods_per_node(&c)[0], ready_pods(&c)), (0, 3));

    c.power_on(FIRST);
    c.run_until_within(mins(1), |c| pods_per_node(c) == [1, 1, 1]);
    let settled = c.list("pods");
    c.run_for(mins(2));
    assert_eq!(c.list("pods"), settled);
}

#[test]
fn a_workload_that_allows_only_one_pod_stops_it_before_the_next_starts() {
    for workload in [
        "statefulset/db replicas=1 image=slow",
        "deployment/db replicas=1 image=slow spec.strategy.type=Recreate",
    ] {
        let mut c = cluster_with(workload, 1);
        let ignores_signal = Script {
            stop_after: None,
            ..starts_in(secs(3))
        };
        c.script("slow", ignores_signal);
        let time = time_to_stop(&mut c, FIRST);
        assert!(time >= secs(2 + 3), "{workload}: {time:?}");
        assert_eq!((pods_per_node(&c)[0], ready_pods(&c)), (0, 1));

        // The second stop ends the majority, and the last member has nobody to wait for.
        let [second, last] = if pods_per_node(&c)[1] == 1 {
            [2, 3]
        } else {
            [3, 2]
        };
        assert!(time_to_stop(&mut c, MemberId(second)) < secs(20));
        assert_eq!(c.running_containers(&format!("member-{last}")), 1);
        assert!(time_to_stop(&mut c, MemberId(last)) < secs(3));
    }
}

#[test]
fn a_pod_that_is_bound_during_the_stop_leaves_too() {
    let mut c = cluster_with("statefulset/db replicas=1 image=slow", 1);
    c.apply_via(MemberId(2), "deployment/late replicas=30");
    assert!(time_to_stop(&mut c, FIRST) < secs(15));
    assert_eq!(pods_per_node(&c)[0], 0);
}

#[test]
fn a_quota_without_room_for_a_second_pod_does_not_prevent_the_move() {
    let objects = r#"resourcequota/small spec.hard={"pods":"1"}
        deployment/web replicas=1 image=slow"#;
    let mut c = cluster_with(objects, 1);
    c.shut_down(FIRST);
    assert_eq!((pods_per_node(&c)[0], ready_pods(&c)), (0, 1));
}

#[test]
fn pods_that_cannot_move_are_kept_and_do_not_delay_the_stop() {
    let objects = r#"pod/bare
        deployment/pinned replicas=1 spec.template.spec.nodeSelector={"kubernetes.io/hostname":"member-1"}"#;
    let mut c = cluster_with(objects, 2);
    assert!(time_to_stop(&mut c, FIRST) < secs(2));
    assert_eq!((pods_per_node(&c)[0], c.list("pods").len()), (2, 2));
    let status = c.get("node/member-1").unwrap()["status"].to_string();
    assert!(status.contains("cannot move default/"), "{status}");
}

#[test]
fn a_replacement_that_never_starts_delays_the_stop_for_a_limited_time_and_is_given_up() {
    let mut c = cluster_with("deployment/web replicas=2 image=slow", 2);
    c.script("slow", starts_in(mins(60)));
    // The first attempt is to spread the replicas.
    c.run_until_within(mins(1), |c| c.list("pods").len() == 3);
    c.run_for(mins(7));
    assert_eq!((pods_per_node(&c), ready_pods(&c)), ([2, 0, 0], 2));

    let time = time_to_stop(&mut c, FIRST);
    assert!((secs(29)..secs(33)).contains(&time), "{time:?}");
    assert_eq!(pods_per_node(&c)[0], 2);
}

#[test]
fn replicas_with_files_or_without_a_surge_are_not_spread() {
    let objects = r#"deployment/single replicas=2 spec.strategy.type=Recreate
        deployment/cache replicas=2 spec.template.spec.volumes=[{"name":"v","emptyDir":{}}]"#;
    let mut c = cluster_with(objects, 4);
    c.run_for(mins(2));
    assert_eq!(pods_per_node(&c), [4, 0, 0]);
}

#[test]
fn spreading_leaves_out_what_a_move_could_harm() {
    let cases = [
        "replicaset/web replicas=2",
        r#"deployment/web replicas=2
           pdb/web spec.maxUnavailable=0 spec.selector={"matchLabels":{"app":"web"}}"#,
        r#"resourcequota/small spec.hard={"pods":"2"}
           deployment/web replicas=2"#,
    ];
    for objects in cases {
        let mut c = cluster_with(objects, 2);
        let before = c.list("pods");
        c.run_for(mins(2));
        assert_eq!(c.list("pods"), before, "{objects}");
    }

    let mut c = cluster_with("deployment/web replicas=2", 2);
    c.apply("deployment/web paused=true");
    c.run_for(mins(2));
    assert_eq!(pods_per_node(&c), [2, 0, 0]);
}

#[test]
fn a_new_leader_spreads_nothing_unless_a_node_has_just_returned() {
    let mut c = cluster_with("deployment/web replicas=3", 3);
    c.apply("deployment/web paused=true");
    c.run_for(mins(2));
    c.apply("deployment/web paused=false");
    let leader = c.who(Who::Leader);
    c.pause(leader, secs(3));
    c.run_for(mins(2));
    assert_ne!(c.who(Who::Leader), leader);
    assert_eq!(pods_per_node(&c), [3, 0, 0]);

    c.power_off(MemberId(3));
    c.run_for(mins(1));
    c.power_on(MemberId(3));
    c.run_for(secs(10));
    let leader = c.who(Who::Leader);
    c.pause(leader, secs(3));
    c.run_until_within(mins(2), |c| pods_per_node(c) == [1, 1, 1]);
}

#[test]
fn a_quota_that_the_replacement_fills_does_not_hurry_the_move() {
    let objects = r#"resourcequota/small spec.hard={"pods":"2"}
        deployment/web replicas=1 image=slow"#;
    let mut c = cluster_with(objects, 1);
    c.begin_rollout_checks();
    c.shut_down(FIRST);
    assert_eq!((pods_per_node(&c)[0], ready_pods(&c)), (0, 1));
}
