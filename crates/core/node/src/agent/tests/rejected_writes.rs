//! Tests with an API server that rejects or discards the agent's writes.

use super::harness::{Harness, pod, secs};

/// Creates a node with the ready pod `web`. The Node is not Ready, and the agent's status patches
/// get this code and change nothing.
fn rejected_with(code: u16) -> Harness {
    let mut h = Harness::new();
    h.apply(pod("web"));
    h.advance(secs(10));
    h.node_status_response = Some(code);
    h.node_condition("Ready", "False");
    h
}

#[test]
fn the_agent_backs_off_whatever_keeps_its_status_from_being_stored() {
    // A webhook chooses the code of its denial, and a mutating one can undo a write that succeeds.
    for code in [200, 403, 404, 409, 422, 500] {
        let mut h = rejected_with(code);
        h.advance(secs(60));
        let before = h.node_writes();
        h.advance(secs(60));
        assert!(
            h.node_writes() - before <= 9,
            "{code}: {} writes",
            h.node_writes() - before
        );
        h.node_status_response = None;
        h.advance(secs(31));
        assert_eq!(h.node_ready(), "True", "{code}");
    }
}

#[test]
fn a_pod_that_was_marked_unready_stays_so_until_its_node_is_ready() {
    let mut h = rejected_with(403);
    h.pod_condition("web", "Ready", "False");
    h.advance(secs(60));
    assert_eq!(
        h.condition("web", "Ready"),
        "False",
        "the control plane would undo the report"
    );
    h.node_status_response = None;
    h.advance(secs(31));
    assert_eq!(h.condition("web", "Ready"), "True");
}

#[test]
fn the_reports_of_pods_do_not_shorten_the_wait_after_a_denial() {
    let mut h = rejected_with(403);
    h.advance(secs(40));
    let before = h.node_writes();
    for number in 0..10 {
        h.apply(pod(&format!("web-{number}")));
        h.advance(secs(1));
    }
    assert_eq!(h.node_writes(), before);
}
