//! With default settings, the pods of a lost member are replaced, and no others are.

use coracle_api::typed::Pod;
use coracle_swarm::{Propagation, Script, Side, TestCluster, Wants, Who};
use serde_json::Value;

use crate::{mins, ready_pods, secs};

/// Starts machines, with one replica on each.
fn machines(members: usize, workers: usize) -> TestCluster {
    let mut c = TestCluster::members(members).build();
    c.install_machines();
    for _ in 0..workers {
        c.join_machine(Wants::Worker);
    }
    c.run_for(secs(5));
    c.apply(&format!(
        "deployment/web replicas={} image=v1",
        members + workers
    ));
    c.run_until_within(mins(1), |c| ready_pods(c) == members + workers);
    c
}

/// The names of the pods that are not being deleted.
fn staying(c: &TestCluster) -> Vec<Value> {
    let pods = c.list("pods").into_iter();
    pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
        .map(|pod| pod["metadata"]["name"].clone())
        .collect()
}

/// Checks that none of these pods is being deleted. They may have stand-ins.
#[track_caller]
fn assert_none_evicted(c: &TestCluster, pods: &[Value]) {
    let staying = staying(c);
    assert!(pods.iter().all(|pod| staying.contains(pod)), "{staying:?}");
}

fn ready_beside(c: &TestCluster, node: &str) -> usize {
    let pods = c.list("pods");
    let elsewhere = pods.iter().filter(|pod| pod["spec"]["nodeName"] != node);
    elsewhere.filter(|pod| Pod(pod).is_ready()).count()
}

fn has_event(c: &TestCluster, reason: &str, name: &str) -> bool {
    let mut events = c.list("events").into_iter();
    events.any(|event| event["reason"] == reason && event["involvedObject"]["name"] == name)
}

/// Applies workloads while only `node-1` takes pods. There are three nodes.
fn on_the_first_node(workloads: &str) -> TestCluster {
    let mut c = TestCluster::members(1).nodes(3).build();
    let stateless = Script {
        is_stateless: true,
        ..Script::runs()
    };
    c.script("v1", stateless);
    c.apply("node/node-2 spec.unschedulable=true\nnode/node-3 spec.unschedulable=true");
    c.apply(workloads);
    c.run_for(secs(10));
    c.apply("node/node-2 spec.unschedulable=false\nnode/node-3 spec.unschedulable=false");
    c
}

#[test]
fn a_stand_in_serves_within_four_seconds_of_a_leaders_power_cut_and_later_becomes_the_replica() {
    let mut c = machines(3, 0);
    let before = staying(&c);
    let leader = c.who(Who::Leader);
    let node = c.node_of(leader);
    c.power_off(leader);
    c.run_until_within(secs(4), |c| ready_beside(c, &node) == 3);
    let with_stand_in = staying(&c);

    c.run_for(secs(20));
    assert_none_evicted(&c, &before);
    let status = c.get("deployment/web").unwrap()["status"].clone();
    assert_eq!([&status["replicas"], &status["availableReplicas"]], [3, 3]);

    c.run_until_within(secs(30), |c| staying(c).len() == 3);
    assert!(staying(&c).iter().all(|pod| with_stand_in.contains(pod)));
    assert_eq!(ready_beside(&c, &node), 3);
}

#[test]
fn a_gap_costs_one_spare_pod_and_leaves_every_replica_where_it_was() {
    let mut c = machines(3, 0);
    let before = staying(&c);
    for gap in [4, 7, 20] {
        for member in c.member_ids() {
            c.cut(member, Side::But(member));
            c.run_for(secs(gap));
            assert_eq!(staying(&c).len(), 4, "a gap of {gap} s");
            c.heal();
            c.run_for(secs(15));
            assert_eq!(staying(&c), before, "a gap of {gap} s");
            assert_eq!(ready_pods(&c), 3);
        }
    }
}

