//! The verdicts on the whole cluster and on one object, from the routes that the CLI uses.

use coracle_routes::Operation as _;
use coracle_routes::table::{Explain, GetStatus};
use coracle_routes::types::{ExplainParameters, StatusParameters};

use super::target::Target;
use crate::health::{Explanation, Overview};
use crate::{Cluster, ClusterResult};

impl Cluster {
    /// Returns what `coracle status` and the dashboard show: whether the cluster needs attention,
    /// why, and the state of its members, pods, volumes and backups.
    ///
    /// It works without a leader, and then reports the last known state as a problem. Machines that
    /// do not respond delay it by a few seconds.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// use coracle::health::Section;
    ///
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .members(3)
    ///     .start()
    ///     .await?;
    /// assert!(!cluster.status().await?.needs_attention);
    ///
    /// cluster.member(3).stop().await?;
    /// let status = cluster.status().await?;
    /// assert_eq!(status.problems[0].section, Section::Members);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if no member of this process is running, or if its member is a worker.
    pub async fn status(&self) -> ClusterResult<Overview> {
        self.check_is_running()?;
        let target = GetStatus.target(&StatusParameters::default());
        self.api().read(&target).await
    }

    /// Returns what `coracle why` shows: whether an object is healthy, the cause if it is not, and
    /// what to do about it. Write the object as `deployment/web`, or with a namespace as
    /// `shop/deployment/web`.
    ///
    /// It explains pods, workloads, Services, Ingresses, claims and nodes.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// # let cluster = Cluster::builder().clock(ClusterClock::Virtual).fake_nodes(1).start().await?;
    /// use coracle::health::Verdict;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata: {name: web}
    /// spec:
    ///   containers: [{name: c, image: web}]
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster.wait_for("pod/web", "Ready", Duration::from_mins(1)).await?;
    /// assert_eq!(cluster.why("pod/web").await?.verdict, Verdict::Healthy);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`ApiClient::get`](crate::ApiClient::get), and with
    /// [`ErrorKind::Api`](crate::ErrorKind::Api) for a kind that has no explanation.
    pub async fn why(&self, object: &str) -> ClusterResult<Explanation> {
        self.check_is_running()?;
        let key = Target::parse(&self.server().replica.view().registry(), object)?.key;
        let target = Explain.target(&ExplainParameters {
            kind: key.resource.to_string(),
            namespace: key.namespace.to_string(),
            name: key.name.to_string(),
        });
        self.api().read(&target).await
    }
}
