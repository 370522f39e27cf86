//! Measures the CPU time of the Kubernetes API on disk, beside kube-apiserver with etcd. The two
//! sides take turns.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::envtest::{self, Servers, Usage};
use crate::load::{self, Api, ApiConnection, Load, Writes};
use crate::program::{self, Node};
use crate::report::process_cpu;
use crate::rounds::Rounds;
use crate::{Report, Target};

const ROUNDS: usize = 5;
const PATCH: &str = r#"{"data":{"number":"0"}}"#;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The requests in the life of one ConfigMap.
const REQUESTS_PER_OBJECT: usize = 5;
/// The ConfigMaps of one round. Coracle needs more, because CPU time is counted in ticks of 10 ms.
const OBJECTS: usize = 1000;
const PEER_OBJECTS: usize = 192;
/// How long the peer gets to finish starting.
const START_REST: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_mins(1);

/// Measures requests with 32 clients and with one.
pub async fn requests(report: &mut Report) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::up(&program::named(program::MEASURED)?, dir.path(), &[]).await?;
    let peer = Servers::start(&envtest::real_assets()?, Usage::Cluster, START_REST).await?;
    // The first requests fill caches.
    request_micros(&node.api, &[], 1, 20).await?;
    request_micros(&peer.api, &[], 1, 20).await?;
    for (clients, target) in [(32, 14.0), (1, 9.0)] {
        let mut sides = Sides::default();
        for _ in 0..ROUNDS {
            let own = request_micros(&node.api, &[node.pid()], clients, OBJECTS).await?;
            let other = request_micros(&peer.api, &peer.pids(), clients, PEER_OBJECTS).await?;
            sides.own.micros.push(own);
            sides.other.micros.push(other);
        }
        let what = format!("create, get, update, patch or delete, {clients} at a time");
        sides.report(report, &what, "kube-apiserver with etcd", target);
    }
    Ok(())
}

#[derive(Default)]
struct Sides {
    own: Rounds,
    other: Rounds,
}

impl Sides {
    fn report(&self, report: &mut Report, what: &str, other_name: &str, ratio_min: f64) {
        let own = self.own.median();
        let other = self.other.median();
        report.figure(what, own, "µs", Target::None);
        report.figure(&format!("  {other_name}"), other, "µs", Target::None);
        report.figure("  ratio", other / own, "times", Target::AtLeast(ratio_min));
    }
}

/// Returns the CPU time that processes use during the work, in microseconds.
async fn cpu_micros<T>(pids: &[u32], work: impl Future<Output = Result<T>>) -> Result<f64> {
    let used = || -> Result<Duration> { pids.iter().copied().map(process_cpu).sum() };
    let before = used()?;
    let finished = tokio::time::timeout(TIMEOUT, work).await;
    finished.context("a round timed out")??;
    Ok(used()?.saturating_sub(before).as_secs_f64() * 1e6)
}

async fn request_micros(api: &Api, pids: &[u32], clients: usize, objects: usize) -> Result<f64> {
    let target = LifeCycle(api.clone());
    let work = Box::pin(load::run(&target, "map", clients, objects));
    Ok(cpu_micros(pids, work).await? / (objects * REQUESTS_PER_OBJECT) as f64)
}

/// A load that creates, gets, updates, patches and deletes a ConfigMap in place of each write.
#[derive(Clone)]
struct LifeCycle<T>(T);

impl Load for LifeCycle<Api> {
    type Connection = LifeCycle<ApiConnection>;

    async fn open(&self) -> Result<Self::Connection> {
        self.0.connect().await.map(LifeCycle)
    }
}

impl Writes for LifeCycle<ApiConnection> {
    async fn write(&mut self, name: &str) -> Result<()> {
        let Self(connection) = self;
        let path = format!("{CONFIG_MAPS}/{name}");
        connection.create(name).await?;
        let stored = connection.text("GET", &path, String::new()).await?;
        let updated = str::from_utf8(&stored)?.replacen(r#""value":"x"#, r#""value":"y"#, 1);
        connection.text("PUT", &path, updated).await?;
        connection.text("PATCH", &path, PATCH.to_owned()).await?;
        connection.text("DELETE", &path, String::new()).await?;
        Ok(())
    }
}