#[test]
fn the_survivor_of_two_machines_starts_a_stand_in_at_once() {
    let mut c = machines(1, 0);
    let learner = c.join_machine(Wants::Auto);
    c.run_for(secs(5));
    c.apply("deployment/web replicas=2");
    c.run_until_within(mins(1), |c| ready_pods(c) == 2);
    let before = staying(&c);
    let node = c.node_of(learner);
    assert_eq!(ready_beside(&c, &node), 1);
    c.power_off(learner);
    c.run_until_within(secs(4), |c| ready_beside(c, &node) == 2);
    c.run_for(mins(4));
    assert_none_evicted(&c, &before);
    c.run_until_within(mins(2), |c| staying(c).len() == 2);
    assert_eq!(ready_beside(&c, &node), 2);
}

#[test]
fn a_pod_gets_no_stand_in_if_it_has_data_or_its_workload_or_quota_allows_no_second_one() {
    let rolling_with_data =
        with_own_volume("ReadWriteMany", "").replace("spec.strategy.type=Recreate", "");
    for workload in [
        rolling_with_data.as_str(),
        RECREATED,
        "statefulset/db replicas=1",
        "deployment/web replicas=1 spec.strategy.rollingUpdate.maxSurge=0 spec.strategy.rollingUpdate.maxUnavailable=1",
        "resourcequota/one spec.hard.pods=\"1\"\ndeployment/web replicas=1",
    ] {
        let mut c = on_the_first_node(workload);
        let before = staying(&c);
        assert_eq!(before.len(), 1, "{workload}");
        c.cut_node("node-1");
        c.run_for(secs(6));
        assert_eq!(staying(&c), before, "{workload}");
        assert!(!has_event(&c, "Moving", before[0].as_str().unwrap()));
    }
}

#[test]
fn a_false_alarm_does_not_let_a_rollout_give_up_an_available_replica() {
    let mut c = TestCluster::members(1).nodes(2).build();
    c.apply("deployment/web replicas=2 image=v1 spec.minReadySeconds=60");
    c.run_for(mins(2));
    let before = staying(&c);
    c.cut_node("node-2");
    c.run_until_within(secs(4), |c| staying(c).len() == 3);
    // The stand-in is not available yet, and neither is the new version.
    c.apply("deployment/web image=v2");
    c.run_for(secs(1));
    c.heal_node("node-2");
    c.run_for(secs(20));
    assert_none_evicted(&c, &before);
}

#[test]
fn a_full_quota_does_not_delay_the_replacement_of_an_evicted_pod() {
    let mut c =
        on_the_first_node("resourcequota/one spec.hard.pods=\"1\"\ndeployment/web replicas=1");
    c.kill_node("node-1");
    c.run_until_within(secs(35), |c| ready_beside(c, "node-1") == 1);
}

#[test]
fn a_stand_in_stays_until_the_pod_of_a_restarted_node_is_available_again() {
    let mut c = on_the_first_node("deployment/web replicas=1 image=v1 spec.minReadySeconds=20");
    c.run_for(mins(1));
    let before = staying(&c);
    c.kill_node("node-1");
    c.run_for(secs(4));
    c.restart_node("node-1");
    c.run_for(secs(15));
    assert_eq!(staying(&c).len(), 2);
    c.run_until_within(secs(15), |c| staying(c) == before);
}

#[test]
fn a_disruption_budget_counts_a_pod_and_its_stand_in_once() {
    let mut c = on_the_first_node(
        "deployment/web replicas=1 image=v1 spec.template.metadata.labels.budget=yes
         poddisruptionbudget/b spec.selector.matchLabels.budget=yes spec.minAvailable=1",
    );
    c.cut_node("node-1");
    c.run_for(secs(5));
    assert_eq!(ready_pods(&c), 2);
    let budget = c.get("poddisruptionbudget/b").unwrap();
    assert_eq!(budget["status"]["disruptionsAllowed"], 0);
}

#[test]
fn a_rollout_finishes_although_a_pod_has_a_stand_in() {
    let mut c = on_the_first_node("deployment/web replicas=1 image=v1");
    c.cut_node("node-1");
    c.run_until_within(secs(4), |c| ready_beside(c, "node-1") == 1);
    c.apply("deployment/web image=v2");
    c.run_until_within(secs(15), |c| {
        let status = &c.get("deployment/web").unwrap()["status"];
        let counts = ["replicas", "updatedReplicas", "availableReplicas"];
        status["observedGeneration"] == 2 && counts.iter().all(|count| status[count] == 1)
    });
    assert_eq!(staying(&c).len(), 1);
}

