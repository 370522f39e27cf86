//! The driver of scheduled backups. [`ScheduledBackups`] makes the decisions.

use std::path::{Path, PathBuf};

use coracle_api::Status;
use coracle_credentials::identity::Identity;
use coracle_engine::member_controller::{
    BackupCall, BackupOutcome, BackupSchedule, DriverError, PassphraseKey, ScheduledBackups, Series,
};
use coracle_member_handle::Error;
use coracle_member_handle::reconciler::Reconciler;
use coracle_os::task::{spawn_blocking, spawn_on_thread};
use coracle_raft::MemberId;
use coracle_store::View;
use futures_util::future::BoxFuture;
use futures_util::stream;

use crate::gather::Saver;
use crate::key::Key;
use crate::repository::{IS_BUILT, Job, passphrase_file};
use crate::with_causes;

/// Why a member cannot keep backups in a directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("scheduled backups need the feature `scheduled-backups` of the crate coracle")]
    NotBuilt,
    #[error("a cluster in memory has no key for scheduled backups")]
    InMemory,
    #[error("the directory of backups must be an absolute path, which {} is not", .0.display())]
    Relative(PathBuf),
    #[error("there is no directory {} for backups", .0.display())]
    Missing(PathBuf),
    #[error("{} is inside the data directory, so the backups would be lost with it", .0.display())]
    InsideData(PathBuf),
}

/// Checks that a member with this data directory, which need not exist yet, can keep backups in
/// `directory`.
pub fn check_directory(directory: &Path, data_dir: Option<&Path>) -> Result<(), DirectoryError> {
    if !IS_BUILT {
        return Err(DirectoryError::NotBuilt);
    }
    let data_dir = data_dir.ok_or(DirectoryError::InMemory)?;
    if !directory.is_absolute() {
        return Err(DirectoryError::Relative(directory.to_owned()));
    }
    let resolved = directory.canonicalize().ok().filter(|path| path.is_dir());
    let resolved = resolved.ok_or_else(|| DirectoryError::Missing(directory.to_owned()))?;
    if data_dir
        .canonicalize()
        .is_ok_and(|data| resolved.starts_with(data))
    {
        return Err(DirectoryError::InsideData(directory.to_owned()));
    }
    Ok(())
}

/// Fails for a passphrase that a schedule cannot have.
pub fn check_passphrase(passphrase: &str) -> Result<(), Error> {
    crate::key::check_passphrase(passphrase.trim())
}

/// Returns the [`PassphraseKey::key_id`] that opens the cluster's new backups.
pub fn backup_key_id(identity: &Identity) -> String {
    Key::current(identity).id()
}

/// Saves backups whenever the schedule names this member, until the member stops.
pub fn run(saver: Saver, member: MemberId, reconciler: Reconciler) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let controller = ScheduledBackups::new(member, saver.volumes.link.node.clone());
        let call = |call| saver.perform_unless_moved(call);
        reconciler.run(controller, stream::empty(), call).await;
    })
}

impl Saver {
    /// Like [`check_directory`], for this member.
    pub async fn check_directory(&self, directory: PathBuf) -> Result<(), DriverError> {
        let data_dir = self.data_dir.clone();
        let checked = spawn_blocking(move || check_directory(&directory, data_dir.as_deref()));
        let checked = checked.await.map_err(DriverError::new)?;
        checked.map_err(DriverError::new)
    }

    /// Returns what lets a passphrase open the backups that are saved with the present key.
    pub async fn passphrase_key(&self, passphrase: String) -> Result<PassphraseKey, Status> {
        let key = Key::current(&self.keyring.identity());
        let key_id = key.id();
        let deriving = spawn_blocking(move || {
            check_passphrase(&passphrase).and_then(|()| passphrase_file(&key, &passphrase))
        });
        let file = deriving.await.map_err(Status::internal)?;
        let file = file.map_err(|error| Status::bad_request(with_causes(&error)))?;
        Ok(PassphraseKey { key_id, file })
    }

    /// A network drive may hang forever. That must not keep the owner from choosing another
    /// directory.
    async fn perform_unless_moved(&self, call: BackupCall) -> Result<BackupOutcome, DriverError> {
        let place = |view: &View| BackupSchedule::of(view).map(|schedule| schedule.plan.place);
        let mut views = self.replica().views.clone();
        let before = place(&self.replica().view());
        let moved = async { views.wait_for(|view| place(view) != before).await.is_ok() };
        tokio::select! {
            biased;
            result = self.perform(call) => result,
            true = moved => Err(DriverError::new("the schedule has changed meanwhile")),
        }
    }

    async fn perform(&self, call: BackupCall) -> Result<BackupOutcome, DriverError> {
        match call {
            BackupCall::Check(directory) => self.check_directory(directory).await?,
            BackupCall::Open(series) => {
                return self
                    .on_thread(series, Job::open)
                    .await
                    .map(BackupOutcome::Listed);
            }
            BackupCall::Save(series, time) => {
                return self.on_thread(series, move |job| job.save(time)).await;
            }
            BackupCall::Remove(series, ids) => {
                self.on_thread(series, move |job| job.remove(&ids)).await?;
            }
            BackupCall::Change(change) => {
                let changed = self.replica().update(change).await;
                changed.map_err(|status| DriverError::new(status.message))?;
            }
        }
        Ok(BackupOutcome::Done)
    }

    /// Dropping the future ends the work before its next access to the repository.
    async fn on_thread<T: Send + 'static>(
        &self,
        series: Series,
        work: impl FnOnce(&Job) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, DriverError> {
        let job = Job {
            saver: self.clone(),
            series,
            tasks: tokio::runtime::Handle::current(),
            canceled: self.replica().shutdown.child_token(),
        };
        let _cancel = job.canceled.clone().drop_guard();
        let done = spawn_on_thread(move || work(&job)).await;
        let done = done.map_err(DriverError::new)?;
        done.map_err(|error| DriverError::new(with_causes(&error)))
    }
}
