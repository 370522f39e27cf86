//! Jobs with the real API server, scheduler and nodes.

use coracle_api::{Method, Request, UserInfo};
use coracle_swarm::{Propagation, Script, TestCluster};
use serde_json::{Value, json};

use crate::{ready_pods, secs};

/// A cluster with the Job `j`, whose containers exit with `code` after 20 seconds.
fn job(seed: u64, code: i32, mut spec: Value) -> TestCluster {
    let mut c = TestCluster::members(1).nodes(2).seed(seed).build();
    c.script("work", Script::exits(secs(20), code));
    spec["template"]["spec"]["restartPolicy"] = "Never".into();
    spec["template"]["spec"]["containers"] = json!([{"name": "c", "image": "work"}]);
    c.apply(
        &json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}, "spec": spec})
            .to_string(),
    );
    c
}

fn status(c: &TestCluster) -> Value {
    c.get("job/j").unwrap_or_default()["status"].take()
}

/// Runs until the Job has the condition. Returns its succeeded and failed pods.
#[track_caller]
fn until(c: &mut TestCluster, condition: &str) -> Value {
    c.run_until(|c| {
        status(c)["conditions"]
            .as_array()
            .is_some_and(|all| all.iter().any(|one| one["type"] == condition))
    });
    json!([status(c)["succeeded"], status(c)["failed"]])
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn each_pod_is_counted_once_wherever_the_member_dies() {
    for seed in 0..12 {
        let mode = if seed % 2 == 0 {
            "Indexed"
        } else {
            "NonIndexed"
        };
        let mut c = job(
            seed,
            0,
            json!({"completions": 5, "parallelism": 3, "completionMode": mode}),
        );
        c.run_until(|c| {
            c.list("pods")
                .iter()
                .any(|pod| pod["status"]["phase"] == "Succeeded")
        });
        c.advance_events(3 * seed);
        c.crash_member();
        c.advance(secs(2));
        c.restart_member();
        c.run_until_idle();
        assert_eq!(until(&mut c, "Complete"), json!([5, null]), "seed {seed}");
        assert_eq!(c.list("pods").len(), 5, "seed {seed}");
    }
}

#[test]
fn a_failed_job_is_deleted_with_its_pods_after_its_ttl() {
    let spec = json!({
        "completionMode": "Indexed", "completions": 2, "parallelism": 2, "backoffLimitPerIndex": 1, "ttlSecondsAfterFinished": 5,
    });
    let mut c = job(1, 3, spec);
    assert_eq!(until(&mut c, "Failed"), json!([null, 4]));
    c.advance(secs(6));
    assert_eq!((c.list("jobs").len(), c.list("pods").len()), (0, 0));
}

#[test]
fn an_evicted_pod_is_no_failure_where_the_policy_ignores_disruptions() {
    let rules = json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]);
    let mut c = job(
        1,
        0,
        json!({"backoffLimit": 0, "podFailurePolicy": {"rules": rules}}),
    );
    c.script(
        "work",
        Script {
            stop_after: None,
            ..Script::exits(secs(60), 0)
        },
    );
    c.run_until(|c| ready_pods(c) == 1);
    let name = c.list("pods")[0]["metadata"]["name"].take();
    let path = format!(
        "/api/v1/namespaces/default/pods/{}/eviction",
        name.as_str().unwrap()
    );
    assert_eq!(
        c.request(Request::new(Method::Post, path, UserInfo::default()).json(json!({})))
            .status,
        201
    );
    assert_eq!(until(&mut c, "Complete"), json!([1, null]));
    assert_ne!(c.list("pods")[0]["metadata"]["name"], name);
}

#[test]
fn a_suspended_job_loses_its_pods_without_a_failure_and_runs_again_when_resumed() {
    let mut c = job(1, 0, json!({"backoffLimit": 0}));
    c.run_until(|c| ready_pods(c) == 1);
    c.apply("job/j spec.suspend=true");
    c.run_until(|c| c.list("pods").is_empty());
    assert_eq!(status(&c)["startTime"], Value::Null);
    c.apply("job/j spec.suspend=false");
    assert_eq!(until(&mut c, "Complete"), json!([1, null]));
}

