//! The verdict on the whole cluster.

use crate::health::Overview;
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
        let server = self.server();
        if server.replica.shutdown.is_cancelled() {
            return Err(self.members.why_stopped());
        }
        server.replica.check_is_full()?;
        Ok(server.status().await)
    }
}
