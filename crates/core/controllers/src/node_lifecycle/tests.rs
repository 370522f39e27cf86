use super::*;
use crate::testing::{Harness, World, list, text};

fn harness(fixture: &str) -> Harness {
    Harness::new(vec![Box::new(NodeLifecycleController::default())], fixture)
}

fn taints(h: &Harness, node: &str) -> String {
    let value: Value = serde_json::from_str(&h.world.field(node, "spec.taints")).unwrap();
    let one = |taint: &Value| {
        format!(
            "{}:{}",
            text(&taint["key"]).trim_start_matches("node.kubernetes.io/"),
            text(&taint["effect"])
        )
    };
    list(&value).iter().map(one).collect::<Vec<_>>().join(" ")
}

fn beat(h: &mut Harness, nodes: &[&str], seconds: u64) {
    for _ in 0..seconds / 10 {
        h.advance(Duration::from_secs(10));
        for node in nodes {
            let now = h.world.now;
            h.manager.heartbeat(node, now);
        }
    }
}

#[test]
fn a_silent_node_is_unknown_after_its_grace_and_not_before() {
    let mut h = harness("node/a Ready=True\nnode/b Ready=True\npod/p node=a ready=true");
    h.run_until_idle();
    beat(&mut h, &["a", "b"], 100);
    assert_eq!(
        h.world
            .field("node/a", "status.conditions")
            .matches("Unknown")
            .count(),
        0
    );
    beat(&mut h, &["b"], 40);
    h.advance(Duration::from_secs(9));
    assert_eq!(
        h.world
            .field("node/a", "status.conditions")
            .matches("\"Unknown\"")
            .count(),
        0
    );
    h.advance(Duration::from_secs(1));
    assert!(
        h.world
            .conditions("node/a")
            .contains("Ready=Unknown NodeStatusUnknown")
    );
    assert_eq!(
        taints(&h, "node/a"),
        "unreachable:NoSchedule unreachable:NoExecute"
    );
    assert!(h.world.conditions("pod/p").starts_with("Ready=False"));
    assert!(
        h.world
            .log
            .contains("event Pod/p Warning NodeNotReady Node is not ready")
    );
}

#[test]
fn after_the_machine_slept_every_node_gets_a_full_grace_period() {
    let mut h = harness("node/a Ready=True\nnode/b Ready=True");
    h.run_until_idle();
    beat(&mut h, &["a", "b"], 40);
    h.world.now = h.world.now.after(Duration::from_hours(1));
    let view = h.world.view();
    let now = h.world.now;
    h.manager.clock_jumped(&view, now);
    h.advance(Duration::from_secs(49));
    assert_eq!(
        h.world
            .field("node/a", "status.conditions")
            .matches("Unknown")
            .count(),
        0
    );
    assert_eq!(taints(&h, "node/a"), "");
    h.advance(Duration::from_secs(2));
    assert!(
        h.world
            .conditions("node/a")
            .contains("Ready=Unknown NodeStatusUnknown")
    );
}

#[test]
fn a_node_that_reports_again_loses_its_taints() {
    let mut h = harness("node/a Ready=False\nnode/b Ready=True");
    h.run_until_idle();
    assert_eq!(
        taints(&h, "node/a"),
        "not-ready:NoSchedule not-ready:NoExecute"
    );
    h.apply("node/a Ready=True");
    h.run_until_idle();
    assert_eq!(taints(&h, "node/a"), "");
}

#[test]
fn pods_are_not_evicted_when_no_node_is_left() {
    let mut h = harness("node/a Ready=False");
    h.advance(Duration::from_secs(20));
    assert_eq!(taints(&h, "node/a"), "not-ready:NoSchedule");
}

#[test]
fn nodes_are_evicted_one_by_one() {
    let mut h =
        harness("node/a Ready=False\nnode/b Ready=False\nnode/c Ready=True\nnode/d Ready=True");
    h.run_until_idle();
    let evicted = |h: &Harness| {
        ["node/a", "node/b"]
            .iter()
            .filter(|node| taints(h, node).contains("NoExecute"))
            .count()
    };
    assert_eq!(evicted(&h), 1);
    h.advance(Duration::from_secs(10));
    assert_eq!(evicted(&h), 2);
}

