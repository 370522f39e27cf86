//! Interfaces beyond WASI's core: configuration, logging, and the pod's lifecycle.

use coracle_runtime::barrier::Barrier;
use coracle_runtime::{ContainerId, PodMetadata, RuntimeCommand};
use coracle_test_targets::needs_wasm_targets;

use crate::support::{FIXED_BUCKET, POD, World};

fn pairs<const N: usize>(pairs: [(&str, &str); N]) -> Vec<(String, String)> {
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

#[needs_wasm_targets]
#[test]
fn a_component_reads_its_containers_environment_as_its_configuration() {
    let world = World::new();
    let id = world.launch_component("settings", |spec| {
        spec.env = pairs([("COLOR", "blue"), ("a.b-c", "1")]);
    });
    assert_eq!(world.exit(&id).code, 0);
    let said = world.log(&id, "stdout");
    for line in [
        "color Ok(Some(\"blue\"))",
        "nothing Ok(None)",
        r#"all Ok([("HOSTNAME", "web-0"), ("COLOR", "blue"), ("a.b-c", "1")])"#,
    ] {
        assert!(said.contains(line), "{line} is not in\n{said}");
    }
}

#[needs_wasm_targets]
#[test]
fn what_a_component_logs_is_a_line_each_with_its_level_and_context() {
    let world = World::new();
    let id = world.launch_component("settings", |_| {});
    assert_eq!(world.exit(&id).code, 0);
    assert_eq!(
        world.log(&id, "stderr"),
        "WARN tests: two\\nlines\nINFO: no context\n"
    );
}

#[needs_wasm_targets]
#[test]
fn a_component_that_imports_termination_is_notified_and_exits_by_itself() {
    let world = World::new();
    let id = world.launch_component("steadfast", |_| {});
    world.wait_for_log(&id, "stdout", "terminating false");
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 1);
    assert!(
        world.log(&id, "stdout").contains("told true true"),
        "{}",
        world.log(&id, "stdout")
    );
}

#[needs_wasm_targets]
#[test]
fn a_component_that_subscribes_after_the_stop_is_notified_immediately() {
    let world = World::new();
    let id = world.launch_component("steadfast", |_| {});
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 1);
}

#[needs_wasm_targets]
#[test]
fn a_component_that_ignores_termination_is_killed() {
    let world = World::new();
    let id = world.launch_component("steadfast", |spec| spec.args = vec!["deaf".to_owned()]);
    world.send(RuntimeCommand::StopContainer(id.clone()));
    world.wait_for_log(&id, "stdout", "told true true");
    world.send(RuntimeCommand::KillContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 137);
}

#[test]
fn a_component_that_does_not_import_termination_is_terminated_immediately() {
    let world = World::new();
    let spins = r#"(component
        (core module $m (func (export "run") (result i32) (loop (br 0)) (i32.const 0)))
        (core instance $i (instantiate $m))
        (func $run (result (result)) (canon lift (core func $i "run")))
        (instance $cli (export "run" (func $run)))
        (export "wasi:cli/run@0.2.0" (instance $cli)))"#;
    let id = world.launch(spins, |_| {});
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 143);
}

#[needs_wasm_targets]
#[test]
fn a_component_reports_readiness_and_repeats_are_suppressed() {
    let world = World::new();
    let id = world.launch_component("steadfast", |spec| spec.args = vec!["unready".to_owned()]);
    world.wait_for_log(&id, "stdout", "terminating false");
    assert_eq!(world.host.readiness_reports(), [false]);
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 1);
    assert_eq!(world.host.readiness_reports(), [false, true]);
}

#[needs_wasm_targets]
#[test]
fn reads_share_a_barrier_until_the_guest_makes_another_call_or_one_fails() {
    let world = World::new();
    for (between, expected) in [
        ("nothing", Barrier::Shared),
        ("computing", Barrier::Shared),
        ("clock", Barrier::New),
        ("sleep", Barrier::New),
        ("output", Barrier::New),
        ("set", Barrier::New),
    ] {
        let id = world.launch_component("keys", |spec| {
            spec.id.container = between.to_owned();
            spec.args = [FIXED_BUCKET, "get-around", "a", between]
                .map(str::to_owned)
                .into();
        });
        assert_eq!(world.exit(&id).code, 0);
        let barriers = std::mem::take(&mut *world.host.barriers.lock().unwrap());
        assert_eq!(barriers[0], Barrier::New, "{between}");
        let last_two = [expected, Barrier::Shared];
        assert!(barriers.ends_with(&last_two), "{between}: {barriers:?}");
    }
}

/// Starts a guest, and waits until its read has reached a store that does not answer.
async fn read_from_silent_store(world: &World) -> ContainerId {
    let id = world.launch_component("keys", |spec| {
        spec.args = ["stock", "get", "a"].map(str::to_owned).into();
    });
    world.host.gate_reached().await;
    id
}

#[needs_wasm_targets]
#[tokio::test]
async fn a_key_value_store_that_does_not_answer_fails_the_guests_call_once_the_host_gives_up() {
    let world = World::new();
    let id = read_from_silent_store(&world).await;
    world.host.open_gate();
    assert_eq!(world.exit(&id).code, 0);
    assert_eq!(
        world.log(&id, "stdout"),
        "get a Err(Error::Other(\"no answer\"))\n"
    );
}

#[needs_wasm_targets]
#[tokio::test]
async fn a_guest_can_be_stopped_while_its_key_value_store_does_not_answer() {
    let world = World::new();
    let id = read_from_silent_store(&world).await;
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 143);
    assert_eq!(world.log(&id, "stdout"), "");
}

#[needs_wasm_targets]
#[test]
fn a_component_reads_its_pods_metadata() {
    let world = World::new();
    let id = world.launch_component("steadfast", |spec| {
        spec.pod = PodMetadata {
            node: "laptop".to_owned(),
            labels: pairs([("app", "web"), ("tier", "front")])
                .into_iter()
                .collect(),
            annotations: pairs([("why", "to see")]).into_iter().collect(),
        };
    });
    world.wait_for_log(&id, "stdout", "annotations");
    let said = world.log(&id, "stdout");
    assert!(
        said.starts_with(&format!("default/{POD} {POD} on laptop at 10.42.0.5\n")),
        "{said}"
    );
    let maps = r#"labels [("app", "web"), ("tier", "front")] annotations [("why", "to see")]"#;
    assert!(said.contains(maps), "{said}");
}
