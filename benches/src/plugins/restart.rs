//! The first call after a restart of a host with many small plugins.

use std::time::Duration;

use anyhow::{Result, ensure};
use coracle::Cluster;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::cost_of;
use crate::calls::idle::bindings::Numbered;
use crate::calls::idle::deploy_and_call;
use crate::report::{Report, Target};

const PLUGINS: u32 = 2_000;
const AT_ONCE: usize = 16;

pub(super) async fn measure(report: &mut Report) -> Result<()> {
    restart(report, 1).await?;
    restart(report, PLUGINS).await
}

async fn restart(report: &mut Report, plugins: u32) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let start = async || {
        anyhow::Ok(
            Cluster::builder()
                .data_dir(directory.path())
                .start()
                .await?,
        )
    };
    let cluster = start().await?;
    let deployments = stream::iter(0..plugins).map(|number| deploy_and_call(&cluster, number));
    let deployments = deployments.buffer_unordered(AT_ONCE).map_ok(drop);
    deployments.try_collect::<()>().await?;
    cluster.shutdown().await?;

    let started = cost_of(start()).await?;
    let cluster = started.value;
    let called = cost_of(call(&cluster, plugins / 2)).await?;
    let ready = cost_of(until_ready(&cluster, plugins)).await?;
    cluster.shutdown().await?;

    let until_answer = started.seconds + called.seconds;
    let what = format!("from a restart to the first answer, plugins: {plugins}");
    for (what, seconds) in [
        (what.as_str(), until_answer),
        ("  until the cluster has started", started.seconds),
        (
            "  until all plugins are ready",
            until_answer + ready.seconds,
        ),
    ] {
        report.figure(what, seconds, "s", Target::None);
    }
    Ok(())
}

async fn call(cluster: &Cluster, number: u32) -> Result<()> {
    let name = format!("plugin-{number}");
    let plugin = cluster.find_plugin::<Numbered>(&name).await?;
    let call = plugin.call(async |numbered, store| numbered.call_number(store).await);
    ensure!(call.await? == number);
    Ok(())
}

async fn until_ready(cluster: &Cluster, plugins: u32) -> Result<()> {
    for number in 0..plugins {
        let name = format!("deployment/plugin-{number}");
        cluster
            .wait_for(&name, "Available", Duration::from_mins(5))
            .await?;
    }
    Ok(())
}