#[test]
fn a_cordoned_node_is_tainted_and_taints_of_others_stay() {
    let mut h = harness(
        "node/a Ready=True spec.unschedulable=true spec.taints=[{\"key\":\"mine\",\"effect\":\"NoExecute\"}]",
    );
    h.run_until_idle();
    assert_eq!(
        taints(&h, "node/a"),
        "mine:NoExecute unschedulable:NoSchedule"
    );
}

#[test]
fn a_node_has_its_labels_by_their_old_names_too() {
    let mut h = harness(
        "node/a Ready=True label=kubernetes.io/os:linux label=kubernetes.io/arch:arm64\nnode/b Ready=True",
    );
    h.run_until_idle();
    let label = |h: &Harness, node: &str, name: &str| {
        let view = h.world.view();
        view.object(&crate::testing::key_of(node))
            .unwrap()
            .metadata()
            .labels
            .get(name)
            .cloned()
    };
    assert_eq!(
        label(&h, "node/a", "beta.kubernetes.io/os").as_deref(),
        Some("linux")
    );
    assert_eq!(
        label(&h, "node/a", "beta.kubernetes.io/arch").as_deref(),
        Some("arm64")
    );
    assert_eq!(label(&h, "node/b", "beta.kubernetes.io/os"), None);
    h.apply("node/a label=beta.kubernetes.io/os:windows");
    h.run_until_idle();
    assert_eq!(
        label(&h, "node/a", "beta.kubernetes.io/os").as_deref(),
        Some("linux")
    );
}

#[test]
fn a_leader_that_was_busy_waits_for_one_more_heartbeat() {
    let mut h = harness("node/a Ready=True\nnode/b Ready=True");
    h.run_until_idle();
    h.world.now = h.world.now.after(Duration::from_secs(70));
    h.run_until_idle();
    h.manager.heartbeat("b", h.world.now);
    h.world.now = h.world.now.after(Duration::from_secs(20));
    h.run_until_idle();
    assert!(h.world.conditions("node/a").contains("Ready=Unknown"));
    assert!(h.world.conditions("node/b").contains("Ready=True"));
}

#[test]
fn the_count_of_unhealthy_nodes_follows_their_changes() {
    let mut h = harness("node/a Ready=False");
    let mut controller = NodeLifecycleController::default();
    for (line, unhealthy) in [
        ("node/b Ready=True", 1),
        ("node/b Ready=Unknown", 2),
        ("node/a Ready=True", 1),
    ] {
        h.apply(line);
        assert_eq!(controller.count_unhealthy(&h.world.view()), unhealthy);
    }
    h.world.remove("node/b");
    assert_eq!(controller.count_unhealthy(&h.world.view()), 0);
}

#[test]
fn a_healthy_node_is_decoded_again_only_after_a_change_or_a_silence() {
    let mut world = World::new("node/a Ready=True");
    let mut controller = NodeLifecycleController::default();
    let key = crate::testing::key_of("node/a");
    let mut decodes = |world: &World| {
        let view = world.view();
        // Only decoding a node fills this map.
        controller.ready.clear();
        controller.reconcile(
            Context {
                view: &view,
                pods: &crate::PodIndex::of(&view),
                now: world.now,
                refusals: &crate::Refusals::default(),
            },
            &key,
        );
        !controller.ready.is_empty()
    };
    // The first reconcile reports the registration, and the second finds nothing to do.
    assert_eq!(
        [decodes(&world), decodes(&world), decodes(&world)],
        [true, true, false]
    );
    world.apply_line("node/a label=rack:one");
    assert_eq!([decodes(&world), decodes(&world)], [true, false]);
    world.now = world.now.after(Duration::from_hours(1));
    assert!(decodes(&world));
}
