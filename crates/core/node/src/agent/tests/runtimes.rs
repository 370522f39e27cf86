//! Which of a node's runtimes runs a pod, and the effect on its sandbox.

use coracle_api::resources::RUNTIME_CLASSES;
use coracle_runtime::{RuntimeError, RuntimeEvent, RuntimeKind};
use expect_test::expect;
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::fake::Script;

#[test]
fn a_pod_without_a_runtime_class_waits_for_its_image_to_select_the_runtime() {
    let mut h = Harness::with_containers();
    h.script("example.com/web:1", Script::pull_error("no such host"));
    let mut web = pod("web");
    web["spec"]["containers"][0]["image"] = json!("example.com/web:1");
    h.apply(web);
    h.advance(secs(2));
    assert_eq!(
        h.status("web")["containerStatuses"][0]["state"]["waiting"]["reason"],
        "ImagePullBackOff"
    );
    assert!(
        h.status("web")["podIP"].is_null(),
        "its address depends on what runs it"
    );
    h.script("example.com/web:1", Script::runs());
    h.advance(secs(20));
    h.check_pulls(expect![[r#"
        +0s pull example.com/web:1
        +10s pull example.com/web:1
    "#]]);
    assert_eq!(
        (h.sandbox().runtime, h.last_phase("web")),
        (RuntimeKind::Wasm, "Running")
    );
    assert_eq!(h.status("web")["podIP"], "10.42.0.128");
}

/// Returns a pod with one container per image.
fn pod_of(name: &str, images: &[&str]) -> Value {
    let mut pod = pod(name);
    let container =
        |image: &&str| json!({"name": image, "image": image, "imagePullPolicy": "IfNotPresent"});
    pod["spec"]["containers"] = images.iter().map(container).collect();
    pod
}

#[test]
fn webassembly_beside_a_linux_container_is_a_guest_in_its_sandbox() {
    let mut h = Harness::with_containers();
    h.script("proxy", Script::is_linux_image());
    h.apply(pod_of("web", &["app", "proxy", "late"]));
    h.run_until_idle();
    assert_eq!(
        (h.sandbox().runtime, h.last_phase("web")),
        (RuntimeKind::Container, "Running")
    );
    let status = h.status("web");
    assert_eq!(
        status["podIP"], "10.42.0.2",
        "its address is one of the bridge"
    );
    let ids: Vec<&str> = status["containerStatuses"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|c| c["containerID"].as_str())
        .collect();
    assert_eq!(
        ids,
        [
            "wasmtime://uid-web/app/0",
            "docker://uid-web/proxy/0",
            "wasmtime://uid-web/late/0"
        ]
    );
    h.restart();
    h.advance(secs(1));
    assert_eq!(
        (h.sandbox().runtime, h.last_phase("web")),
        (RuntimeKind::Container, "Running")
    );
}

#[test]
fn a_pod_is_webassembly_alone_once_all_of_its_images_are() {
    let mut h = Harness::with_containers();
    h.script("late", Script::pull_error("no such host"));
    h.apply(pod_of("web", &["app", "late"]));
    h.advance(secs(2));
    assert!(
        h.status("web")["podIP"].is_null(),
        "the other image may be one of processes"
    );
    h.script("late", Script::runs());
    h.advance(secs(20));
    assert_eq!(
        (h.sandbox().runtime, h.last_phase("web")),
        (RuntimeKind::Wasm, "Running")
    );
}

#[test]
fn nobody_waits_for_the_images_behind_a_linux_container() {
    let mut h = Harness::with_containers();
    h.script("proxy", Script::is_linux_image());
    h.script("late", Script::pull_error("no such host"));
    h.apply(pod_of("web", &["proxy", "late"]));
    h.advance(secs(2));
    assert_eq!(
        (h.sandbox().runtime, h.running()),
        (RuntimeKind::Container, 1)
    );
}

#[test]
fn a_runtime_class_selects_a_pods_runtime_and_which_half_of_the_range_it_is_in() {
    let mut h = Harness::with_containers();
    h.cluster_object(RUNTIME_CLASSES, "containers", json!({"handler": "runc"}));
    let mut web = pod("web");
    web["spec"]["runtimeClassName"] = json!("containers");
    web["spec"]["containers"][0]["tty"] = json!(true);
    h.apply(web);
    h.run_until_idle();
    assert_eq!(h.sandbox().runtime, RuntimeKind::Container);
    assert_eq!(h.status("web")["podIP"], "10.42.0.2");
    assert_eq!(h.last_phase("web"), "Running");
    let id = h.status("web")["containerStatuses"][0]["containerID"].clone();
    assert_eq!(id, "docker://uid-web/c/0");
}

#[test]
fn an_annotation_asks_for_wasm_whatever_the_image() {
    let mut h = Harness::with_containers();
    let mut web = pod("web");
    web["metadata"]["annotations"] = json!({"module.wasm.image/variant": "compat-smart"});
    h.apply(web);
    h.run_until_idle();
    assert_eq!(h.sandbox().runtime, RuntimeKind::Wasm);
}

#[test]
fn a_pod_on_the_hosts_network_has_its_address_and_takes_none() {
    let mut h = Harness::with_containers();
    h.cluster_object(RUNTIME_CLASSES, "containers", json!({"handler": "docker"}));
    for name in ["one", "two"] {
        let mut pod = pod(name);
        pod["spec"]["runtimeClassName"] = json!("containers");
        pod["spec"]["hostNetwork"] = json!(name == "one");
        h.apply(pod);
        h.run_until_idle();
    }
    assert_eq!(h.status("one")["podIP"], "127.0.0.1");
    assert_eq!(h.status("two")["podIP"], "10.42.0.2");
}

/// A probe that is due but cannot run must not keep the agent busy, which would starve all other
/// inputs.
#[test]
fn a_container_that_was_adopted_is_not_probed_before_its_sandbox_is_there() {
    let mut h = Harness::new();
    let mut web = pod("web");
    web["spec"]["containers"][0]["livenessProbe"] =
        json!({"tcpSocket": {"port": 80}, "periodSeconds": 1});
    h.apply(web);
    h.advance(secs(10));
    h.sandboxes_wait();
    h.restart_agent_without_state();
    h.advance(secs(10));
    assert_eq!(h.running(), 1);
}

#[test]
fn a_linux_container_is_rejected_in_a_pod_that_restricts_its_hosts() {
    let mut h = Harness::with_containers();
    h.script("proxy", Script::is_linux_image());
    let mut web = pod_of("web", &["app", "proxy"]);
    web["metadata"]["annotations"] = json!({"coracle.dev/allowed-hosts": "example.com"});
    h.apply(web);
    h.advance(secs(2));
    let waiting = &h.status("web")["containerStatuses"][1]["state"]["waiting"];
    assert_eq!(
        (waiting["reason"].as_str(), h.running()),
        (Some("CreateContainerConfigError"), 1)
    );
    assert!(
        waiting["message"]
            .as_str()
            .unwrap()
            .contains("restricts only WebAssembly"),
        "{waiting}"
    );
}

#[test]
fn a_runtimes_report_is_published_even_if_it_arrives_during_a_status_update() {
    let mut h = Harness::with_containers();
    h.run_until_idle();
    for result in [Err(RuntimeError::new("no FUSE")), Ok(())] {
        h.step(crate::Input::Runtime(RuntimeEvent::Fuse(result)));
    }
    h.run_until_idle();
    let features = h.node_status()["declaredFeatures"].to_string();
    assert!(features.contains("CoracleFuseVolumes"), "{features}");
}
