//! Guests that use the interfaces for termination, readiness and configuration.

use super::*;
use crate::support::component::component;
use crate::support::virtual_time::{apply, status};

/// Runs a program from `tests/guests` that exits with 1 on termination, or never if it is `deaf`.
/// Its pod runs for 100 seconds, followed by a 40-second grace period. Returns how and when it
/// exited.
async fn run_and_terminate(words: Value) -> (Value, u64) {
    let cluster = virtual_cluster()
        .nodes(1)
        .image("example.com/steadfast:1", component("steadfast"));
    let cluster = cluster.start().await.unwrap();
    let started = cluster.now();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "steadfast"},
        "spec": {
            "restartPolicy": "Never", "activeDeadlineSeconds": 100, "terminationGracePeriodSeconds": 40,
            "containers": [{"name": "main", "image": "example.com/steadfast:1", "args": words}],
        },
    });
    cluster.apply(&pod.to_string()).await.unwrap();
    cluster
        .wait_for("pod/steadfast", "phase=Failed", Duration::from_mins(5))
        .await
        .unwrap();
    let passed = cluster.now().duration_since(started).unwrap().as_secs();
    (
        status(&cluster, "steadfast").await["state"]["terminated"]["exitCode"].clone(),
        passed,
    )
}

#[coracle_test_targets::needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_guest_that_handles_termination_exits_gracefully() {
    let (code, passed) = run_and_terminate(json!([])).await;
    assert_eq!(code, 1);
    assert!((100..105).contains(&passed), "{passed}");
}

#[coracle_test_targets::needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_guest_that_ignores_termination_is_killed_after_its_grace_period() {
    let (code, passed) = run_and_terminate(json!(["deaf"])).await;
    assert_eq!(code, 137);
    assert!((140..145).contains(&passed), "{passed}");
}

#[coracle_test_targets::needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_guest_can_report_that_it_is_not_ready() {
    let cluster = virtual_cluster()
        .nodes(1)
        .image("example.com/steadfast:1", component("steadfast"));
    let cluster = cluster.start().await.unwrap();
    apply(&cluster, "steadfast", "Never", json!({"args": ["unready"]})).await;
    cluster
        .wait_for("pod/steadfast", "phase=Running", Duration::from_mins(1))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(status(&cluster, "steadfast").await["ready"], false);
    assert!(
        cluster
            .wait_for("pod/steadfast", "Ready", Duration::from_secs(5))
            .await
            .is_err()
    );
}

#[coracle_test_targets::needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_guest_reads_a_config_map_as_its_configuration() {
    let cluster = virtual_cluster()
        .nodes(1)
        .image("example.com/settings:1", component("settings"));
    let cluster = cluster.start().await.unwrap();
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "paint"}, "data": {"COLOR": "red"}});
    cluster.apply(&map.to_string()).await.unwrap();
    apply(
        &cluster,
        "settings",
        "Never",
        json!({"envFrom": [{"configMapRef": {"name": "paint"}}]}),
    )
    .await;
    cluster
        .wait_for("pod/settings", "phase=Succeeded", Duration::from_mins(1))
        .await
        .unwrap();
    let ended = status(&cluster, "settings").await["state"]["terminated"].clone();
    assert_eq!(ended["message"], r#"Ok(Some("red"))"#);
}