#[test]
fn a_gap_of_three_seconds_makes_no_node_unready() {
    let mut c = machines(3, 0);
    for member in c.member_ids() {
        c.cut(member, Side::But(member));
        c.run_for(secs(3));
        c.heal();
        c.run_for(secs(15));
        assert!(!has_event(&c, "NodeNotReady", &c.node_of(member)));
    }
}

#[test]
fn a_worker_stays_ready_when_the_member_that_it_follows_is_lost() {
    let mut c = machines(3, 1);
    let worker = c.worker_ids()[0];
    c.pause(c.upstream_of(worker).unwrap(), secs(20));
    c.run_for(secs(30));
    assert!(!has_event(&c, "NodeNotReady", &c.node_of(worker)));
}

#[test]
fn replacements_go_to_the_members_that_keep_their_images_and_not_to_an_idle_worker() {
    let mut c = machines(3, 0);
    let worker = c.join_machine(Wants::Worker);
    c.run_for(secs(5));
    let before = staying(&c);
    let leader = c.who(Who::Leader);
    c.power_off(leader);
    c.run_until_within(mins(1), |c| staying(c) != before && ready_pods(c) == 3);
    for pod in c.list("pods") {
        assert_ne!(pod["spec"]["nodeName"], c.node_of(worker));
    }
}

#[test]
fn a_sole_voter_that_wakes_up_evicts_nobody() {
    let mut c = machines(1, 2);
    let before = staying(&c);
    let voter = c.who(Who::Leader);
    c.pause(voter, mins(10));
    c.run_for(mins(11));
    assert_eq!(staying(&c), before);
}

#[test]
fn a_sole_voter_that_loses_a_learner_and_a_worker_at_once_evicts_nobody() {
    let mut c = machines(1, 1);
    let learner = c.join_machine(Wants::Auto);
    c.run_for(secs(5));
    c.apply("deployment/web replicas=6");
    c.run_until_within(mins(1), |c| ready_pods(c) == 6);
    let before = staying(&c);
    let voter = c.who(Who::Leader);
    c.cut_machines(voter, learner);
    c.cut_machines(voter, c.worker_ids()[0]);
    c.run_for(mins(2));
    assert_none_evicted(&c, &before);
}

#[test]
fn the_only_node_that_a_leader_still_hears_keeps_no_pods_even_if_the_others_return_one_by_one() {
    let mut c = on_the_first_node("deployment/web replicas=1 image=v1");
    let before = staying(&c);
    c.cut_node("node-1");
    c.cut_node("node-2");
    c.run_for(mins(2));
    c.heal_node("node-2");
    c.run_for(secs(8));
    c.heal_node("node-1");
    c.run_for(mins(1));
    assert_eq!(staying(&c), before);
}

#[test]
fn pods_that_can_run_nowhere_else_outlast_an_outage_of_their_node() {
    let mut c = on_the_first_node(
        r#"pod/bare image=v1
           statefulset/db replicas=1
           deployment/pinned replicas=1 image=v1 spec.template.spec.nodeSelector={"kubernetes.io/hostname":"node-1"}"#,
    );
    let before = staying(&c);
    c.cut_node("node-1");
    c.run_for(mins(10));
    for pod in &before {
        assert!(has_event(&c, "FailoverBlocked", pod.as_str().unwrap()));
    }
    c.heal_node("node-1");
    c.run_until_within(mins(1), |c| ready_pods(c) == 3);
    assert_eq!(staying(&c), before);
}

#[test]
fn a_pod_is_replaced_once_another_node_can_take_it() {
    let mut c = on_the_first_node("deployment/web replicas=1 image=v1");
    let before = staying(&c);
    c.apply("node/node-2 spec.unschedulable=true\nnode/node-3 spec.unschedulable=true");
    c.kill_node("node-1");
    c.run_for(mins(1));
    assert_eq!(staying(&c), before);
    c.apply("node/node-2 spec.unschedulable=false");
    c.run_until_within(secs(25), |c| ready_pods(c) == 1);
}

