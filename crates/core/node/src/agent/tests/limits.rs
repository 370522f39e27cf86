//! Tests the memory use of idle pods, and of pods whose specs expand beyond the node's limits.

use expect_test::expect;
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};

/// Creates a node with a 1 MiB ConfigMap named `large`, and a pod modified by `change`.
fn node_with(change: impl FnOnce(&mut Value)) -> Harness {
    let mut h = Harness::new();
    h.config_map("large", json!({"k": "x".repeat(1 << 20)}));
    let mut pod = pod("web");
    change(&mut pod["spec"]);
    h.apply(pod);
    h.run_until_idle();
    h
}

fn waiting_message(h: &Harness) -> Value {
    h.status("web")["containerStatuses"][0]["state"]["waiting"]["message"].take()
}

#[test]
fn a_container_waits_when_its_variables_or_arguments_multiply() {
    let source = json!({"configMapRef": {"name": "large"}});
    let reference =
        json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "large", "key": "k"}}});
    for (field, item) in [
        ("env", json!({"name": "k", "value": "$(k)$(k)"})),
        ("env", reference),
        ("envFrom", source.clone()),
        ("args", json!("$(k)")),
    ] {
        let h = node_with(|spec| {
            spec["containers"][0]["envFrom"] = json!([source]);
            spec["containers"][0][field] = vec![item; 4].into();
        });
        assert_eq!(
            waiting_message(&h),
            "the container's variables and arguments take more than 4194304 bytes",
            "{field}"
        );
    }
}

#[test]
fn the_volumes_of_a_pod_share_one_limit() {
    let volume = |number| json!({"name": format!("v{number}"), "configMap": {"name": "large"}});
    let h = node_with(|spec| spec["volumes"] = (0..64).map(volume).collect());
    h.check_event("FailedMount", expect![[r#"
        +0s Warning FailedMount MountVolume.SetUp failed for volume "v63" : the files of the pod's volumes take more than 67108864 bytes
    "#]]);
}

#[test]
fn a_path_of_too_many_levels_reaches_no_runtime() {
    let path = ["a"; 65].join("/");
    let items = json!([{"key": "k", "path": path}]);
    let h = node_with(|spec| {
        spec["volumes"] = json!([{"name": "v", "configMap": {"name": "large", "items": items}}]);
    });
    assert_eq!(h.starts(), 0);
    let h = node_with(|spec| {
        spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
        spec["containers"][0]["volumeMounts"] =
            json!([{"name": "v", "mountPath": "/v", "subPath": path}]);
    });
    assert_eq!(
        waiting_message(&h),
        "a path in a volume must have at most 64 levels"
    );
}

#[test]
fn an_idle_pod_keeps_no_decoded_spec() {
    let mut h = node_with(|_| ());
    h.apply(pod("other"));
    assert!(h.holds_decoded_spec());
    h.run_until_idle();
    h.advance(secs(30));
    assert_eq!(h.running(), 2);
    assert!(!h.holds_decoded_spec());
}

#[test]
fn a_pod_stays_decoded_between_its_probes() {
    let mut h = node_with(|spec| {
        spec["containers"][0]["livenessProbe"] = json!({"tcpSocket": {"port": 80}});
    });
    h.advance(secs(35));
    assert!(h.holds_decoded_spec());
}
