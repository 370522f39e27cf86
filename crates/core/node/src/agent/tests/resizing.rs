//! Tests for in-place resizing and pod-level resources. The node has one core.

use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::fake::Script;

fn sized(name: &str, generation: i64, cpu: &str, memory: &str) -> Value {
    let mut pod = pod(name);
    pod["metadata"]["generation"] = generation.into();
    let amounts = json!({"cpu": cpu, "memory": memory});
    pod["spec"]["containers"][0]["resources"] = json!({"requests": amounts, "limits": amounts});
    pod
}

fn run(node: &mut Harness, pod: Value) {
    node.apply(pod);
    node.advance(secs(2));
}

fn actual(node: &Harness, name: &str, resource: &str) -> Value {
    node.status(name)["containerStatuses"][0]["resources"]["limits"][resource].clone()
}

#[test]
fn a_container_restarts_only_for_the_resource_that_its_policy_names() {
    let mut node = Harness::new();
    for (generation, cpu, memory, starts) in [
        (1, 100, 8, 1),
        (2, 200, 8, 1),
        (3, 200, 9, 2),
        (4, 200, 8, 3),
    ] {
        let mut pod = sized("p", generation, &format!("{cpu}m"), &format!("{memory}Mi"));
        pod["spec"]["containers"][0]["resizePolicy"] =
            json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        run(&mut node, pod);
        let limits = node.limits("c");
        assert_eq!(
            (limits.cpu_millis, limits.memory, node.starts()),
            (Some(cpu), Some(memory << 20), starts)
        );
        assert_eq!(actual(&node, "p", "cpu"), format!("{cpu}m"));
        assert_eq!(node.status("p")["observedGeneration"], generation);
    }
}

#[test]
fn a_resize_waits_for_room_and_survives_an_agent_restart() {
    let mut node = Harness::new();
    run(&mut node, sized("other", 1, "600m", "8Mi"));
    run(&mut node, sized("p", 1, "100m", "8Mi"));
    run(&mut node, sized("p", 2, "500m", "8Mi"));
    node.restart();
    node.advance(secs(2));
    assert_eq!(node.condition("p", "PodResizePending"), "True");
    assert_eq!(actual(&node, "p", "cpu"), "100m");
    node.delete("other", 1);
    node.advance(secs(2));
    assert_eq!(node.condition("p", "PodResizePending"), "absent");
    assert_eq!(actual(&node, "p", "cpu"), "500m");
    run(&mut node, sized("late", 1, "600m", "8Mi"));
    assert_eq!(node.status("late")["reason"], "OutOfcpu");
}

#[test]
fn the_deferred_pod_of_the_highest_priority_gets_the_room_that_another_gives_up() {
    let mut node = Harness::new();
    run(&mut node, sized("big", 1, "800m", "8Mi"));
    for (generation, cpu) in [(1, "100m"), (2, "600m")] {
        for (name, priority) in [("a", 0), ("b", 5)] {
            let mut pod = sized(name, generation, cpu, "8Mi");
            pod["spec"]["priority"] = priority.into();
            run(&mut node, pod);
        }
    }
    run(&mut node, sized("big", 2, "100m", "8Mi"));
    assert_eq!(
        [actual(&node, "a", "cpu"), actual(&node, "b", "cpu")],
        ["100m", "600m"]
    );
}

#[test]
fn a_limit_below_the_use_stays_in_progress_without_further_writes() {
    let mut node = Harness::new();
    let mut pod = sized("p", 1, "1", "64Mi");
    pod["metadata"]["annotations"] = json!({"kwok.x-k8s.io/usage-memory": "32Mi"});
    run(&mut node, pod);
    run(&mut node, sized("p", 2, "1", "16Mi"));
    node.restart_agent();
    node.advance(secs(2));
    let writes = node.pod_writes();
    node.advance(secs(60));
    assert_eq!(
        (
            node.condition("p", "PodResizeInProgress").as_str(),
            node.pod_writes()
        ),
        ("True", writes)
    );
    assert_eq!(actual(&node, "p", "memory"), "64Mi");
    run(&mut node, sized("p", 3, "1", "64Mi"));
    assert_eq!(
        (
            node.condition("p", "PodResizeInProgress").as_str(),
            node.starts()
        ),
        ("absent", 1)
    );
}

#[test]
fn a_resize_ends_the_wait_of_a_crash_loop() {
    let mut node = Harness::new();
    node.script("img", Script::exits(secs(0), 137));
    run(&mut node, sized("p", 1, "1", "8Mi"));
    node.script("img", Script::runs());
    run(&mut node, sized("p", 2, "1", "64Mi"));
    assert_eq!(
        (node.running(), node.limits("c").memory),
        (1, Some(64 << 20))
    );
}

#[test]
fn containers_share_the_limit_of_their_pod_and_inherit_it_where_they_have_none() {
    let mut node = Harness::new();
    for (generation, memory) in [(1, 64), (2, 32)] {
        let mut pod = sized("p", generation, "1", "8Mi");
        pod["spec"]["containers"]
            .as_array_mut()
            .unwrap()
            .push(json!({"name": "d", "image": "img"}));
        pod["spec"]["resources"] = json!({"limits": {"memory": format!("{memory}Mi")}});
        run(&mut node, pod.clone());
        let own = node.limits("c");
        let none = node.limits("d");
        let whole = Some(memory << 20);
        assert_eq!(
            (own.memory, own.shared.memory, none.memory),
            (Some(8 << 20), whole, whole)
        );
        assert_eq!(node.status("p")["resources"], pod["spec"]["resources"]);
    }
}
