//! The CPU and memory use of a pod or a workload, from the same API as `kubectl top`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use coracle_api::cluster::aggregation::METRICS_GROUP;
use coracle_api::codec::percent;
use coracle_api::json::{items, text};
use coracle_api::{Object, Quantity};
use coracle_base::Timestamp;
use coracle_member::member_set::Connector;
use coracle_member_handle::ClusterResult;
use futures_util::future::BoxFuture;
use serde_json::Value;

use super::Cluster;
use super::target::{current_view, pods_of};
use crate::ApiClient;

/// The recent resource use of one container, from [`Cluster::metrics`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ContainerMetrics {
    /// The name of the pod.
    pub pod: String,
    /// The name of the container in that pod.
    pub container: String,
    /// The average CPU use between the last two measurements, where 1.0 is one busy core.
    pub cpu_cores: f64,
    /// The memory in use at the last measurement.
    pub memory_bytes: u64,
    /// The time of the last measurement.
    pub measured_at: SystemTime,
}

impl Cluster {
    /// Returns the resource use of each container of a pod, or of all pods of a workload, on any
    /// member. Write the object as `deployment/web`, or with a namespace as `shop/deployment/web`.
    ///
    /// Nodes measure every ten seconds. A container is missing from the result until it has been
    /// measured twice, and while its node cannot be reached.
    ///
    /// ```
    /// # async fn example(cluster: &coracle::Cluster) -> coracle::ClusterResult<()> {
    /// let containers = cluster.metrics("shop/deployment/web").await?;
    /// let memory: u64 = containers.iter().map(|one| one.memory_bytes).sum();
    /// println!("{} containers use {memory} bytes", containers.len());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the object does not exist,
    /// and [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if it is neither a pod nor a workload.
    pub async fn metrics(&self, object: &str) -> ClusterResult<Vec<ContainerMetrics>> {
        ContainerMetrics::read(self.members.connector(), object.to_owned()).await
    }
}

impl ContainerMetrics {
    pub(crate) fn read(
        connector: Connector,
        object: String,
    ) -> BoxFuture<'static, ClusterResult<Vec<Self>>> {
        Box::pin(async move {
            let pods = pods_of(&current_view(&connector).await?, &object)?;
            let Some(target) = target_for(&pods) else {
                return Ok(Vec::new());
            };
            let list: Value = ApiClient::new(connector, None).read(&target).await?;
            Ok(Self::of_pods(&list, &pods))
        })
    }

    /// Picks the containers of `pods` from a `PodMetricsList`.
    fn of_pods(list: &Value, pods: &[Arc<Object>]) -> Vec<Self> {
        let names: BTreeSet<&str> = pods.iter().map(|pod| &*pod.key().name).collect();
        let mut all = Vec::new();
        for item in items(list, "items") {
            let pod = text(&item["metadata"], "name");
            if !names.contains(pod) {
                continue;
            }
            let measured_at = Timestamp::parse(text(item, "timestamp")).unwrap_or_default();
            for container in items(item, "containers") {
                let cpu = Quantity::of(&container["usage"]["cpu"]);
                let memory = Quantity::of(&container["usage"]["memory"]);
                all.push(Self {
                    pod: pod.to_owned(),
                    container: text(container, "name").to_owned(),
                    cpu_cores: cpu.map_or(0.0, Quantity::as_f64),
                    memory_bytes: memory.map_or(0, |bytes| bytes.units().unsigned_abs()),
                    measured_at: measured_at.into(),
                });
            }
        }
        all
    }
}

/// Returns the path and query of one request for these pods, or `None` if there are none. It selects
/// the labels that they all have, because their namespace may hold thousands of others.
fn target_for(pods: &[Arc<Object>]) -> Option<String> {
    let first = pods.first()?;
    let mut shared = Vec::new();
    for (label, value) in &first.metadata().labels {
        let has_it = |pod: &Arc<Object>| pod.metadata().labels.get(label) == Some(value);
        if pods.iter().all(has_it) {
            shared.push(format!("{label}={value}"));
        }
    }
    let namespace = &first.key().namespace;
    let path = format!("/apis/{METRICS_GROUP}/v1beta1/namespaces/{namespace}/pods");
    let selector = percent::encode(shared.join(","), "");
    Some(format!("{path}?labelSelector={selector}"))
}
