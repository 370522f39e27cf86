//! Backups on a schedule, and the restore of one namespace.

use std::path::Path;
use std::time::Duration;

use coracle_api::UserInfo;
use coracle_backup::Backup;
use coracle_backup::restore::check_is_complete;
use coracle_routes::types::ScheduleChange;
use coracle_server::http::caller;

use crate::{BackupKey, Cluster, ClusterResult, Error, ErrorKind, Existing, RestoredNamespace};

impl Cluster {
    /// Lets this process's member save a backup in `directory` at intervals of `every`, and keep
    /// the last `keep` complete ones, and one for each of the last seven days, four weeks and six
    /// months. The first is saved at once, unless the directory has a recent one. The backups are
    /// in restic repositories, so this needs the feature `scheduled-backups`.
    ///
    /// A cluster has one schedule, which this call replaces. It is part of the replicated state, so
    /// it survives restarts. If the member is removed, another one that has the same directory
    /// takes over. A restored cluster saves nothing until this is called again.
    ///
    /// `passphrase` and the directory are all that [`restore_backup`](crate::restore_backup) needs
    /// on an empty machine, so keep the passphrase outside the cluster. The cluster does not store
    /// it, and needs it again after its keys have been replaced.
    ///
    /// [`Self::status`] reports that, failures, and a directory on the disk of the data.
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
    /// cluster.schedule_backups(directory, "correct horse battery", Duration::from_hours(12), 5).await?;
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
    /// between a second and 365 days, if `keep` is not between 1 and 10,000, or if the passphrase
    /// has fewer than 8 bytes. It also fails without the feature `scheduled-backups`, if this
    /// process is a worker, or if the cluster is in memory or has no leader.
    pub async fn schedule_backups(
        &self,
        directory: &Path,
        passphrase: &str,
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
            passphrase: Some(passphrase.to_owned()),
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
    /// [`Existing::Replace`] first stops the workloads, and saves what it replaces for
    /// [`Self::undo_restore`]. Workloads start only once their data is back, and this returns when
    /// those answer that did so at the time of the backup. A finished Job stays finished.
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
    /// - If the backup lacks something, such as the files of a claim that has none today, it
    ///   restores the rest and fails with [`ErrorKind::Failed`]. So it does if a restored workload
    ///   does not answer.
    /// - While another restore runs in the namespace, it fails with the status code 409.
    ///
    /// After any other error, the namespace is as it was. If the future is dropped, the cluster
    /// brings that state back by itself.
    pub async fn restore_namespace(
        &self,
        file: &Path,
        key: &BackupKey,
        namespace: &str,
        existing: Existing,
    ) -> ClusterResult<RestoredNamespace> {
        self.restore(Backup::open(file, key)?, namespace, existing)
            .await
    }

    /// Brings back what the restore of a namespace has replaced. `undo` is that of its
    /// [`RestoredNamespace`]. The member keeps up to three of each namespace, for the volume
    /// retention.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{BackupKey, Cluster, Existing};
    /// # let temporary = tempfile::tempdir()?;
    /// # let file = temporary.path().join("monday.backup");
    /// # let cluster = Cluster::builder().nodes(0).start().await?;
    /// # let key = BackupKey::Passphrase("correct horse battery".into());
    /// # cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: prices}}").await?;
    /// # cluster.save_backup(&file, Some("correct horse battery")).await?;
    /// # cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: prices}, data: {tea: '3'}}").await?;
    /// let restored = cluster.restore_namespace(&file, &key, "default", Existing::Replace).await?;
    /// let undo = restored.undo.expect("the prices were replaced");
    /// cluster.undo_restore("default", &undo).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails like [`Self::restore_namespace`], and with [`ErrorKind::NotFound`] if the member no
    /// longer has that undo.
    pub async fn undo_restore(
        &self,
        namespace: &str,
        undo: &str,
    ) -> ClusterResult<RestoredNamespace> {
        let backup = self.server().undos()?.open(namespace, undo)?;
        self.restore(backup, namespace, Existing::Replace).await
    }

    async fn restore(
        &self,
        backup: Backup,
        namespace: &str,
        existing: Existing,
    ) -> ClusterResult<RestoredNamespace> {
        let server = self.server();
        let client = caller(&server, UserInfo::admin("admin"));
        let report = server
            .restore_namespace(client, backup, namespace.to_owned(), existing)
            .await?;
        check_is_complete(namespace, &report)?;
        Ok(report)
    }
}
