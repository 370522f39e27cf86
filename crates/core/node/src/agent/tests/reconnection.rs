//! A node that comes back after the control plane has set its conditions to `Unknown`.

use std::net::Ipv4Addr;

use coracle_api::workload::taint::UNREACHABLE;
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::Input;
use crate::fake::Script;

/// A node with the pods `kept` and `replaced`. A container needs five seconds to stop.
fn running() -> Harness {
    running_with(5, json!([{"key": UNREACHABLE, "operator": "Exists"}]))
}

/// Like `running`, but with a custom stop time in seconds and tolerations for `kept`.
fn running_with(stop: u64, tolerations: Value) -> Harness {
    let mut h = Harness::new();
    let mut kept = pod("kept");
    h.script(
        "img",
        Script {
            stop_after: Some(secs(stop)),
            ..Script::runs()
        },
    );
    kept["spec"]["tolerations"] = tolerations;
    h.apply(kept);
    h.apply(pod("replaced"));
    h.advance(secs(10));
    h
}

/// Does what the control plane does to an unreachable node, without telling the agent yet.
fn lose(h: &mut Harness, grace: i64) {
    h.delay_watch();
    h.node_condition("Ready", "Unknown");
    h.pod_condition("kept", "Ready", "False");
    h.delete("replaced", grace);
}

/// Checks that the node turns Ready when `replaced` has stopped, and not before.
#[track_caller]
fn check_order(h: &mut Harness) {
    h.advance(secs(4));
    assert_eq!(
        (h.node_ready().as_str(), h.has("replaced")),
        ("Unknown", true)
    );
    h.advance(secs(1));
    assert_eq!(
        (h.node_ready().as_str(), h.has("replaced")),
        ("True", false)
    );
}

#[test]
fn a_node_that_returns_removes_its_deleted_pods_before_it_is_ready() {
    let mut h = running();
    lose(&mut h, 30);
    h.resume_watch();
    check_order(&mut h);
}

#[test]
fn a_node_that_restarts_after_being_unreachable_does_the_same() {
    let mut h = running();
    lose(&mut h, 30);
    h.restart_agent();
    h.resume_watch();
    check_order(&mut h);
}

#[test]
fn a_node_that_returns_waits_until_its_watch_has_caught_up() {
    let mut h = running();
    lose(&mut h, 30);
    h.deliver_next_event();
    h.advance(secs(3));
    assert_eq!(h.node_ready(), "Unknown");
    h.resume_watch();
    check_order(&mut h);
}

#[test]
fn the_report_of_a_new_address_does_not_make_a_lost_node_ready() {
    let mut h = running();
    lose(&mut h, 30);
    h.step(Input::AddressChanged(Ipv4Addr::new(192, 0, 2, 7).into()));
    h.run_until_idle();
    assert_eq!(h.node_status()["addresses"][0]["address"], "192.0.2.7");
    h.resume_watch();
    check_order(&mut h);
}

#[test]
fn a_node_that_returns_waits_for_the_containers_of_a_pod_that_was_deleted_by_force() {
    let mut h = running();
    lose(&mut h, 30);
    h.forget("replaced");
    h.resume_watch();
    h.resync();
    h.advance(secs(4));
    assert_eq!((h.node_ready().as_str(), h.running()), ("Unknown", 2));
    h.advance(secs(1));
    assert_eq!((h.node_ready().as_str(), h.running()), ("True", 1));
}

#[test]
fn the_other_pods_turn_ready_together_with_their_node() {
    let mut h = running();
    lose(&mut h, 30);
    h.resume_watch();
    h.advance(secs(1));
    for name in ["kept", "replaced"] {
        h.pod_condition(name, "Ready", "False");
        h.advance(secs(1));
        assert_eq!(
            h.condition(name, "Ready"),
            "False",
            "the control plane would undo each report of {name}"
        );
    }
    h.advance(secs(2));
    assert_eq!(h.condition("kept", "Ready"), "True");
}

#[test]
fn a_pod_with_a_long_grace_period_delays_its_node_for_a_minute_at_most() {
    let mut h = running_with(3600, json!([{"operator": "Exists"}]));
    lose(&mut h, 3600);
    h.resume_watch();
    h.advance(secs(59));
    assert_eq!(h.node_ready(), "Unknown");
    h.advance(secs(1));
    assert_eq!((h.node_ready().as_str(), h.has("replaced")), ("True", true));
}

#[test]
fn a_node_does_not_wait_while_its_taint_could_evict_another_pod() {
    for tolerations in [
        json!([]),
        json!([{"key": UNREACHABLE, "operator": "Exists", "tolerationSeconds": 300}]),
    ] {
        let mut h = running_with(5, tolerations);
        lose(&mut h, 30);
        h.resume_watch();
        h.run_until_idle();
        assert_eq!((h.node_ready().as_str(), h.has("replaced")), ("True", true));
    }
}

#[test]
fn a_node_that_was_paused_during_its_wait_catches_up_again() {
    let mut h = running();
    h.delete("replaced", 30);
    h.node_condition("Ready", "Unknown");
    h.advance(secs(1));
    h.delay_watch();
    h.delete("kept", 30);
    h.pause(secs(100));
    h.run_until_idle();
    h.resume_watch();
    h.advance(secs(4));
    assert_eq!((h.node_ready().as_str(), h.has("kept")), ("Unknown", true));
    h.advance(secs(1));
    assert_eq!((h.node_ready().as_str(), h.has("kept")), ("True", false));
}
