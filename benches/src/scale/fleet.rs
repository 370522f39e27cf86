//! Many pods in one Deployment. The bench follows its status, so it reads no pod.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use coracle::{Cluster, ClusterBuilder};
use serde_json::{Value, json};

use super::progress;
use crate::load::{Api, ApiConnection};
use crate::objects::deployment;
use crate::report::{process_cpu, process_memory};

pub(super) const IMAGE: &str = "example.com/app:1";
/// The name of the Deployment and of its namespace.
pub(super) const NAME: &str = "fleet";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/fleet/deployments";
/// How long the bench waits without any progress.
pub(super) const TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Fleet {
    pub(super) api: Api,
    /// Whether pods mount their ServiceAccount's token.
    pub(super) has_tokens: bool,
    pods: usize,
}

impl Fleet {
    pub(crate) fn new(api: Api) -> Self {
        Self {
            api,
            has_tokens: true,
            pods: 0,
        }
    }

    /// Starts a cluster in this process, and waits until its nodes have finished their start.
    pub(super) async fn start(builder: ClusterBuilder) -> anyhow::Result<(Cluster, Self)> {
        let began = Instant::now();
        let cluster = builder
            .listen(([127, 0, 0, 1], 0).into())
            .start_timeout(TIMEOUT)
            .start()
            .await?;
        until_quiet().await?;
        progress(&format!(
            "the nodes run after {:.1?}, in {:.0} MB",
            began.elapsed(),
            resident()? / 1e6
        ));
        let api = Api {
            address: cluster.address().context("the cluster listens")?,
            token: cluster.token(),
            ca_certificate: cluster.ca_certificate(),
        };
        Ok((cluster, Self::new(api)))
    }

    /// Grows to this many pods, and waits until all are Ready.
    pub(crate) async fn grow(&mut self, pods: usize) -> anyhow::Result<()> {
        let mut object = deployment(NAME, IMAGE, pods);
        if !self.has_tokens {
            object["spec"]["template"]["spec"]["automountServiceAccountToken"] = false.into();
        }
        if self.pods == 0 {
            let namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAME}});
            self.api
                .json("POST", "/api/v1/namespaces", &namespace)
                .await?;
            self.api.json("POST", DEPLOYMENTS, &object).await?;
        } else {
            self.api
                .json("PUT", &format!("{DEPLOYMENTS}/{NAME}"), &object)
                .await?;
        }
        self.pods = pods;
        self.until_ready().await
    }

    /// Waits until the Deployment reports all pods as Ready.
    pub(super) async fn until_ready(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut last_report = began;
        let mut advanced = began;
        let mut most = 0;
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
            ensure!(
                advanced.elapsed() < TIMEOUT,
                "only {most} of {} pods become Ready",
                self.pods
            );
            if last_report.elapsed() >= REPORT_INTERVAL {
                last_report = Instant::now();
                let used = format!(
                    "this process: {:.0} MB, {:.1?} of CPU time",
                    resident()? / 1e6,
                    cpu()?
                );
                progress(&format!(
                    "{most} of {} pods Ready after {:.0?}; {used}",
                    self.pods,
                    began.elapsed()
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn ready(connection: &mut ApiConnection) -> anyhow::Result<usize> {
    let body = connection
        .bytes("GET", &format!("{DEPLOYMENTS}/{NAME}"), &Value::Null)
        .await?;
    let object: Value = serde_json::from_slice(&body)?;
    Ok(object["status"]["readyReplicas"].as_u64().unwrap_or(0) as usize)
}

/// The resident bytes of this process.
pub(super) fn resident() -> anyhow::Result<f64> {
    Ok(process_memory(std::process::id())? as f64)
}

/// Returns the CPU time of this process, including threads that have exited.
pub(super) fn cpu() -> anyhow::Result<Duration> {
    process_cpu(std::process::id())
}

/// Returns the fraction of one core that this process uses during the next `time`.
pub(super) async fn load(time: Duration) -> anyhow::Result<f64> {
    let before = cpu()?;
    let began = Instant::now();
    tokio::time::sleep(time).await;
    Ok(cpu()?.saturating_sub(before).as_secs_f64() / began.elapsed().as_secs_f64())
}

/// Waits until this process uses less than a third of a core. If it never does, the measurement
/// goes ahead anyway.
pub(super) async fn until_quiet() -> anyhow::Result<()> {
    for _ in 0..60 {
        if load(Duration::from_secs(1)).await? < 0.33 {
            return Ok(());
        }
    }
    progress("the cluster is still busy after a minute");
    Ok(())
}
