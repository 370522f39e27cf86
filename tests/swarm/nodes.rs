//! Nodes die, are cut off, and come back.

use coracle_api::{Method, Request, Response, UserInfo};
use coracle_swarm::{Script, TestCluster};
use expect_test::expect;
use serde_json::json;

use crate::{mins, ready_pods, secs};

fn node_ready(c: &TestCluster, node: &str) -> String {
    let text = c.show(&format!("node/{node} conditions"));
    text.lines()
        .find(|line| line.starts_with("Ready="))
        .unwrap_or_default()
        .to_owned()
}

fn pods_on(c: &TestCluster, node: &str) -> usize {
    c.list("pods")
        .iter()
        .filter(|pod| pod["spec"]["nodeName"] == node)
        .count()
}

#[test]
fn the_last_ready_node_takes_the_pods_of_another_only_after_their_toleration() {
    let mut c = TestCluster::members(1).nodes(2).seed(1).build();
    c.apply("deployment/web replicas=4 image=v1");
    c.run_until_converged();
    assert_eq!((pods_on(&c, "node-1"), pods_on(&c, "node-2")), (2, 2));
    c.kill_node("node-2");
    c.advance(secs(6));
    assert_eq!(node_ready(&c, "node-2"), "Ready=True KubeletReady");
    c.advance(secs(3));
    assert_eq!(node_ready(&c, "node-2"), "Ready=Unknown NodeStatusUnknown");
    assert_eq!(
        ready_pods(&c),
        3,
        "the pods of a node that is not heard of are not Ready, and maxSurge allows one stand-in"
    );
    c.advance(secs(295));
    assert_eq!(
        pods_on(&c, "node-1"),
        3,
        "their toleration of 300 s is not over"
    );
    c.advance(secs(25));
    assert_eq!(pods_on(&c, "node-1"), 4);
    assert_eq!(ready_pods(&c), 4);
    c.check(
        "deployment/web pods",
        expect![[r#"
        v1 node-1 Running, c: Running ready restarts=0
        v1 node-1 Running, c: Running ready restarts=0
        v1 node-1 Running, c: Running ready restarts=0
        v1 node-1 Running, c: Running ready restarts=0
        v1 node-2 Running, c: Running ready restarts=0 terminating
        v1 node-2 Running, c: Running ready restarts=0 terminating
    "#]],
    );
    c.restart_node("node-2");
    c.run_until_converged();
    assert_eq!((pods_on(&c, "node-1"), pods_on(&c, "node-2")), (4, 0));
    assert_eq!(node_ready(&c, "node-2"), "Ready=True KubeletReady");
}

#[test]
fn a_node_that_is_cut_off_for_a_moment_keeps_its_pods() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply("deployment/web replicas=2 image=v1");
    c.run_until_converged();
    let before: Vec<_> = c
        .list("pods")
        .iter()
        .map(|pod| pod["metadata"]["uid"].clone())
        .collect();
    c.cut_node("node-1");
    c.advance(mins(2));
    assert_eq!(ready_pods(&c), 0);
    c.heal_node("node-1");
    c.advance(secs(15));
    assert_eq!(ready_pods(&c), 2);
    let after: Vec<_> = c
        .list("pods")
        .iter()
        .map(|pod| pod["metadata"]["uid"].clone())
        .collect();
    assert_eq!(before, after);
}

#[test]
fn a_pod_deleted_while_its_node_is_cut_off_is_stopped_when_it_is_back() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply("pod/web image=v1");
    c.run_until_idle();
    c.cut_node("node-1");
    c.delete("pod/web", coracle_swarm::Propagation::Background);
    c.advance(mins(1));
    assert_eq!(
        c.running_containers("node-1"),
        1,
        "the node has not heard of it"
    );
    assert!(
        c.get("pod/web").is_some(),
        "nobody has confirmed that it ended"
    );
    c.heal_node("node-1");
    c.advance(secs(40));
    assert_eq!(c.running_containers("node-1"), 0);
    assert!(c.get("pod/web").is_none());
}

