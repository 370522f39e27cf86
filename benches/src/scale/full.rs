//! A full-size cluster: its startup, idle cost, response times and handling of a node failure.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use coracle::Cluster;
use coracle_api::cluster::fake_node;
use serde_json::{Value, json};

use super::fleet::{Fleet, NAME, TIMEOUT, load, resident, until_quiet};
use super::{Size, progress};
use crate::client::{self, Reads, Version};
use crate::load::Measured;
use crate::objects::{PODS, count, get, patch, pod, post, send};
use crate::{Report, Target};

/// With Kubernetes' defaults, eviction takes 350 s. This is the shortest grace period that keeps
/// the default heartbeat interval.
const GRACE: Duration = Duration::from_secs(40);
const TOLERATION: Duration = Duration::from_secs(5);
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// Two rounds of heartbeats.
const IDLE: Duration = Duration::from_secs(20);
const PROBES: usize = 200;
const ALL_PODS: &str = "/api/v1/pods";

pub(super) async fn measure(report: &mut Report, Size { nodes, pods }: Size) -> anyhow::Result<()> {
    let began = Instant::now();
    let builder = Cluster::builder()
        .nodes(0)
        .fake_nodes(nodes)
        .node_grace(GRACE)
        .pod_toleration(TOLERATION);
    let (cluster, mut fleet) = Fleet::start(builder).await?;
    fleet.grow(pods).await?;
    let what = format!("{nodes} nodes and {pods} pods, from the start until all are Ready");
    report.figure(
        &what,
        began.elapsed().as_secs_f64(),
        "s",
        Target::AtMost(300.0),
    );
    report.figure(
        "  resident memory",
        resident()? / 1e9,
        "GB",
        Target::AtMost(4.0),
    );
    until_quiet().await?;
    report.figure(
        "  idle, with heartbeats: share of one core",
        load(IDLE).await? * 100.0,
        "%",
        Target::AtMost(20.0),
    );
    answers(report, &cluster, PROBES.min(nodes)).await?;
    death(report, &cluster, &fleet).await
}

async fn answers(report: &mut Report, cluster: &Cluster, probes: usize) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for number in 0..probes {
        let began = Instant::now();
        send(cluster, post(PODS, pod(number, &Value::Null))).await?;
        cluster
            .wait_for(&format!("pod/pod-{number:05}"), "PodScheduled", TIMEOUT)
            .await?;
        times.push(began.elapsed());
    }
    let p99 = |times: Vec<Duration>| Measured::new(0.0, times).quantile(0.99);
    report.time(
        "  a pod from its creation until it is bound: 99 % within",
        p99(times),
        Target::AtMost(100.0),
    );
    let reads = Reads {
        version: Version::Http2,
        times: PROBES,
        path: format!("{PODS}/pod-00000"),
        accept: TABLE.to_owned(),
    };
    let (times, _) = tokio::task::block_in_place(|| client::run(cluster, reads))?;
    report.time(
        "  the request of `kubectl get pod X`, over TLS: 99 % within",
        p99(times),
        Target::AtMost(20.0),
    );
    Ok(())
}

/// A fake node falls silent when it loses its annotation.
async fn death(report: &mut Report, cluster: &Cluster, fleet: &Fleet) -> anyhow::Result<()> {
    let one = send(
        cluster,
        get(&format!("/api/v1/namespaces/{NAME}/pods")).query("limit", "1"),
    )
    .await?
    .value();
    let node = one["items"][0]["spec"]["nodeName"]
        .as_str()
        .context("a Ready pod has a node")?;
    progress(&format!("node {node} falls silent"));
    let began = Instant::now();
    let silence = json!({"metadata": {"annotations": {fake_node::ANNOTATION: null}}});
    patch(cluster, format!("/api/v1/nodes/{node}"), &silence).await?;
    // The store has an index of this field. The Deployment reports the loss of the pods during the
    // toleration.
    let selector = format!("spec.nodeName={node},metadata.namespace!=default");
    while count(cluster, ALL_PODS, Some(&selector)).await? > 0 {
        ensure!(
            began.elapsed() < TIMEOUT,
            "the pods of {node} were not deleted"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    fleet.until_ready().await?;
    let what = format!(
        "  a node dies, its pods are replaced (grace {GRACE:?}, toleration {TOLERATION:?})"
    );
    report.figure(
        &what,
        began.elapsed().as_secs_f64(),
        "s",
        Target::AtMost(60.0),
    );
    Ok(())
}
