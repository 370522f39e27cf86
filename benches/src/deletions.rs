//! The speed of large and small deletions.

use std::time::Duration;

use coracle::Cluster;
use coracle_api::{Method, Request, UserInfo};
use serde_json::json;

use crate::objects::{PODS, create_pods, post, send, until_count, until_gone};
use crate::report::{median, timed};
use crate::{Report, Target};

const COUNT: usize = 5_000;
const RUNS: usize = 7;
/// Enough nodes for all pods, at 110 pods per node.
const NODES: usize = 50;
const NAMESPACES: &str = "/api/v1/namespaces";

/// Deletes collections of 5,000 pods: unbound ones, and ones on fake nodes with and without grace.
/// With grace, the node confirms each deletion. Also deletes namespaces that hold only their
/// default objects. With fsync.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .nodes(0)
        .data_dir(directory.path())
        .start()
        .await?;
    create_pods(&cluster, COUNT, &json!({"schedulerName": "nobody"})).await?;
    let time = deleted(&cluster, None).await?;
    report.time(
        "5,000 pods deleted as a collection, unscheduled, fsync",
        time,
        Target::AtMost(2000.0),
    );
    empty_namespaces(&cluster, report).await?;
    cluster.shutdown().await?;

    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .nodes(0)
        .fake_nodes(NODES)
        .data_dir(directory.path())
        .start()
        .await?;
    for (grace, what, target) in [
        (
            Some(0),
            "5,000 running pods deleted as a collection, grace 0, fsync",
            Target::AtMost(2000.0),
        ),
        (
            None,
            "5,000 running pods deleted as a collection, their nodes confirm, fsync",
            Target::None,
        ),
    ] {
        create_pods(&cluster, COUNT, &json!({})).await?;
        until_count(&cluster, PODS, Some("status.phase!=Running"), 0).await?;
        // Let the Events about the pods' start be written first.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let time = deleted(&cluster, grace).await?;
        report.time(what, time, target);
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    cluster.shutdown().await?;
    Ok(())
}

async fn deleted(cluster: &Cluster, grace: Option<u32>) -> anyhow::Result<Duration> {
    let mut request = Request::new(Method::Delete, PODS, UserInfo::admin("admin"));
    if let Some(seconds) = grace {
        request = request.query("gracePeriodSeconds", seconds.to_string());
    }
    let gone = async {
        send(cluster, request).await?;
        until_count(cluster, PODS, None, 0).await
    };
    let (time, result) = timed(gone).await;
    result?;
    Ok(time)
}

async fn empty_namespaces(cluster: &Cluster, report: &mut Report) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for number in 0..RUNS {
        let path = format!("{NAMESPACES}/bench-{number}");
        let namespace = json!({"metadata": {"name": format!("bench-{number}")}});
        send(cluster, post(NAMESPACES, namespace)).await?;
        until_count(cluster, &format!("{path}/serviceaccounts"), None, 1).await?;
        until_count(cluster, &format!("{path}/configmaps"), None, 1).await?;
        let gone = async {
            send(
                cluster,
                Request::new(Method::Delete, path.clone(), UserInfo::admin("admin")),
            )
            .await?;
            until_gone(cluster, &path).await
        };
        let (time, result) = timed(gone).await;
        result?;
        times.push(time);
    }
    report.time(
        "an empty namespace gone, fsync",
        median(times),
        Target::AtMost(50.0),
    );
    Ok(())
}
