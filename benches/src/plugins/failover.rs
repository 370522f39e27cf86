//! A plugin's update just after one of three members has died, in elapsed time.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use coracle::Cluster;

use crate::calls::idle::bindings::Numbered;
use crate::calls::idle::numbered;
use crate::report::{Report, Target};

/// A twentieth of the time that the update takes with Kubernetes' timings.
const SECONDS_MAX: f64 = 18.0;

pub(super) async fn measure(report: &mut Report) -> Result<()> {
    let cluster = Cluster::builder().members(3).start().await?;
    let plugin = cluster.plugin::<Numbered>("numbered").wasm(numbered(1));
    let plugin = plugin.replicas(3).deploy().await?;
    let leader = cluster.leader().context("the cluster has no leader")?;
    cluster.member(leader).kill();

    let began = Instant::now();
    plugin.update(numbered(2)).await?;
    let seconds = began.elapsed().as_secs_f64();
    let call = plugin.call(async |numbered, store| numbered.call_number(store).await);
    ensure!(call.await? == 2);
    let what = "a plugin's update after the leader has died";
    report.figure(what, seconds, "s", Target::AtMost(SECONDS_MAX));
    cluster.shutdown().await?;
    Ok(())
}
