//! The readiness of containers and of their pods.

use std::time::Duration;

use serde_json::json;

use super::harness::{Harness, pod, secs};
use crate::fake::Script;

/// A runtime that cannot tell whether its containers are listening.
fn blind() -> Script {
    Script::ready_after(secs(3600))
}

#[test]
fn a_container_without_a_probe_is_ready_after_a_second_or_when_its_runtime_sees_it_listen() {
    let mut h = Harness::new();
    h.script("blind", blind());
    h.script("seen", Script::ready_after(Duration::from_millis(300)));
    for name in ["blind", "seen"] {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["image"] = json!(name);
        h.apply(pod);
    }
    h.advance(Duration::from_millis(299));
    assert_eq!((h.running(), h.readiness().len()), (2, 0));
    h.advance(Duration::from_millis(700));
    assert_eq!(h.readiness(), ["+0s seen True"]);
    assert_ne!(
        h.status("blind")["phase"],
        "Running",
        "a kubelet reports Running and Ready in one status"
    );
    h.advance(Duration::from_millis(1));
    assert_eq!(
        (
            h.last_phase("blind"),
            h.condition("blind", "Ready").as_str()
        ),
        ("Running", "True")
    );
    assert_eq!(h.readiness(), ["+0s seen True", "+1s blind True"]);
}

#[test]
fn a_readiness_probe_runs_as_soon_as_the_container_listens_but_keeps_its_initial_delay() {
    let mut h = Harness::new();
    h.script("img", Script::ready_after(secs(2)));
    for (name, delay) in [("prompt", 0), ("delayed", 5)] {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["readinessProbe"] =
            json!({"tcpSocket": {"port": 80}, "initialDelaySeconds": delay, "periodSeconds": 60});
        h.apply(pod);
    }
    h.advance(secs(10));
    assert_eq!(h.readiness(), ["+2s prompt True", "+5s delayed True"]);
}

#[test]
fn a_container_that_crashes_immediately_is_never_ready() {
    let mut h = Harness::new();
    h.script("img", Script::exits(Duration::from_millis(900), 1));
    h.apply(pod("web"));
    h.advance(secs(3600));
    assert!(h.starts() > 10);
    assert!(h.readiness().is_empty());
}

#[test]
fn a_pod_is_ready_since_its_last_start_even_if_its_unreadiness_was_never_reported() {
    let mut h = Harness::new();
    h.script(
        "img",
        Script {
            ready_after: Duration::ZERO,
            ..Script::exits(secs(5), 1)
        },
    );
    h.apply(pod("web"));
    let since = |h: &Harness| {
        let conditions = h.status("web")["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let ready = conditions
            .into_iter()
            .find(|condition| condition["type"] == "Ready")
            .unwrap();
        (ready["status"].clone(), ready["lastTransitionTime"].clone())
    };
    h.advance(secs(4));
    assert_eq!(since(&h), (json!("True"), json!("2026-11-22T10:00:00Z")));
    h.advance(secs(2));
    assert_eq!(h.starts(), 2);
    assert_eq!(since(&h), (json!("True"), json!("2026-11-22T10:00:05Z")));
    h.restart_agent();
    h.advance(secs(2));
    assert_eq!(
        since(&h),
        (json!("True"), json!("2026-11-22T10:00:05Z")),
        "a new agent changes nothing of it"
    );
}

#[test]
fn a_hook_and_a_startup_probe_count_as_running() {
    let mut h = Harness::new();
    h.script("img", blind());
    let mut pod = pod("web");
    pod["spec"]["containers"][0]["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 3}}});
    h.apply(pod);
    h.advance(secs(2));
    assert_eq!(h.condition("web", "Ready"), "False");
    h.advance(secs(1));
    assert_eq!(h.condition("web", "Ready"), "True");
}

#[test]
fn an_agent_that_restarts_takes_no_pod_from_its_services() {
    let mut h = Harness::new();
    h.script("img", blind());
    h.apply(pod("plain"));
    let mut probed = pod("probed");
    probed["spec"]["containers"][0]["image"] = json!("other");
    let probe = json!({"tcpSocket": {"port": 80}, "initialDelaySeconds": 5, "periodSeconds": 60});
    probed["spec"]["containers"][0]["readinessProbe"] = probe.clone();
    probed["spec"]["containers"][0]["startupProbe"] = probe;
    h.apply(probed);
    h.advance(secs(30));
    let ready = ["+1s plain True", "+5s probed True"];
    assert_eq!(h.readiness(), ready);
    h.restart_agent();
    h.advance(secs(30));
    assert_eq!(h.readiness(), ready);
    // The checkpoint may be slightly older than the reported status.
    h.restart_agent_without_checkpoint();
    h.advance(secs(30));
    assert_eq!(h.readiness(), ready);
}

#[test]
fn a_changed_status_wakes_the_agent_only_if_it_contradicts_the_node() {
    let mut h = Harness::new();
    h.apply(pod("p"));
    h.advance(secs(2));
    h.pod_condition("p", "example.com/seen", "True");
    assert!(!h.is_due());
    h.pod_condition("p", "Ready", "False");
    h.run_until_idle();
    assert_eq!(h.condition("p", "Ready"), "True");
}

#[test]
fn a_running_pod_turns_ready_when_its_readiness_gate_opens() {
    let mut h = Harness::new();
    let mut gated = pod("p");
    gated["spec"]["readinessGates"] = json!([{"conditionType": "example.com/gate"}]);
    h.apply(gated);
    h.advance(secs(2));
    assert!(h.readiness().is_empty());
    h.pod_condition("p", "example.com/gate", "True");
    h.run_until_idle();
    assert_eq!(h.readiness()[0], "+2s p True");
}

#[test]
fn after_an_outage_the_node_is_ready_as_soon_as_one_of_its_pods_is() {
    let mut h = Harness::new();
    h.apply(pod("p"));
    h.advance(secs(2));
    h.connected(false);
    h.node_condition("Ready", "Unknown");
    h.advance(secs(70));
    h.connected(true);
    assert!(!h.is_node_ready());
    h.pod_condition("p", "Ready", "False");
    h.run_until_idle();
    assert!(h.is_node_ready());
}
