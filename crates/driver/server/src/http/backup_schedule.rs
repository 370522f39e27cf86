//! The requests that show and change the backup schedule. `coracle_backup::schedule` runs it.

use coracle_api::Status;
use coracle_backup::schedule::backup_key_id;
use coracle_credentials::identity::Identity;
use coracle_credentials::keyring::Credential;
use coracle_engine::member_controller::{
    BackupPlace, BackupSchedule, ChangeSchedule, PlanChange, ScheduleState,
};
use coracle_routes::types::ScheduleChange;
use coracle_store::View;
use coracle_why::time::in_seconds;
use coracle_why::{BackupState, Backups};
use futures_util::future::BoxFuture;

use crate::http::HttpServer;

/// Describes a schedule for clients.
pub(crate) fn describe(schedule: BackupSchedule, view: &View, identity: &Identity) -> Backups {
    let state = match schedule.state(view) {
        ScheduleState::Active => BackupState::Active,
        ScheduleState::Orphaned => BackupState::Orphaned,
        ScheduleState::Suspended => BackupState::Suspended,
    };
    let is_outdated = schedule.has_outdated_member(view);
    let BackupSchedule { plan, mut progress } = schedule;
    if is_outdated {
        // That version cannot tell which failures the upgrade causes.
        progress.awaits_upgrade = progress.failure.take();
    }
    let mut backups = Backups::new(state, in_seconds(plan.since));
    backups.member = plan.place.member_name;
    backups.directory = plan.place.directory;
    backups.every_seconds = plan.every_seconds;
    backups.keep = plan.keep;
    backups.last_complete = progress.last_complete.map(in_seconds);
    backups.failure = progress.failure;
    backups.key_file = progress.key_file;
    backups.left_out = progress.left_out.as_deref().map(coracle_why::line);
    backups.awaits_upgrade = progress.awaits_upgrade.as_deref().map(coracle_why::line);
    // An upgrade waits for a good status after each member, so these come after the last.
    if !BackupSchedule::has_earlier_members(view) {
        let key_id = backup_key_id(identity);
        backups.needs_passphrase = plan.passphrase.is_none_or(|it| it.key_id != key_id);
        backups.is_on_data_disk = progress.is_on_data_disk;
    }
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
        Box::pin(self.change_schedule(client, change, ChangeSchedule::Set))
    }

    /// Like [`Self::schedule_backups`], for the schedule in the options of an early version.
    pub fn adopt_backup_schedule(
        &self,
        change: ScheduleChange,
    ) -> BoxFuture<'_, Result<Backups, Status>> {
        Box::pin(self.change_schedule(None, change, ChangeSchedule::Adopt))
    }

    async fn change_schedule(
        &self,
        client: Option<&Credential>,
        change: ScheduleChange,
        update: fn(PlanChange) -> ChangeSchedule,
    ) -> Result<Backups, Status> {
        self.replica.check_is_full()?;
        let place = match change.directory {
            Some(directory) => Some(self.own_place(directory).await?),
            None => None,
        };
        let passphrase = match change.passphrase {
            Some(passphrase) => Some(self.saver().passphrase_key(passphrase).await?),
            None => None,
        };
        let change = update(PlanChange {
            place,
            every_seconds: change.every_seconds,
            keep: change.keep,
            passphrase,
        });
        let schedule = self.api.update(client, change).await?;
        let schedule = schedule.expect("setting a schedule leaves one");
        let identity = self.api.keyring.identity();
        Ok(describe(schedule, &self.replica.view(), &identity))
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
        let checked = self.saver().check_directory(directory.clone().into()).await;
        checked.map_err(|error| Status::bad_request(format!("on {member_name}, {error}")))?;
        Ok(BackupPlace {
            member: self.origin.id,
            member_name,
            directory,
        })
    }
}