#[test]
fn a_deleted_pod_that_never_had_a_node_fails() {
    let template = json!({"spec": {"nodeSelector": {"no": "node"}}});
    let mut c = job(
        1,
        0,
        json!({"backoffLimit": 0, "podReplacementPolicy": "Failed", "template": template}),
    );
    c.run_until(|c| c.list("pods").len() == 1);
    c.delete(
        &format!(
            "pod/{}",
            c.list("pods")[0]["metadata"]["name"].as_str().unwrap()
        ),
        Propagation::Background,
    );
    assert_eq!(until(&mut c, "Failed"), json!([null, 1]));
}

#[test]
fn no_finalizer_outlives_a_deleted_job() {
    for (propagation, left) in [
        (Propagation::Background, 0),
        (Propagation::Foreground, 0),
        (Propagation::Orphan, 2),
    ] {
        let mut c = job(1, 0, json!({"parallelism": 2}));
        c.run_until(|c| ready_pods(c) == 2);
        c.delete("job/j", propagation);
        c.advance(secs(5));
        assert_eq!((c.list("jobs").len(), c.list("pods").len()), (0, left));
        assert!(
            c.list("pods")
                .iter()
                .all(|pod| pod["metadata"]["finalizers"].is_null())
        );
    }
}

#[test]
fn a_job_adopts_its_orphaned_pod_and_releases_one_without_its_labels() {
    let mut c = job(1, 0, json!({"backoffLimit": 0}));
    c.run_until(|c| ready_pods(c) == 1);
    let pod = format!(
        "pod/{}",
        c.list("pods")[0]["metadata"]["name"].as_str().unwrap()
    );
    for (removed, is_owned) in [("ownerReferences", true), ("labels", false)] {
        c.apply(&format!("{pod} metadata.{removed}=null"));
        c.advance(secs(1));
        let metadata = c.get(&pod).unwrap()["metadata"].take();
        assert_eq!(
            [
                metadata["ownerReferences"].is_array(),
                metadata["finalizers"].is_array()
            ],
            [is_owned; 2]
        );
    }
    assert_eq!(until(&mut c, "Complete"), json!([1, null]));
}

#[test]
fn a_clients_condition_stays_and_a_ttl_of_zero_still_shows_the_final_status() {
    let mut c = job(1, 0, json!({"ttlSecondsAfterFinished": 0}));
    let request = Request::new(
        Method::Patch,
        "/apis/batch/v1/namespaces/default/jobs/j/status",
        UserInfo::default(),
    );
    let patch = json!({"status": {"conditions": [{"type": "Checked", "status": "True"}]}});
    assert_eq!(
        c.request(
            request
                .content_type("application/merge-patch+json")
                .json(patch)
        )
        .status,
        200
    );
    until(&mut c, "Complete");
    assert_eq!(status(&c)["conditions"][0]["type"], "Checked");
    c.run_until_within(secs(1), |c| c.get("job/j").is_none());
}

#[test]
fn a_pod_that_is_lost_with_its_node_counts_as_failed_but_is_replaced_at_once() {
    let per_index = json!({
        "completionMode": "Indexed", "completions": 1, "backoffLimitPerIndex": 1,
    });
    for spec in [json!({}), per_index] {
        let mut c = job(1, 0, spec);
        c.advance(secs(5));
        let pod = c.list("pods").remove(0);
        let node = pod["spec"]["nodeName"].as_str().unwrap();
        c.kill_node(node);
        c.restart_node(node);
        c.advance(secs(3));
        assert_eq!(c.list("pods").len(), 2);
        assert_eq!(until(&mut c, "Complete"), json!([1, 1]));
    }
}
