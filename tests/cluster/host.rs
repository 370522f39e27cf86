//! What a host gets from the library alone, without a socket or a `kube::Client`.

use std::time::Duration;

use coracle::{ApplyOptions, Cluster, ClusterBuilder, ClusterClock, ErrorKind};
use serde_json::{Value, json};

const MINUTE: Duration = Duration::from_mins(1);

fn builder() -> ClusterBuilder {
    Cluster::builder().clock(ClusterClock::Virtual)
}

fn notes(text: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "notes"},
        "data": {"text": text},
    })
}

fn job(container: Value) -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "task"},
        "spec": {
            "backoffLimit": 0,
            "template": {"spec": {"restartPolicy": "Never", "containers": [container]}},
        },
    })
}

fn get(target: &str) -> http::Request<String> {
    http::Request::get(target).body(String::new()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_host_watches_objects() {
    let cluster = builder().start().await.unwrap();
    let watch = get("/api/v1/configmaps?watch=true&fieldSelector=metadata.name%3Dnotes");
    let mut events = cluster.api().send(watch).await.into_body();
    cluster.apply(notes("new")).await.unwrap();

    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.extend_from_slice(&events.chunk().await.unwrap().unwrap());
    }
    let event: Value = serde_json::from_slice(&line).unwrap();
    assert_eq!(event["type"], "ADDED");
    assert_eq!(event["object"]["data"]["text"], "new");
}

#[tokio::test(start_paused = true)]
async fn a_host_reads_the_metrics_and_the_routes_of_coracle() {
    let cluster = builder().start().await.unwrap();
    cluster.apply(notes("new")).await.unwrap();
    for (path, part) in [
        ("/metrics", "apiserver_request_total"),
        ("/coracle/v1/status", "problems"),
    ] {
        let response = cluster.api().fetch(get(path)).await.unwrap();
        let body = String::from_utf8_lossy(response.body());
        assert_eq!(response.status(), 200, "{path}: {body}");
        assert!(body.contains(part), "{path}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_apply_with_a_wait_still_forces_conflicts() {
    let cluster = builder().start().await.unwrap();
    let other = ApplyOptions::new().field_manager("other");
    cluster.apply_with(notes("theirs"), &other).await.unwrap();

    let waiting = ApplyOptions::new().wait(MINUTE);
    cluster.apply_with(notes("ours"), &waiting).await.unwrap();
    let stored: Value = cluster.api().get("configmap/notes").await.unwrap();
    assert_eq!(stored["data"]["text"], "ours");
}

#[tokio::test(start_paused = true)]
async fn after_a_shutdown_the_error_says_that_the_cluster_has_stopped() {
    let cluster = builder().start().await.unwrap();
    cluster.shutdown().await.unwrap();
    let applied = cluster.apply(notes("late")).await;
    let deleted = cluster.delete(notes("late")).await;
    for error in [applied.unwrap_err(), deleted.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Stopped, "{error}");
        assert!(error.location().is_none(), "{error}");
    }
}

#[test]
fn a_builder_does_not_print_its_join_token() {
    let builder = Cluster::builder().join("first:6443", "very-secret");
    let printed = format!("{builder:?}");
    assert!(printed.contains("first:6443"), "{printed}");
    assert!(!printed.contains("very-secret"), "{printed}");
}

#[tokio::test(start_paused = true)]
async fn the_log_of_a_new_job_is_followed_from_its_first_line_to_its_end() {
    let builder = builder().function("task", async |context| {
        context.log("first");
        tokio::time::sleep(MINUTE).await;
        context.log("last");
    });
    let cluster = builder.start().await.unwrap();
    let mut manifest = job(json!({"name": "main", "image": "task"}));
    // A suspended Job certainly has no pod when the host begins to follow it.
    manifest["spec"]["suspend"] = true.into();
    cluster.apply(manifest.clone()).await.unwrap();
    let mut lines = cluster.logs("job/task").tail(0).follow().await.unwrap();
    manifest["spec"]["suspend"] = false.into();
    cluster.apply(manifest).await.unwrap();

    let mut texts = Vec::new();
    while let Some(line) = lines.next().await {
        texts.push(line.unwrap().text);
    }
    assert_eq!(texts, ["first", "last"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_job_has_its_exit_code_and_its_fuel() {
    // Each of the 1,000 rounds takes at least five instructions.
    const COUNTS: &str = r#"(module
      (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
      (memory (export "memory") 1)
      (func (export "_start") (local $round i32)
        (loop $again
          (local.set $round (i32.add (local.get $round) (i32.const 1)))
          (br_if $again (i32.lt_u (local.get $round) (i32.const 1000))))
        (call $exit (i32.const 3))))"#;
    let builder = builder().members(3).image("task", COUNTS.as_bytes());
    let cluster = builder.start().await.unwrap();
    let resources = json!({"limits": {"coracle.dev/fuel": "1M"}});
    let manifest = job(json!({"name": "main", "image": "task", "resources": resources}));
    let waiting = ApplyOptions::new().wait(MINUTE);
    let error = cluster.apply_with(manifest, &waiting).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Failed, "{error}");

    let exits = cluster.exits("job/task").await.unwrap();
    let [exit] = exits.as_slice() else {
        panic!("{exits:?}");
    };
    assert_eq!(exit.code, 3);
    assert_eq!(exit.reason, "Error");
    assert!((5_000..20_000).contains(&exit.fuel.unwrap()), "{exit:?}");
}
