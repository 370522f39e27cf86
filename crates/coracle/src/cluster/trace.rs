//! One timeline of all containers of a cluster.

use crate::testing::Trace;
use crate::{Cluster, ClusterBuilder};

impl ClusterBuilder {
    /// Makes the cluster record what its containers write, and when they start and exit, for
    /// [`Cluster::trace`].
    #[must_use]
    pub fn record_trace(mut self) -> Self {
        self.config.records_trace = true;
        self
    }
}

impl Cluster {
    /// Returns what the containers on this process's real nodes have done so far, in order. Unlike
    /// logs, the trace keeps the output of deleted pods and of crashed nodes. It is empty without
    /// [`ClusterBuilder::record_trace`].
    ///
    /// Under virtual time, the same [seed](ClusterBuilder::seed) gives the same trace.
    ///
    /// ```
    /// # #[cfg(feature = "wasm")]
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .image("once", r#"(module (func (export "_start")))"#.as_bytes())
    ///     .record_trace()
    ///     .start()
    ///     .await?;
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata: {name: once}
    /// spec: {restartPolicy: Never, containers: [{name: main, image: once}]}
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster.wait_for("pod/once", "phase=Succeeded", Duration::from_mins(1)).await?;
    ///
    /// let timeline = cluster.trace().to_string();
    /// assert!(timeline.ends_with("default/once/main exited with 0 (Completed)\n"));
    /// # Ok(()) }
    /// # #[cfg(not(feature = "wasm"))]
    /// # fn main() {}
    /// ```
    pub fn trace(&self) -> Trace {
        self.members.process.logs.trace()
    }
}
