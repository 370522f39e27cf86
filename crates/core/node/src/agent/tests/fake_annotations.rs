//! The default behavior of containers on a fake node.

use coracle_api::resources::PODS;
use coracle_api::{Attributes, Object, ObjectKey, Revision};
use coracle_runtime::{ContainerId, ContainerSpec, RuntimeCommand, RuntimeEvent};
use serde_json::json;

use super::harness::{Harness, pod, secs};
use crate::fake::FakeRuntime;

#[test]
fn fake_pods_survive_their_process_without_a_write_or_an_event_and_exit_on_time() {
    let mut h = Harness::new();
    let mut web = pod("web");
    let mut job = pod("job");
    web["spec"]["initContainers"] = json!([{"name": "migrate", "image": "m"}]);
    web["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
    job["spec"]["restartPolicy"] = json!("Never");
    job["metadata"]["annotations"] = json!({"pod-complete.stage.kwok.x-k8s.io/delay": "90s"});
    h.apply(web);
    h.apply(job);
    h.advance(secs(30));
    let before = h.pod_traffic();
    h.take_over();
    h.advance(secs(59));
    assert_eq!((h.pod_traffic(), h.running()), (before, 2));
    h.advance(secs(1));
    assert_eq!(h.last_phase("job"), "Succeeded");
    h.pod_condition("web", "Ready", "False");
    h.run_until_idle();
    assert_eq!(h.condition("web", "Ready"), "True");
    // The status also holds while the runtime has not confirmed the sandbox.
    let before = h.pod_traffic();
    h.sandboxes_wait();
    h.take_over();
    h.run_until_idle();
    assert_eq!(h.pod_traffic(), before);
}

#[test]
fn init_containers_exit_immediately_and_the_others_keep_running() {
    let mut h = Harness::new();
    let mut pod = pod("web");
    pod["spec"]["initContainers"] = json!([
        {"name": "migrate", "image": "m"}, {"name": "proxy", "image": "p", "restartPolicy": "Always"}, {"name": "fill", "image": "f"}]);
    h.apply(pod);
    h.run_until_idle();
    assert_eq!(h.condition("web", "Ready"), "True");
    h.advance(secs(3600));
    assert_eq!(h.starts(), 4);
}

#[test]
fn a_pod_that_is_to_complete_does_so_after_a_second_or_as_its_annotations_say() {
    let mut h = Harness::new();
    let of = |name: &str, policy: &str, annotations: serde_json::Value| {
        let mut pod = pod(name);
        pod["spec"]["restartPolicy"] = json!(policy);
        pod["metadata"]["annotations"] = annotations;
        pod
    };
    h.apply(of("hook", "Never", json!({})));
    h.apply(of("task", "OnFailure", json!({})));
    h.apply(of(
        "long",
        "Never",
        json!({"pod-complete.stage.kwok.x-k8s.io/delay": "1m30s"}),
    ));
    h.apply(of("wrong", "Never", json!({"coracle.dev/exit-code": "3"})));
    h.apply(of(
        "loop",
        "Always",
        json!({"coracle.dev/exit-code": "1", "pod-complete.stage.kwok.x-k8s.io/delay": "5s"}),
    ));
    h.apply(of(
        "typo",
        "Never",
        json!({"pod-complete.stage.kwok.x-k8s.io/delay": "soon"}),
    ));
    h.advance(std::time::Duration::from_millis(999));
    assert_eq!(h.status("hook")["phase"], "Running");
    h.advance(secs(30));
    let phase = |name: &str| h.status(name)["phase"].as_str().unwrap().to_owned();
    assert_eq!(
        ["hook", "task", "long", "wrong"].map(phase),
        ["Succeeded", "Succeeded", "Running", "Failed"]
    );
    assert_eq!(
        h.status("wrong")["containerStatuses"][0]["state"]["terminated"]["exitCode"],
        3
    );
    assert_eq!(h.status("loop")["containerStatuses"][0]["restartCount"], 2);
    assert_eq!(
        h.status("typo")["containerStatuses"][0]["state"]["waiting"]["message"],
        "annotation pod-complete.stage.kwok.x-k8s.io/delay: \"soon\" is not a valid duration"
    );
    h.advance(secs(60));
    assert_eq!(h.status("long")["phase"], "Succeeded");
}

#[test]
fn containers_use_what_their_pods_annotations_say_at_the_time() {
    let mut runtime = FakeRuntime::new();
    let mut now = coracle_base::Now::default();
    let id = ContainerId {
        pod: "u".into(),
        container: "c".into(),
        instance: 0,
    };
    let annotated =
        |cpu: &str| json!({"kwok.x-k8s.io/usage-cpu": cpu, "kwok.x-k8s.io/usage-memory": "64Mi"});
    let mut spec = ContainerSpec::new(id.clone(), "img");
    spec.pod.annotations = serde_json::from_value(annotated("250m")).unwrap();
    runtime.command(&RuntimeCommand::CreateContainer(Box::new(spec)), now);
    runtime.command(&RuntimeCommand::StartContainer(id.clone()), now);
    let usage = |runtime: &mut FakeRuntime, now| {
        let events = runtime.command(&RuntimeCommand::Stats, now);
        let Some((_, RuntimeEvent::Stats(stats))) = events.into_iter().next() else {
            panic!("no stats")
        };
        stats
            .get(&id.to_string())
            .map(|usage| (usage.cpu_nanos, usage.memory_bytes))
    };
    now = now.after(secs(10));
    assert_eq!(usage(&mut runtime, now), Some((2_500_000_000, 64 << 20)));
    let changed = |annotations| {
        let pod = json!({"metadata": {"uid": "u", "annotations": annotations}});
        Object::new(
            ObjectKey::new(PODS, "default", "p"),
            Revision(1),
            pod,
            Attributes::new(),
        )
    };
    runtime.pod_changed(&changed(annotated("1")), now);
    now = now.after(secs(10));
    assert_eq!(usage(&mut runtime, now), Some((12_500_000_000, 64 << 20)));
    runtime.pod_changed(&changed(json!({})), now);
    assert_eq!(usage(&mut runtime, now), None);
}