#[test]
fn a_workloads_own_toleration_is_not_shortened() {
    let mut c = on_the_first_node(
        r#"deployment/web replicas=1 image=v1 spec.template.spec.tolerations=[{"operator":"Exists","effect":"NoExecute","tolerationSeconds":300}]"#,
    );
    let before = staying(&c);
    c.kill_node("node-1");
    c.run_for(mins(5));
    assert_none_evicted(&c, &before);
    c.run_until_within(secs(15), |c| !staying(c).contains(&before[0]));
    assert_eq!(ready_pods(&c), 1);
}

const RECREATED: &str = "deployment/web replicas=1 image=v1 spec.strategy.type=Recreate";

/// A claim that is bound to a path, and the Deployment `db` that writes to it.
fn with_own_volume(access_mode: &str, fields: &str) -> String {
    let modes = format!(r#"spec.accessModes=["{access_mode}"] spec.storageClassName="""#);
    format!(
        r#"pv/own {modes} spec.capacity.storage=1Gi spec.hostPath.path=/srv/db
           pvc/own {modes} spec.resources.requests.storage=1Gi
           deployment/db replicas=1 spec.strategy.type=Recreate {fields} spec.template.spec.volumes=[{{"name":"v","persistentVolumeClaim":{{"claimName":"own"}}}}] spec.template.spec.containers=[{{"name":"c","image":"v1","volumeMounts":[{{"name":"v","mountPath":"/v"}}]}}]"#
    )
}

#[test]
fn a_pod_stays_with_its_own_volume_whatever_it_tolerates() {
    let brief = r#"spec.template.spec.tolerations=[{"operator":"Exists","effect":"NoExecute","tolerationSeconds":5}]"#;
    for access_mode in ["ReadWriteOnce", "ReadWriteMany"] {
        for fields in ["", brief] {
            let mut c = on_the_first_node(&with_own_volume(access_mode, fields));
            assert_eq!(ready_pods(&c), 1);
            let before = staying(&c);
            c.cut_node("node-1");
            c.run_for(mins(10));
            assert_eq!(staying(&c), before, "{access_mode} {fields}");
            assert!(has_event(
                &c,
                "FailoverBlocked",
                before[0].as_str().unwrap()
            ));
        }
    }
}

#[test]
fn a_recreating_rollout_does_not_wait_for_a_pod_that_is_given_up() {
    // The rollout begins after the failover, or before the loss is noticed.
    for delay in [mins(1), secs(1)] {
        let mut c = on_the_first_node(RECREATED);
        c.kill_node("node-1");
        c.run_for(delay);
        c.apply("deployment/web image=v2");
        c.run_for(secs(35));
        let deployment = c.get("deployment/web").unwrap();
        assert_eq!(deployment["status"]["updatedReplicas"], 1, "{delay:?}");
        assert_eq!(ready_pods(&c), 1, "{delay:?}");
    }
}

#[test]
fn a_recreating_rollout_waits_for_a_lost_pod_with_data() {
    let mut c = on_the_first_node(&with_own_volume("ReadWriteMany", ""));
    c.cut_node("node-1");
    c.run_for(mins(1));
    c.apply("deployment/db image=v2");
    c.run_for(mins(10));
    assert_eq!(c.list("pods").len(), 1);
    c.heal_node("node-1");
    c.run_until_within(mins(1), |c| ready_pods(c) == 1 && staying(c).len() == 1);
}

#[test]
fn a_deletion_does_not_wait_for_a_pod_that_is_given_up() {
    for (object, propagation) in [
        ("namespace/shop", Propagation::Background),
        ("deployment/web", Propagation::Foreground),
    ] {
        for delay in [mins(1), secs(1)] {
            let workloads = format!("namespace/shop\n{RECREATED}\n{RECREATED} namespace=shop");
            let mut c = on_the_first_node(&workloads);
            c.kill_node("node-1");
            c.run_for(delay);
            c.delete(object, propagation);
            c.run_until_within(mins(1), |c| c.get(object).is_none());
        }
    }
}
