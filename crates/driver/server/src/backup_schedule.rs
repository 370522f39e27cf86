//! The driver of scheduled backups: the files, and the requests that change the schedule.
//! [`ScheduledBackups`] makes the decisions.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use coracle_api::Status;
use coracle_credentials::keyring::Credential;
use coracle_disk::{remove_durably, rename_durably};
use coracle_engine::member_controller::{
    BackupCall, BackupOutcome, BackupPlace, BackupSchedule, ChangeSchedule, DriverError,
    PlanChange, SavedBackup, ScheduleState, ScheduledBackups,
};
use coracle_member_handle::reconciler::Reconciler;
use coracle_os::task::spawn_blocking;
use coracle_routes::types::ScheduleChange;
use coracle_store::View;
use coracle_why::time::in_seconds;
use coracle_why::{BackupState, Backups};
use futures_util::future::BoxFuture;
use futures_util::stream;

use crate::http::HttpServer;
use crate::restore::with_causes;

/// Why a member cannot keep backups in a directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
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

/// Describes a schedule for clients.
pub(crate) fn describe(schedule: BackupSchedule, view: &View) -> Backups {
    let state = match schedule.state(view) {
        ScheduleState::Active => BackupState::Active,
        ScheduleState::Orphaned => BackupState::Orphaned,
        ScheduleState::Suspended => BackupState::Suspended,
    };
    let BackupSchedule { plan, progress } = schedule;
    let mut backups = Backups::new(state, in_seconds(plan.since));
    backups.member = plan.place.member_name;
    backups.directory = plan.place.directory;
    backups.every_seconds = plan.every_seconds;
    backups.keep = plan.keep;
    backups.last_complete = progress.last_complete.map(in_seconds);
    backups.failure = progress.failure;
    backups.key_file = progress.key_file;
    backups.left_out = progress.left_out.as_deref().map(coracle_why::line);
    backups
}

impl HttpServer {
    /// Creates, changes or resumes the cluster's backup schedule. If the change names a directory,
    /// this member saves the backups from now on.
    pub fn schedule_backups<'a>(
        &'a self,
        client: Option<&'a Credential>,
        change: ScheduleChange,
    ) -> BoxFuture<'a, Result<Backups, Status>> {
        Box::pin(async move {
            self.replica.check_is_full()?;
            let place = match change.directory {
                Some(directory) => Some(self.own_place(directory).await?),
                None => None,
            };
            let change = ChangeSchedule::Set(PlanChange {
                place,
                every_seconds: change.every_seconds,
                keep: change.keep,
            });
            let schedule = self.api.update(client, change).await?;
            let schedule = schedule.expect("setting a schedule leaves one");
            Ok(describe(schedule, &self.replica.view()))
        })
    }

    /// Ends the cluster's backup schedule, if it has one.
    pub fn end_backup_schedule<'a>(
        &'a self,
        client: Option<&'a Credential>,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            self.replica.check_is_full()?;
            self.api.update(client, ChangeSchedule::End).await.map(drop)
        })
    }

    async fn own_place(&self, directory: String) -> Result<BackupPlace, Status> {
        let member_name = self.api.data_plane.node.clone();
        let checked = self.check_backup_directory(PathBuf::from(&directory)).await;
        checked.map_err(|error| Status::bad_request(format!("on {member_name}, {error}")))?;
        Ok(BackupPlace {
            member: self.origin.id,
            member_name,
            directory,
        })
    }

    async fn check_backup_directory(&self, directory: PathBuf) -> Result<(), DriverError> {
        let data_dir = self.origin.data_dir.clone();
        let checked = spawn_blocking(move || check_directory(&directory, data_dir.as_deref()));
        let checked = checked.await.map_err(DriverError::new)?;
        checked.map_err(DriverError::new)
    }
}

/// Saves backups whenever the schedule names this member, until the member stops.
pub fn run(server: Arc<HttpServer>, reconciler: Reconciler) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let controller =
            ScheduledBackups::new(server.origin.id, server.api.data_plane.node.clone());
        let call = |call| perform_unless_moved(&server, call);
        reconciler.run(controller, stream::empty(), call).await;
    })
}

/// A network drive may hang forever. That must not keep the owner from choosing another directory.
async fn perform_unless_moved(
    server: &HttpServer,
    call: BackupCall,
) -> Result<BackupOutcome, DriverError> {
    let place = |view: &View| BackupSchedule::of(view).map(|schedule| schedule.plan.place);
    let mut views = server.replica.views.clone();
    let before = place(&server.replica.view());
    let moved = async { views.wait_for(|view| place(view) != before).await.is_ok() };
    tokio::select! {
        biased;
        result = perform(server, call) => result,
        true = moved => Err(DriverError::new("the schedule has changed meanwhile")),
    }
}

async fn perform(server: &HttpServer, call: BackupCall) -> Result<BackupOutcome, DriverError> {
    match call {
        BackupCall::Check(directory) => server.check_backup_directory(directory).await?,
        BackupCall::List(directory) => {
            return with_path(directory, names_in)
                .await
                .map(BackupOutcome::Listed);
        }
        BackupCall::Save(file) => return save(server, file).await.map(BackupOutcome::Saved),
        BackupCall::Rename { from, to } => {
            with_path(from, move |from| rename_durably(from, &to)).await?;
        }
        BackupCall::Remove(files) => {
            for file in files {
                with_path(file, remove_durably).await?;
            }
        }
        BackupCall::Change(change) => {
            let changed = server.replica.update(change).await;
            changed.map_err(|status| DriverError::new(status.message))?;
        }
    }
    Ok(BackupOutcome::Done)
}

async fn save(server: &HttpServer, file: PathBuf) -> Result<SavedBackup, DriverError> {
    with_path(file.clone(), remove_durably).await?;
    let stream = server.save(None, true).await;
    let stream = stream.map_err(|status| DriverError::new(status.message))?;
    let report = stream.write_to(&file).await;
    let report = report.map_err(|error| DriverError::new(with_causes(&error)))?;
    Ok(SavedBackup {
        key_file: report.key_file.map(|path| path.display().to_string()),
        missing: report.missing,
        left_out: report.left_out,
    })
}

fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Does I/O on another thread, and names the path in an error.
async fn with_path<T: Send + 'static>(
    path: PathBuf,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, DriverError> {
    let working = spawn_blocking(move || {
        work(&path)
            .map_err(|error| DriverError::new(format!("cannot use {}: {error}", path.display())))
    });
    working.await.map_err(DriverError::new)?
}
