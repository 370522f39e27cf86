//! Modules that use CPU time and memory, under virtual time.

use std::time::Duration;

use serde_json::json;

use crate::support::virtual_time::{check_end, deployment, pods, read, run, start};

/// Grows by 16 pages (1 MiB) `steps` times, and then sleeps for a day.
fn grows(steps: u32) -> String {
    format!(
        r#"(module
            (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
            (memory (export "memory") 1)
            (func (export "_start") (local $i i32)
                (loop $again
                    (if (i32.eq (memory.grow (i32.const 16)) (i32.const -1)) (then unreachable))
                    (local.set $i (i32.add (local.get $i) (i32.const 1)))
                    (br_if $again (i32.lt_u (local.get $i) (i32.const {steps}))))
                (i64.store (i32.const 24) (i64.const 86400000000000))
                (drop (call $poll (i32.const 0) (i32.const 64) (i32.const 1) (i32.const 128)))))"#
    )
}

/// Runs this many million instructions and exits.
fn counts(millions: u32) -> String {
    format!(
        r#"(module (func (export "_start") (local $i i32)
            (loop $again
                (local.set $i (i32.add (local.get $i) (i32.const 1)))
                (br_if $again (i32.lt_u (local.get $i) (i32.const {turns}))))))"#,
        // The loop's body takes eight instructions.
        turns = millions * 1_000_000 / 8,
    )
}

#[tokio::test(start_paused = true)]
async fn containers_share_the_cpu_and_the_memory_of_their_pod() {
    let cluster = start(&[("counts", &counts(21)), ("grows", &grows(6))]).await;
    for (image, limits) in [("counts", "cpu: 500m"), ("grows", "memory: 10Mi")] {
        let containers = format!("[{{name: a, image: {image}}}, {{name: b, image: {image}}}]");
        run(
            &cluster,
            image,
            &format!("resources: {{limits: {{{limits}}}}}, containers: {containers}"),
        )
        .await;
    }
    // Two runs of two core-seconds take eight seconds at half a core.
    check_end(&cluster, "counts", "Succeeded", 8).await;
    let grows = read(&cluster, "/api/v1/namespaces/default/pods/grows").await;
    assert_eq!(grows["status"].to_string().matches("OOMKilled").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn instructions_take_time_and_more_of_it_with_less_cpu() {
    // 21 million instructions take a little over two core-seconds.
    let cluster = start(&[("counts", &counts(21))]).await;
    for (name, limits, seconds) in [
        ("whole", "", 2),
        ("quarter", "cpu: 250m", 8),
        ("rated", "coracle.dev/fuel-per-second: 4M", 5),
    ] {
        run(
            &cluster,
            name,
            &format!(
                "containers: [{{name: c, image: counts, resources: {{limits: {{{limits}}}}}}}]"
            ),
        )
        .await;
        check_end(&cluster, name, "Succeeded", seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_deployment_of_guests_rolls_out() {
    let cluster = start(&[
        ("example.com/web:1", &grows(1)),
        ("example.com/web:2", &grows(2)),
    ])
    .await;
    cluster.apply(&deployment("web", 3)).await.unwrap();
    cluster
        .wait_for("deployment/web", "readyReplicas=3", Duration::from_mins(1))
        .await
        .unwrap();
    cluster
        .apply(&deployment("web", 3).replace("web:1", "web:2"))
        .await
        .unwrap();
    for condition in ["observedGeneration=2", "updatedReplicas=3", "replicas=3"] {
        cluster
            .wait_for("deployment/web", condition, Duration::from_mins(1))
            .await
            .unwrap();
    }
    let pods = pods(&cluster).await;
    let staying = pods
        .iter()
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    let found = staying.map(|pod| {
        json!([
            pod["spec"]["containers"][0]["image"],
            pod["status"]["containerStatuses"][0]["ready"]
        ])
    });
    assert_eq!(
        found.collect::<Vec<_>>(),
        vec![json!(["example.com/web:2", true]); 3]
    );
}
