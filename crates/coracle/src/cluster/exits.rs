//! How the containers of a pod or a workload have exited, from the pods' statuses and their nodes.

use std::collections::BTreeMap;
use std::time::SystemTime;

use coracle_api::typed::Pod;
use coracle_node_driver::logs::fuel;
use futures_util::future::BoxFuture;

use super::Cluster;
use super::target::{current_view, pods_of};
use crate::ClusterResult;

/// How a container has exited, from [`Cluster::exits`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainerExit {
    /// The name of the pod.
    pub pod: String,
    /// The name of the container in that pod.
    pub container: String,
    /// The exit code. It is 134 after a trap, and 137 if the container was killed.
    pub code: i64,
    /// The reason in the pod's status, such as `Completed`, `Error`, `OOMKilled` or
    /// `FuelExhausted`.
    pub reason: String,
    /// When the container exited, in whole seconds by its node's clock.
    pub finished_at: SystemTime,
    /// The fuel that the container used, roughly in WebAssembly instructions.
    ///
    /// Only a container with the limit `coracle.dev/fuel` or `coracle.dev/fuel-per-second` counts
    /// it. The node keeps the number in memory, so it is also `None` while the node cannot be
    /// reached, and after its process has restarted.
    pub fuel: Option<u64>,
}

impl Cluster {
    /// Returns the exit code and fuel of each terminated container of a pod, or of all pods of a
    /// workload, on any member. Write the object as `job/report`, or with a namespace as
    /// `shop/job/report`.
    ///
    /// This does not wait, and omits a container that is running or waiting to restart.
    ///
    /// ```
    /// # async fn example(cluster: &coracle::Cluster) -> coracle::ClusterResult<()> {
    /// # let timeout = std::time::Duration::from_mins(1);
    /// cluster.wait_for("job/report", "Complete", timeout).await?;
    /// for exit in cluster.exits("job/report").await? {
    ///     println!("{} exited with {} and used {:?}", exit.pod, exit.code, exit.fuel);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the object does not exist,
    /// and [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if it is neither a pod nor a workload.
    pub async fn exits(&self, object: &str) -> ClusterResult<Vec<ContainerExit>> {
        self.read_exits(object.to_owned()).await
    }

    fn read_exits(&self, object: String) -> BoxFuture<'_, ClusterResult<Vec<ContainerExit>>> {
        Box::pin(async move {
            let connector = self.members.connector();
            let pods = pods_of(&current_view(&connector).await?, &object)?;
            let mut all = Vec::new();
            for pod in pods {
                let value = pod.value(None);
                let mut exits = exits_of(Pod(&value));
                if exits.is_empty() {
                    continue;
                }
                let target = fuel_target(Pod(&value));
                // The exit codes are still useful if the node is gone.
                let used: BTreeMap<String, u64> =
                    self.api().read(&target).await.unwrap_or_default();
                for exit in &mut exits {
                    exit.fuel = used.get(&exit.container).copied();
                }
                all.append(&mut exits);
            }
            Ok(all)
        })
    }
}

/// Returns the exits in a pod's status, which lack their fuel.
fn exits_of(pod: Pod<'_>) -> Vec<ContainerExit> {
    let mut exits = Vec::new();
    for container in pod.status().init_and_main_statuses() {
        let Some(end) = container.state().terminated().present() else {
            continue;
        };
        exits.push(ContainerExit {
            pod: pod.metadata().name().to_owned(),
            container: container.name().to_owned(),
            code: end.exit_code(),
            reason: end.reason().to_owned(),
            finished_at: end.finished_at().unwrap_or_default().into(),
            fuel: None,
        });
    }
    exits
}

fn fuel_target(pod: Pod<'_>) -> String {
    // These names come from a stored pod, so they need no escaping.
    let node = pod.spec().node_name();
    let uid = pod.metadata().uid();
    format!("/api/v1/nodes/{node}/proxy{}{uid}", fuel::PATH_PREFIX)
}
