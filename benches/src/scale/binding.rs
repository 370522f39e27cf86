//! Bindings per second for pods that are already pending. The nodes have no agents, so no pod
//! starts.

use std::time::{Duration, Instant};

use anyhow::ensure;
use coracle::Cluster;
use coracle_api::{Method, Request, UserInfo};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use super::fleet::{TIMEOUT, cpu, until_quiet};
use super::{GROUP_MAX, Size, progress};
use crate::objects::{PODS, create_pods, get, patch, pod, post, send, until_count};
use crate::{Report, Target};

/// The scheduler's longest backoff. After it, every pod is only waiting for a node.
const RESTED: Duration = Duration::from_secs(11);
/// A label with one value on all nodes without agents.
const SITE: &str = "example.com/site";

/// One pod's anti-affinity keeps the others off all nodes. Its deletion opens all nodes with a
/// single write.
pub(super) async fn measure(report: &mut Report, Size { nodes, pods }: Size) -> anyhow::Result<()> {
    // Nodes that are not fake need a /24 each.
    let cluster = &Cluster::builder()
        .nodes(0)
        .pod_range([10, 128, 0, 0].into(), 9)
        .node_grace(GROUP_MAX)
        .start()
        .await?;
    stream::iter(0..nodes)
        .map(|number| make_node(cluster, number))
        .buffer_unordered(64)
        .try_collect::<()>()
        .await?;
    until_quiet().await?;
    progress(&format!("{nodes} nodes exist"));
    let term = json!({"labelSelector": {}, "topologyKey": SITE});
    let apart =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let blocker = pod(
        pods,
        &json!({"nodeName": "fake-0", "affinity": apart, "terminationGracePeriodSeconds": 0}),
    );
    send(cluster, post(PODS, blocker)).await?;
    create_pods(cluster, pods - 1, &Value::Null).await?;
    // The queue keeps the order of arrival, so the bench needs to read only this pod.
    send(cluster, post(PODS, pod(pods - 1, &Value::Null))).await?;
    let last = format!("pod-{:05}", pods - 1);
    cluster
        .wait_for(&format!("pod/{last}"), "PodScheduled=False", TIMEOUT)
        .await?;
    progress(&format!("{pods} pods wait"));
    tokio::time::sleep(RESTED).await;

    let before = cpu()?;
    let began = Instant::now();
    send(
        cluster,
        Request::new(
            Method::Delete,
            format!("{PODS}/pod-{pods:05}"),
            UserInfo::admin("admin"),
        ),
    )
    .await?;
    while send(cluster, get(&format!("{PODS}/{last}"))).await?.value()["spec"]["nodeName"].is_null()
    {
        ensure!(began.elapsed() < TIMEOUT, "the last pod is not bound");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    until_count(cluster, PODS, Some("spec.nodeName="), 0).await?;
    let rate = pods as f64 / began.elapsed().as_secs_f64();
    report.figure(
        &format!("{pods} waiting pods bound to {nodes} nodes"),
        rate,
        "/s",
        Target::AtLeast(3000.0),
    );
    report.time(
        "  CPU time for each",
        cpu()?.saturating_sub(before).div_f64(pods as f64),
        Target::None,
    );
    Ok(())
}

/// A Node without an agent, which stays Ready for its grace period.
async fn make_node(cluster: &Cluster, number: usize) -> anyhow::Result<()> {
    let name = format!("fake-{number}");
    let room = json!({"cpu": "1000", "memory": "4Ti", "pods": "5000"});
    let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady"});
    let node = json!({"kind": "Node", "apiVersion": "v1", "metadata": {"name": name, "labels": {SITE: "one"}}});
    send(
        cluster,
        Request::new(Method::Post, "/api/v1/nodes", UserInfo::admin("admin")).json(node),
    )
    .await?;
    let status = json!({"status": {"capacity": room, "allocatable": room, "conditions": [ready]}});
    patch(cluster, format!("/api/v1/nodes/{name}/status"), &status).await
}
