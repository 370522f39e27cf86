//! Pods that run to completion, created through the API.

use std::time::{Duration, Instant};

use anyhow::ensure;
use coracle::Cluster;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use super::port::ENDS;
use crate::objects::{PODS, count, post, send};
use crate::{Report, Target};

const RUNS: usize = 3_000;
/// The number of requests in flight.
const CONCURRENCY: usize = 64;
/// The polling interval. Each poll scans all pods.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_mins(3);
const IMAGE: &str = "example.com/ends:1";

/// Measures the time from the first request until the last pod has Succeeded, with fsync.
pub(super) async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .data_dir(directory.path())
        .image(IMAGE, ENDS.as_bytes())
        .node_capacity(64_000, 64 << 30, 5_000)
        .start()
        .await?;
    // The first pod compiles the image.
    run(&cluster, "first", 1).await?;
    let began = Instant::now();
    run(&cluster, "run", RUNS).await?;
    let rate = RUNS as f64 / began.elapsed().as_secs_f64();
    let what =
        format!("{RUNS} pods created, run to completion and Succeeded through the API, fsync");
    report.figure(&what, rate, "/s", Target::AtLeast(200.0));
    cluster.shutdown().await?;
    Ok(())
}

async fn run(cluster: &Cluster, name: &str, pods: usize) -> anyhow::Result<()> {
    let pod = |number: usize| {
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("{name}-{number}")},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": IMAGE}]},
        })
    };
    stream::iter(0..pods)
        .map(|number| send(cluster, post(PODS, pod(number))))
        .buffer_unordered(CONCURRENCY)
        .try_for_each(|_| std::future::ready(Ok(())))
        .await?;
    let deadline = Instant::now() + TIMEOUT;
    while count(cluster, PODS, Some("status.phase!=Succeeded")).await? > 0 {
        ensure!(
            Instant::now() < deadline,
            "not all of {pods} pods have Succeeded"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
