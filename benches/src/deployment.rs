//! How quickly a Deployment's pods become Ready.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle::Cluster;
use coracle_api::{Method, Request, UserInfo};

use crate::objects::{PODS, deployment, post, send, until_count};
use crate::report::{CpuTime, median, timed};
use crate::{Report, Target, wasm};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const RUNS: usize = 7;
const WAIT: Duration = Duration::from_mins(1);
const IMAGE: &str = "example.com/hello:1";

/// Measures four replicas on a fake node and as precompiled WebAssembly, then 1,000 pods with
/// fsync. The guest is built in `target`.
pub async fn measure(report: &mut Report, target: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::builder().nodes(0).fake_nodes(1).start().await?;
    report.time(
        "Deployment to 4 Ready pods on a fake node",
        four(&cluster).await?,
        Target::None,
    );
    cluster.shutdown().await?;

    // An HTTP component is Ready at once. A guest that serves nothing has to run for a second
    // first.
    let hello = std::fs::read(
        wasm::built(target, "benches/guests", "--examples")?.join("examples/hello2.wasm"),
    )?;
    let cluster = Cluster::builder().image(IMAGE, hello).start().await?;
    let first = Instant::now();
    run(&cluster, "first", 1).await?;
    report.time(
        "Deployment to 1 Ready Wasm pod, image not compiled",
        first.elapsed(),
        Target::None,
    );
    remove(&cluster, "first").await?;
    report.time(
        "Deployment to 4 Ready Wasm pods, image compiled",
        four(&cluster).await?,
        Target::AtMost(50.0),
    );
    cluster.shutdown().await?;

    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .nodes(0)
        .data_dir(directory.path())
        .start()
        .await?;
    let thousand = async {
        send(
            &cluster,
            post(
                DEPLOYMENTS,
                deployment("thousand", "example.com/app:1", 1000),
            ),
        )
        .await?;
        until_count(&cluster, PODS, None, 1000).await
    };
    let (time, result) = timed(thousand).await;
    result?;
    report.time(
        "Deployment of 1,000 replicas has its 1,000 pods, fsync",
        time,
        Target::AtMost(500.0),
    );
    cluster.shutdown().await?;

    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .nodes(0)
        .fake_nodes(100)
        .data_dir(directory.path())
        .start()
        .await?;
    let cpu = CpuTime::of_all()?;
    let started = Instant::now();
    send(
        &cluster,
        post(
            DEPLOYMENTS,
            deployment("thousand", "example.com/app:1", 1000),
        ),
    )
    .await?;
    until_count(&cluster, PODS, None, 1000).await?;
    report.time(
        "  the same with 100 fake nodes that run them meanwhile",
        started.elapsed(),
        Target::AtMost(500.0),
    );
    cluster
        .wait_for("deployment/thousand", "readyReplicas=1000", WAIT)
        .await?;
    report.time("  all of them Ready", started.elapsed(), Target::None);
    report.time("  the CPU time of it all", cpu.used()?, Target::None);
    cluster.shutdown().await?;
    Ok(())
}

async fn four(cluster: &Cluster) -> anyhow::Result<Duration> {
    let mut times = Vec::new();
    for number in 0..RUNS {
        let name = format!("run-{number}");
        let (time, result) = timed(run(cluster, &name, 4)).await;
        result?;
        times.push(time);
        remove(cluster, &name).await?;
    }
    Ok(median(times))
}

async fn run(cluster: &Cluster, name: &str, replicas: usize) -> anyhow::Result<()> {
    send(
        cluster,
        post(DEPLOYMENTS, deployment(name, IMAGE, replicas)),
    )
    .await?;
    cluster
        .wait_for(
            &format!("deployment/{name}"),
            &format!("readyReplicas={replicas}"),
            WAIT,
        )
        .await?;
    Ok(())
}

async fn remove(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let path = format!("{DEPLOYMENTS}/{name}");
    let request = Request::new(Method::Delete, path, UserInfo::admin("admin"))
        .query("propagationPolicy", "Background");
    send(cluster, request).await?;
    until_count(cluster, PODS, None, 0).await
}
