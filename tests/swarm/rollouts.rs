//! Deployments that roll out, stall, and are rolled back.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use coracle_swarm::{Mutation, Script, TestCluster};
use expect_test::expect;
use serde_json::Value;

use crate::{mins, ready_pods, secs};

fn cluster(seed: u64) -> TestCluster {
    TestCluster::members(1)
        .nodes(2)
        .seed(seed)
        .script("v1", Script::ready_after(secs(3)))
        .script("v2", Script::ready_after(secs(3)))
        .build()
}

/// Counts the pods that are not terminating.
fn active_pods(c: &TestCluster) -> usize {
    c.list("pods")
        .iter()
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
        .count()
}

#[test]
fn a_deployment_rolls_within_its_limits_at_every_step() {
    for seed in 1..=5 {
        let mut c = cluster(seed);
        c.apply("deployment/web replicas=4 maxSurge=1 maxUnavailable=1 image=v1 probe=1");
        c.run_until_converged();
        c.apply("deployment/web image=v2");
        c.run_until(|c| {
            let active = active_pods(c);
            let ready = ready_pods(c);
            assert!(active <= 5, "{active} pods, and 4 + 1 are allowed");
            assert!(ready >= 3, "{ready} Ready pods, and 4 - 1 are promised");
            let status = &c.get("deployment/web").expect("it is there")["status"];
            status["updatedReplicas"] == 4
                && status["availableReplicas"] == 4
                && status["replicas"] == 4
        });
        c.run_until_converged();
        let sets = c.list("replicasets");
        assert_eq!(sets.len(), 2, "the old ReplicaSet stays, for a rollback");
        let replicas = |set: &Value| {
            (
                set["metadata"]["annotations"]["deployment.kubernetes.io/revision"].clone(),
                set["spec"]["replicas"].clone(),
            )
        };
        let mut replicas: Vec<String> = sets
            .iter()
            .map(|set| format!("{:?}", replicas(set)))
            .collect();
        replicas.sort();
        assert_eq!(
            replicas,
            [r#"(String("1"), Number(0))"#, r#"(String("2"), Number(4))"#]
        );
    }
}

/// Rolls three working replicas to an image with this script, and returns how many old and new ones
/// run after half an hour.
fn rolled(mut c: TestCluster, script: Script, min_ready: u64) -> (usize, usize) {
    c.script("bad", script);
    c.apply(&format!(
        "deployment/web replicas=3 maxSurge=1 maxUnavailable=0 minReadySeconds={min_ready} image=v1"
    ));
    c.run_until_converged();
    c.begin_rollout_checks();
    c.apply("deployment/web image=bad");
    c.advance(mins(30));
    let of_image = |image: &str| {
        c.show("deployment/web pods")
            .lines()
            .filter(|line| line.starts_with(image))
            .count()
    };
    (of_image("v1"), of_image("bad"))
}

#[test]
fn a_rollout_to_containers_that_crash_or_flap_keeps_the_working_replicas() {
    let crashes = || Script::exits(Duration::from_millis(20), 1);
    let flaps = || Script::exits(secs(5), 1);
    // No status update shows the moment at which such a container restarts.
    let listens_at_once = Script {
        ready_after: Duration::ZERO,
        ..flaps()
    };
    // `minReadySeconds` keeps a flapping container out. A container that crashes at once needs no
    // such help.
    for (script, min_ready) in [
        (crashes(), 0),
        (crashes(), 10),
        (flaps(), 10),
        (listens_at_once, 10),
    ] {
        assert_eq!(
            rolled(cluster(1), script.clone(), min_ready),
            (3, 1),
            "{script:?} with {min_ready} s"
        );
    }
}

#[test]
fn the_rollout_invariant_catches_a_node_that_reports_readiness_too_early() {
    let wrong = TestCluster::members(1)
        .nodes(2)
        .seed(1)
        .mutation(Some(Mutation::ReadyAtOnce))
        .build();
    let rollout =
        AssertUnwindSafe(|| rolled(wrong, Script::exits(Duration::from_millis(200), 1), 0));
    let failure = catch_unwind(rollout)
        .unwrap_err()
        .downcast::<String>()
        .unwrap();
    assert!(
        failure.contains("rollout limits: Deployment web has 3 pods, 2 of them available"),
        "{failure}"
    );
}

#[test]
fn a_rollout_to_an_unavailable_image_stalls_and_leaves_the_old_pods_serving() {
    let mut c = cluster(1);
    c.script("broken", Script::pull_error("no such image"));
    c.apply("deployment/web replicas=4 image=v1");
    c.run_until_converged();
    c.apply("deployment/web image=broken");
    c.advance(mins(9));
    assert_eq!(ready_pods(&c), 3, "a quarter of 4 may be unavailable");
    c.check(
        "deployment/web conditions",
        expect![[r#"
        Available=True MinimumReplicasAvailable
        Progressing=True ReplicaSetUpdated
    "#]],
    );
    c.advance(mins(2));
    c.check(
        "deployment/web conditions",
        expect![[r#"
        Available=True MinimumReplicasAvailable
        Progressing=False ProgressDeadlineExceeded
    "#]],
    );
    c.apply("deployment/web image=v1");
    c.run_until_converged();
    c.check(
        "deployment/web pods",
        expect![[r#"
        v1 node-1 Running, c: Running ready restarts=0
        v1 node-1 Running, c: Running ready restarts=0
        v1 node-2 Running, c: Running ready restarts=0
        v1 node-2 Running, c: Running ready restarts=0
    "#]],
    );
    assert_eq!(
        c.list("replicasets").len(),
        2,
        "the first ReplicaSet is used again"
    );
}

#[test]
fn a_stalled_rollout_is_reported_at_its_deadline_and_not_before() {
    let mut c = TestCluster::members(1).seed(1).build();
    c.apply("deployment/web replicas=1 progressDeadlineSeconds=600");
    c.run_until_idle();
    c.advance(secs(598));
    c.check(
        "deployment/web conditions",
        expect![[r#"
        Available=False MinimumReplicasUnavailable
        Progressing=True ReplicaSetUpdated
    "#]],
    );
    c.advance(secs(2));
    c.check(
        "deployment/web conditions",
        expect![[r#"
        Available=False MinimumReplicasUnavailable
        Progressing=False ProgressDeadlineExceeded
    "#]],
    );
}

#[test]
fn a_pod_counts_as_available_only_after_its_minimum_of_ready_seconds() {
    let mut c = cluster(1);
    c.apply("deployment/web replicas=1 minReadySeconds=30 image=v1 probe=1");
    c.advance(secs(30));
    assert_eq!(
        c.get("deployment/web").unwrap()["status"]["availableReplicas"],
        Value::Null
    );
    c.advance(secs(6));
    assert_eq!(
        c.get("deployment/web").unwrap()["status"]["availableReplicas"],
        1
    );
}

#[test]
fn scaling_down_and_up_again_converges_on_the_last_count() {
    let mut c = cluster(1);
    c.apply("deployment/web replicas=6 image=v1");
    c.run_until_converged();
    for replicas in [2, 5, 0, 3] {
        c.apply(&format!("deployment/web replicas={replicas}"));
    }
    c.run_until_converged();
    assert_eq!(ready_pods(&c), 3);
}

#[test]
fn an_endpoint_slice_lists_the_ready_pods_of_a_service_only() {
    let mut c = cluster(1);
    c.apply(
        "service/web
         deployment/web replicas=3 image=v1 probe=1",
    );
    let ready = |c: &TestCluster| {
        let slices = c.list("endpointslices");
        let endpoints = slices
            .iter()
            .flat_map(|slice| slice["endpoints"].as_array().cloned().unwrap_or_default());
        endpoints
            .filter(|endpoint| endpoint["conditions"]["ready"] == true)
            .count()
    };
    c.advance(secs(2));
    assert_eq!(ready(&c), 0);
    c.run_until_converged();
    c.advance(secs(1));
    assert_eq!(ready(&c), 3);
    c.apply("deployment/web replicas=1");
    c.run_until_converged();
    c.advance(secs(1));
    assert_eq!(ready(&c), 1);
}
