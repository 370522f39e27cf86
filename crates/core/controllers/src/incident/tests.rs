use expect_test::expect;

use super::*;
use crate::cleanup::expiry::ExpiryController;
use crate::testing::Harness;

const WEB: &str = "deployment/web \n rs/web-1 owner=deployment/web";

fn harness(fixture: &str) -> Harness {
    let recorder = Box::new(IncidentController::default());
    Harness::new(
        vec![recorder, Box::new(ExpiryController::of_events())],
        fixture,
    )
}

/// Returns a fixture's word for a field. Its JSON must have no literal space.
fn field(path: &str, value: &Value) -> String {
    format!("{path}={}", value.to_string().replace(' ', "\\u0020"))
}

/// Reports that the last instance of a pod's container has just ended in this way.
fn exit(h: &mut Harness, pod: &str, mut end: Value) {
    end["finishedAt"] = h.world.now.wall.rfc3339().into();
    let statuses = json!([{"name": "c", "lastState": {"terminated": end}}]);
    h.apply(&format!(
        "{pod} {}",
        field("status.containerStatuses", &statuses)
    ));
    h.advance(Duration::from_secs(10));
}

fn disrupt(h: &mut Harness, pod: &str, reason: &str, message: &str) {
    let time = h.world.now.wall.rfc3339();
    let conditions = json!([{
        "type": "DisruptionTarget", "status": "True", "lastTransitionTime": time,
        "reason": reason, "message": message,
    }]);
    h.apply(&format!(
        "{pod} {}",
        field("status.conditions", &conditions)
    ));
}

fn recorded(h: &Harness) -> Vec<String> {
    let view = h.world.view();
    let line = |event: &Arc<Object>| {
        let value = event.value(None);
        let event = Event(&value);
        let names = [event.involved_object().name(), event.related().name()];
        format!(
            "{} x{}: {}",
            names.join(" "),
            event.count(),
            event.message()
        )
    };
    let mut lines: Vec<String> = incidents(&view, "default").map(line).collect();
    lines.sort();
    lines
}

#[test]
fn each_cause_of_a_restart_is_counted_once_and_a_change_is_none() {
    let mut h = harness(WEB);
    let pod = "pod/a owner=rs/web-1 node=desk";
    let probe = format!(
        "{}liveness probe",
        coracle_api::phrases::STOPPED_FOR_FAILING
    );
    for end in [
        json!({"exitCode": 1, "reason": "Error"}),
        json!({"exitCode": 137, "reason": "OOMKilled"}),
        json!({"exitCode": 1, "reason": "Error", "message": "no database"}),
        json!({"exitCode": 0, "reason": "Completed", "message": probe}),
        json!({"exitCode": 143, "message": coracle_api::phrases::STOPPED_FOR_CHANGE}),
        json!({"exitCode": 137, "message": coracle_api::phrases::NODE_RESTARTED}),
    ] {
        exit(&mut h, pod, end);
        // A new leader looks at every pod again.
        h.manager.resync(&h.world.view());
        h.run_until_idle();
    }
    expect![[r#"
        web a x1: Container c ended with a restart of node desk
        web a x1: Container c ran out of memory
        web a x1: Container c was killed, because it failed its liveness probe
        web a x2: Container c exited with code 1: no database"#]]
    .assert_eq(&recorded(&h).join("\n"));
}

#[test]
fn a_pod_that_is_gone_before_its_reconcile_is_recorded_for_a_day() {
    let mut h = harness(&format!(
        "{WEB} \n node/desk Ready=Unknown \n node/hall Ready=True"
    ));
    for (pod, node, reason, message) in [
        (
            "pod/a",
            "desk",
            "VolumeFailover",
            "Node desk can no longer write to claim data",
        ),
        ("pod/b", "desk", "DeletionByTaintManager", "a taint"),
        (
            "pod/c",
            "hall",
            "EvictionByEvictionAPI",
            "Eviction API: evicting",
        ),
    ] {
        disrupt(
            &mut h,
            &format!("{pod} owner=rs/web-1 node={node}"),
            reason,
            message,
        );
        h.world.remove(pod);
    }
    h.advance(Duration::from_hours(23));
    expect![[r#"
        web a x1: The pod failed over: Node desk can no longer write to claim data
        web b x1: The pod was evicted, because node desk had stopped responding
        web c x1: The pod was evicted from node hall: Eviction API: evicting"#]]
    .assert_eq(&recorded(&h).join("\n"));
    h.advance(Duration::from_hours(1));
    assert!(recorded(&h).is_empty());
}

#[test]
fn a_workload_and_a_namespace_keep_only_their_latest_incidents() {
    let mut h = harness(WEB);
    exit(&mut h, "pod/quiet", json!({"exitCode": 1}));
    for number in 10..40 {
        exit(
            &mut h,
            &format!("pod/a{number} owner=rs/web-1"),
            json!({"exitCode": 1}),
        );
    }
    let before = recorded(&h);
    assert_eq!(before.len(), 1 + PER_WORKLOAD_MAX);
    assert!(
        before[0].starts_with("quiet") && before[1].starts_with("web a20"),
        "{before:?}"
    );
    h.advance(PROTECTED_FOR);
    let lost = json!({"exitCode": 137, "message": coracle_api::phrases::NODE_RESTARTED});
    exit(&mut h, "pod/routine owner=rs/web-1", lost);
    h.manager.resync(&h.world.view());
    h.run_until_idle();
    assert_eq!(recorded(&h), before);

    h.advance(PROTECTED_FOR);
    for number in 0..=PER_NAMESPACE_MAX {
        disrupt(
            &mut h,
            &format!("pod/b{number}"),
            "PreemptionByScheduler",
            "",
        );
    }
    h.run_until_idle();
    let after = recorded(&h);
    assert_eq!(after.len(), PER_NAMESPACE_MAX);
    assert!(after.iter().all(|line| line.starts_with('b')));
}
