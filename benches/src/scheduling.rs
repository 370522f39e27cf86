//! How quickly many pending pods are scheduled.

use std::time::Duration;

use coracle::Cluster;
use coracle_api::{Method, Request, UserInfo};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::objects::{PODS, create_pods, send, until_count};
use crate::report::{CpuTime, timed};
use crate::{Report, Target};

const NODES: usize = 100;
const PENDING: usize = 3_000;
/// The scheduler's longest backoff. After it, every pod is only waiting for a node.
pub(crate) const RESTED: Duration = Duration::from_secs(11);
/// A label with one value on all nodes without agents.
pub(crate) const SITE: &str = "example.com/site";

/// Schedules 3,000 pods that select a label, which is then added to all 100 nodes. The time
/// includes Events and fsync.
///
/// The first run uses nodes without agents and with room for all pods, so it measures only the
/// scheduler and its writes. The second uses fake nodes, which run the pods and reject more
/// than 110. A rejected pod waits for its backoff, as in Kubernetes.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .nodes(0)
        .data_dir(directory.path())
        .start()
        .await?;
    try_join_all((0..NODES).map(|number| make_node(&cluster, number))).await?;
    time_binding(
        &cluster,
        report,
        "3,000 pending pods bound to 100 fake nodes, fsync",
        Target::AtMost(1000.0),
    )
    .await?;
    cluster.shutdown().await?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .nodes(0)
        .fake_nodes(NODES)
        .data_dir(directory.path())
        .start()
        .await?;
    time_binding(
        &cluster,
        report,
        "  the same, and the nodes run them meanwhile",
        Target::None,
    )
    .await?;
    let (time, result) = timed(until_count(
        &cluster,
        PODS,
        Some("status.phase!=Running"),
        0,
    ))
    .await;
    result?;
    report.time("  and all of them Running, after that", time, Target::None);
    cluster.shutdown().await?;
    Ok(())
}

async fn time_binding(
    cluster: &Cluster,
    report: &mut Report,
    title: &str,
    target: Target,
) -> anyhow::Result<()> {
    create_pods(
        cluster,
        PENDING,
        &json!({"nodeSelector": {"example.com/open": "yes"}}),
    )
    .await?;
    tokio::time::sleep(RESTED).await;
    let cpu = CpuTime::of_all()?;
    let opened = async {
        let labels = json!({"metadata": {"labels": {"example.com/open": "yes"}}});
        try_join_all(
            (0..NODES)
                .map(|number| patch(cluster, format!("/api/v1/nodes/fake-{number}"), &labels)),
        )
        .await?;
        until_count(cluster, PODS, Some("spec.nodeName="), 0).await
    };
    let (time, result) = timed(opened).await;
    result?;
    report.time(title, time, target);
    report.time("  the CPU time of it", cpu.used()?, Target::None);
    Ok(())
}

/// A Node without an agent, which stays Ready for its grace period.
pub(crate) async fn make_node(cluster: &Cluster, number: usize) -> anyhow::Result<()> {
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

pub(crate) async fn patch(cluster: &Cluster, path: String, change: &Value) -> anyhow::Result<()> {
    let request = Request::new(Method::Patch, path, UserInfo::admin("admin"));
    send(
        cluster,
        request
            .content_type("application/merge-patch+json")
            .json(change.clone()),
    )
    .await
    .map(drop)
}
