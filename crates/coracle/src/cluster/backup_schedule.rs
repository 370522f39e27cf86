//! Backups that the cluster saves on a schedule.

use std::path::Path;
use std::time::Duration;

use coracle_routes::types::ScheduleChange;

use crate::{Cluster, ClusterResult, Error, ErrorKind};

impl Cluster {
    /// Lets this process's member save a backup in `directory` at intervals of `every`, and keep
    /// the last `keep` complete ones. The first is saved at once, unless the directory has a recent
    /// one.
    ///
    /// A cluster has one schedule, which this call replaces. It is part of the replicated state, so
    /// it survives restarts. If the member is removed, another one that has the same directory
    /// takes over. A restored cluster saves nothing until this is called again.
    ///
    /// [`Self::status`] reports failures, and the path of the backups' key. Keep a copy of that key
    /// elsewhere.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::Cluster;
    /// # let data = tempfile::tempdir()?;
    /// # let temporary = tempfile::tempdir()?;
    /// # let directory = temporary.path();
    /// let cluster = Cluster::builder().nodes(0).data_dir(data.path()).start().await?;
    /// cluster.schedule_backups(directory, Duration::from_hours(12), 5).await?;
    ///
    /// let backups = cluster.status().await?.backups;
    /// assert_eq!(backups.map(|backups| backups.keep), Some(5));
    /// # cluster.shutdown().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the directory does not exist or is inside the data directory, if `every` is not
    /// between a second and 365 days, or if `keep` is not between 1 and 10,000. It also fails on a
    /// worker, in memory, and without a leader.
    pub async fn schedule_backups(
        &self,
        directory: &Path,
        every: Duration,
        keep: u64,
    ) -> ClusterResult<()> {
        let absolute = std::path::absolute(directory)
            .map_err(|source| Error::file("find", directory, source))?;
        let text = absolute.into_os_string().into_string().map_err(|_| {
            let message = format!("the path {} is not UTF-8", directory.display());
            Error::new(ErrorKind::Invalid, message)
        })?;
        let change = ScheduleChange {
            directory: Some(text),
            every_seconds: Some(every.as_secs()),
            keep: Some(keep),
        };
        self.server().schedule_backups(None, change).await?;
        Ok(())
    }

    /// Ends the cluster's backup schedule, if it has one. The saved backups stay.
    ///
    /// # Errors
    ///
    /// Fails on a worker, and without a leader.
    pub async fn end_backup_schedule(&self) -> ClusterResult<()> {
        Ok(self.server().end_backup_schedule(None).await?)
    }
}