#[test]
fn a_restarted_agent_adopts_its_containers() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply("pod/web image=v1");
    c.advance(secs(10));
    c.restart_agent("node-1");
    c.advance(secs(10));
    c.check(
        "pod/web timeline",
        expect![[r#"
        +0s    started restarts=0   running
    "#]],
    );
    c.check(
        "pods",
        expect![[r#"
        web v1 node-1 Running, c: Running ready restarts=0
    "#]],
    );
}

#[test]
fn a_restarted_node_restarts_its_containers_and_counts_it() {
    let mut c = TestCluster::members(1).nodes(1).seed(1).build();
    c.apply("pod/web image=v1");
    c.advance(secs(10));
    c.kill_node("node-1");
    c.advance(secs(5));
    c.restart_node("node-1");
    c.advance(secs(5));
    c.check(
        "pod/web timeline",
        expect![[r#"
        +0s    started restarts=0   exited +10s reason=lost with its node
        +15s   started restarts=1   running
    "#]],
    );
    c.check(
        "pods",
        expect![[r#"
        web v1 node-1 Running, c: Running ready restarts=1
    "#]],
    );
    let pod = c.get("pod/web").unwrap();
    let last = &pod["status"]["containerStatuses"][0]["lastState"]["terminated"];
    assert_eq!(
        (&last["reason"], &last["exitCode"]),
        (&"ContainerStatusUnknown".into(), &137.into())
    );
}

#[test]
fn a_node_runs_and_restarts_its_pods_without_an_api_server() {
    let mut c = TestCluster::members(1)
        .nodes(1)
        .seed(1)
        .script("flaky", Script::exits(secs(100), 1))
        .build();
    c.apply("pod/web image=flaky");
    c.run_until_idle();
    c.crash_member();
    c.advance(mins(8));
    c.restart_member();
    c.advance(secs(60));
    c.check(
        "pod/web timeline",
        expect![[r#"
        +0s    started restarts=0   exited +100s reason=Error
        +100s  started restarts=1   exited +200s reason=Error
        +210s  started restarts=2   exited +310s reason=Error
        +330s  started restarts=3   exited +430s reason=Error
        +470s  started restarts=4   running
    "#]],
    );
    c.check(
        "pods",
        expect![[r#"
        web flaky node-1 Running, c: Running ready restarts=4
    "#]],
    );
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_pod_that_must_not_restart_runs_at_most_once_whenever_its_node_dies() {
    let mut runs = Vec::new();
    for events in 0..60 {
        let mut c = TestCluster::members(1).nodes(1).seed(1).build();
        c.apply("pod/once image=v1 spec.restartPolicy=Never");
        c.advance_events(events);
        c.kill_node("node-1");
        c.restart_node("node-1");
        c.advance(secs(10));
        runs.push(c.show("pod/once timeline").matches("started").count());
    }
    assert_eq!(runs.iter().max(), Some(&1), "{runs:?}");
}

fn set_phase(c: &mut TestCluster, user: UserInfo, pod: &str, phase: &str) -> Response {
    let path = format!("/api/v1/namespaces/default/pods/{pod}/status");
    let request = Request::new(Method::Patch, path, user)
        .content_type("application/merge-patch+json")
        .json(json!({"status": {"phase": phase}}));
    c.request(request)
}

#[test]
fn a_pod_that_another_writer_has_ended_stops_and_no_late_report_revives_it() {
    for phase in ["Failed", "Succeeded"] {
        let mut c = TestCluster::members(1).nodes(1).seed(1).build();
        c.apply("pod/web image=v1");
        c.run_until(|c| ready_pods(c) == 1);
        assert!(set_phase(&mut c, UserInfo::admin("admin"), "web", phase).is_success());

        let late = set_phase(&mut c, UserInfo::node("node-1"), "web", "Running");
        assert_eq!(late.status, 409);
        c.advance(mins(1));
        assert_eq!(c.running_containers("node-1"), 0);
        let status = &c.get("pod/web").unwrap()["status"];
        assert_eq!(status["phase"], phase);
        assert!(status["containerStatuses"][0]["state"]["terminated"].is_object());
    }
}
