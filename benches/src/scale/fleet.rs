//! Many pods in Deployments. The bench follows their status, so it reads no pod.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use coracle::{Cluster, ClusterBuilder};
use serde_json::{Value, json};

use super::progress;
use crate::load::{Api, ApiConnection};
use crate::objects::deployment;
use crate::report::{process_cpu, process_memory};

pub(super) const IMAGE: &str = "example.com/app:1";
/// The replicas of one Deployment. Each has its own namespace, because a namespace bounds the bytes of its pods.
const REPLICAS_MAX: usize = 20_000;
/// How long the bench waits without any progress.
pub(super) const PATIENCE: Duration = Duration::from_mins(2);
const LOOK: Duration = Duration::from_millis(100);
const TELL: Duration = Duration::from_secs(5);

pub(super) struct Fleet {
    pub(super) api: Api,
    /// Whether pods mount their ServiceAccount's token.
    pub(super) has_tokens: bool,
    pods: usize,
}

impl Fleet {
    pub(super) fn new(api: Api) -> Self {
        Self { api, has_tokens: true, pods: 0 }
    }

    /// Starts a cluster in this process, and waits until its nodes have settled.
    pub(super) async fn start(builder: ClusterBuilder) -> anyhow::Result<(Cluster, Self)> {
        let began = Instant::now();
        let cluster = builder.listen(([127, 0, 0, 1], 0).into()).start_timeout(PATIENCE).start().await?;
        until_quiet().await?;
        progress(&format!("the nodes run after {:.1?}, in {:.0} MB", began.elapsed(), resident()? / 1e6));
        let api = Api {
            address: cluster.address().context("the cluster listens")?,
            token: cluster.token().to_owned(),
            ca_certificate: cluster.ca_certificate().to_owned(),
        };
        Ok((cluster, Self::new(api)))
    }

    /// Grows to this many pods, and waits until all are Ready.
    pub(super) async fn grow(&mut self, pods: usize) -> anyhow::Result<()> {
        for number in self.pods / REPLICAS_MAX..pods.div_ceil(REPLICAS_MAX) {
            let (name, before) = (format!("fleet-{number}"), number * REPLICAS_MAX);
            let path = format!("/apis/apps/v1/namespaces/{name}/deployments");
            let mut object = deployment(&name, IMAGE, (pods - before).min(REPLICAS_MAX));
            if !self.has_tokens {
                object["spec"]["template"]["spec"]["automountServiceAccountToken"] = false.into();
            }
            if self.pods > before {
                self.api.json("PUT", &format!("{path}/{name}"), &object).await?;
            } else {
                let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
                self.api.json("POST", "/api/v1/namespaces", &namespace).await?;
                self.api.json("POST", &path, &object).await?;
            }
        }
        self.pods = pods;
        self.until_ready().await
    }

    /// Waits until the Deployments report all pods as Ready.
    pub(super) async fn until_ready(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        let (mut told, mut advanced, mut most) = (began, began, 0);
        let mut connection = self.api.connect().await?;
        loop {
            match ready(&mut connection).await {
                Ok(ready) if ready == self.pods => return Ok(()),
                Ok(ready) if ready > most => (most, advanced) = (ready, Instant::now()),
                Ok(_) => {}
                // Members on a busy machine may be electing a leader.
                Err(error) => {
                    progress(&format!("{error:#}"));
                    connection = self.api.connect().await?;
                }
            }
            ensure!(advanced.elapsed() < PATIENCE, "only {most} of {} pods become Ready", self.pods);
            if told.elapsed() >= TELL {
                told = Instant::now();
                let used = format!("this process: {:.0} MB, {:.1?} of processor time", resident()? / 1e6, cpu()?);
                progress(&format!("{most} of {} pods Ready after {:.0?}; {used}", self.pods, began.elapsed()));
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

async fn ready(connection: &mut ApiConnection) -> anyhow::Result<usize> {
    let list: Value =
        serde_json::from_slice(&connection.bytes("GET", "/apis/apps/v1/deployments", &Value::Null).await?)?;
    let items = list["items"].as_array().context("a list has items")?;
    Ok(items.iter().filter_map(|item| item["status"]["readyReplicas"].as_u64()).sum::<u64>() as usize)
}

/// The resident bytes of this process.
pub(super) fn resident() -> anyhow::Result<f64> {
    Ok(process_memory(std::process::id())? as f64)
}

/// The processor time of this process, ended threads included.
pub(super) fn cpu() -> anyhow::Result<Duration> {
    process_cpu(std::process::id())
}

/// The share of one core that this process uses from now on, for a time.
pub(super) async fn load(time: Duration) -> anyhow::Result<f64> {
    let (before, began) = (cpu()?, Instant::now());
    tokio::time::sleep(time).await;
    Ok(cpu()?.saturating_sub(before).as_secs_f64() / began.elapsed().as_secs_f64())
}

/// Waits until this process uses under a third of a core. A cluster that never does is measured all the same.
pub(super) async fn until_quiet() -> anyhow::Result<()> {
    for _ in 0..60 {
        if load(Duration::from_secs(1)).await? < 0.33 {
            return Ok(());
        }
    }
    progress("the cluster is still busy after a minute");
    Ok(())
}
