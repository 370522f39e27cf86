//! Backups on a schedule, and the restore of one namespace.

use std::path::Path;
use std::time::Duration;

use coracle_api::UserInfo;
use coracle_node_driver::backup::namespace::BackupFile;
use coracle_routes::types::ScheduleChange;
use coracle_server::http::caller;
use coracle_server::restore::{NamespaceRestore, check_is_complete};

use crate::{BackupKey, Cluster, ClusterResult, Error, ErrorKind, Existing, RestoredNamespace};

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
    /// between a second and 365 days, or if `keep` is not between 1 and 10,000. It also fails if
    /// this process is a worker, or if the cluster is in memory or has no leader.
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
    /// Fails if this process is a worker, or if the cluster has no leader.
    pub async fn end_backup_schedule(&self) -> ClusterResult<()> {
        Ok(self.server().end_backup_schedule(None).await?)
    }

    /// Restores one namespace from a backup into this running cluster: its objects, the files of its
    /// claims, its keys, and the images that it uses. The backup may be from another cluster.
    ///
    /// Workloads are created only once their data is back. Finished Jobs and pods are skipped. Save
    /// a backup before you pass [`Existing::Replace`], if you may want to undo that.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{BackupKey, Cluster, Existing};
    /// # let temporary = tempfile::tempdir()?;
    /// # let file = temporary.path().join("monday.backup");
    /// # let cluster = Cluster::builder().nodes(0).start().await?;
    /// cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: prices}}").await?;
    /// cluster.save_backup(&file, Some("correct horse battery")).await?;
    /// cluster.api().delete("configmap/prices").await?;
    ///
    /// let key = BackupKey::Passphrase("correct horse battery".into());
    /// let restored = cluster.restore_namespace(&file, &key, "default", Existing::Refuse).await?;
    /// assert_eq!(restored.objects, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - Fails in the same cases as [`inspect_backup`](crate::inspect_backup), and with
    ///   [`ErrorKind::NotFound`] if the backup has no such namespace.
    /// - With [`Existing::Refuse`], a conflict is an [`ErrorKind::Api`] with the status code 409.
    /// - If something cannot be restored, such as a claim whose files the backup lacks, it restores
    ///   the rest and fails with [`ErrorKind::Failed`].
    ///
    /// After an error, or if the future is dropped, call it again, with [`Existing::Keep`] in the
    /// place of [`Existing::Refuse`]. Until then, [`Self::status`] reports each claim and workload
    /// that is half replaced.
    pub async fn restore_namespace(
        &self,
        file: &Path,
        key: &BackupKey,
        namespace: &str,
        existing: Existing,
    ) -> ClusterResult<RestoredNamespace> {
        let client = caller(&self.server(), UserInfo::admin("admin"));
        let backup = BackupFile::open(file, key)?;
        let restore = NamespaceRestore::prepare(&client, backup, namespace, existing).await?;
        let report = restore.run().await?;
        check_is_complete(namespace, &report)?;
        Ok(report)
    }
}
