//! The restart action `RestartAllContainers`.

use expect_test::expect;
use serde_json::json;

use super::harness::{Harness, pod, secs};
use crate::fake::Script;

/// Runs a pod whose restart policy is `Never`. It has five seconds of init, then a worker, and a
/// watcher that exits after five more seconds.
fn watched(exit_code: i32) -> Harness {
    let mut node = Harness::new();
    node.script("setup", Script::exits(secs(5), 0));
    node.script("watcher", Script::exits(secs(5), exit_code));
    node.script("worker", Script::runs());
    let mut pod = pod("p");
    pod["spec"]["restartPolicy"] = "Never".into();
    pod["spec"]["initContainers"] = json!([{"name": "setup", "image": "setup"}]);
    pod["spec"]["containers"] = json!([{"name": "worker", "image": "worker"},
        {"name": "watcher", "image": "watcher", "restartPolicy": "Never", "restartPolicyRules": [
            {"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}},
            {"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]}]);
    node.apply(pod);
    node
}

#[test]
fn the_pod_restarts_at_its_address_and_backs_off_the_second_time() {
    let mut node = watched(88);
    node.advance(secs(6));
    let address = node.status("p")["podIP"].clone();
    node.advance(secs(15));
    assert_eq!(node.condition("p", "AllContainersRestarting"), "True");
    node.advance(secs(10));
    assert_eq!(node.condition("p", "AllContainersRestarting"), "False");
    assert_eq!(
        (node.last_phase("p"), &node.status("p")["podIP"]),
        ("Running", &address)
    );
    node.check_starts(expect![[r#"
        +0s setup/0 starts
        +5s worker/0 starts
        +5s watcher/0 starts
        +10s setup/1 starts
        +15s worker/1 starts
        +15s watcher/1 starts
        +30s setup/2 starts
    "#]]);
}

#[test]
fn the_first_matching_rule_decides() {
    for (exit_code, starts) in [(0, 3), (1, 4), (2, 4)] {
        let mut node = watched(exit_code);
        node.advance(secs(11));
        let worker_runs = node.status("p")["containerStatuses"][0]["ready"] == true;
        assert_eq!(
            (node.starts(), worker_runs),
            (starts, exit_code != 2),
            "{exit_code}"
        );
    }
}

#[test]
fn a_new_agent_finishes_the_restart_in_order() {
    let mut node = watched(88);
    node.advance(secs(12));
    node.restart_agent();
    node.advance(secs(1));
    assert_eq!(node.starts(), 4);
    node.advance(secs(3));
    assert_eq!((node.starts(), node.running()), (6, 2));
}

#[test]
fn a_pod_that_waits_for_its_restart_can_be_deleted() {
    let mut node = watched(88);
    node.advance(secs(21));
    node.delete("p", 30);
    node.run_until_idle();
    assert!(!node.has("p"));
}
