//! The options of scheduled backups, which `up`, `join` and `settings` send to the cluster.

use std::path::{Path, absolute};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle::{Cluster, cli};
use coracle_base::human_duration;
use coracle_routes::table::{EndBackupSchedule, GetStatus, SetBackupSchedule};
use coracle_routes::types::{ScheduleChange, StatusParameters};
use coracle_why::BackupState;

use crate::args::Backups;
use crate::backup_key::passphrase;
use crate::connection::Connection;
use crate::member_options::{self, Up};
use crate::terminal::{note, print_line};

/// Refuses wrong options before a member is started or installed for them.
pub(crate) fn check(options: &Backups, data_dir: Option<&Path>) -> Result<()> {
    if let Some(directory) = &options.directory
        && !options.end_the_schedule()
    {
        cli::check_backup_directory(&absolute(directory)?, data_dir)?;
    }
    if let Some(file) = &options.passphrase_file {
        cli::backup::schedule::check_passphrase(&passphrase(file)?)?;
    }
    Ok(())
}

/// Refuses options that cannot begin a schedule.
pub(crate) fn check_new(options: &Backups) -> Result<()> {
    ensure!(
        options.directory.is_none()
            || options.end_the_schedule()
            || options.passphrase_file.is_some(),
        "--backup-dir needs --backup-passphrase-file, because the cluster's own key is lost with its machines"
    );
    Ok(())
}

/// Moves the schedule that an earlier version has kept in a member's options into the cluster.
/// After a failure the options stay, so the next start tries again.
pub(crate) async fn migrate(cluster: &Cluster, data_dir: &Path) -> Result<()> {
    let former = member_options::former_schedule(data_dir)?;
    if let Some(directory) = &former.directory {
        let connection = Connection::in_process(cluster);
        let parameters = StatusParameters::default();
        match connection.call(GetStatus, &parameters, &()).await?.backups {
            Some(backups) => note(&format!(
                "warning: a cluster has one backup schedule, so this member saves no more backups in {}; member {} saves them in {}",
                directory.display(),
                backups.member,
                backups.directory
            )),
            None => cli::adopt_backup_schedule(cluster, change_of(&former)?).await?,
        }
    }
    if former.are_given() {
        member_options::forget_schedule(data_dir)?;
    }
    Ok(())
}

/// Like [`apply`], for the options of `up` or `join`.
pub(crate) async fn apply_at_start(connection: &Connection, up: &Up) -> Result<()> {
    let is_reset = up
        .machine
        .reset
        .iter()
        .any(|it| it == Backups::DIRECTORY_OPTION);
    if is_reset && up.backups.directory.is_none() {
        return end(connection).await;
    }
    match apply(connection, &up.backups).await {
        // A service repeats its options, and an absent backup disk must not keep it from starting.
        // The schedule from its first start reports that failure.
        Err(error) if up.machine.background.is_service() => {
            note(&format!("warning: {error:#}"));
            Ok(())
        }
        applied => applied,
    }
}

/// Changes the cluster's schedule as the options say, and prints the result.
pub(crate) async fn apply(connection: &Connection, options: &Backups) -> Result<()> {
    if !options.are_given() {
        return Ok(());
    }
    if options.end_the_schedule() {
        ensure!(
            !options.has_details(),
            "--backup-dir none ends the schedule, so it takes no other option of backups"
        );
        return end(connection).await;
    }
    let change = change_of(options)?;
    let backups = connection.call(SetBackupSchedule, &(), &change).await;
    let backups = backups.context("cannot schedule backups")?;
    if backups.state != BackupState::Active {
        note("warning: the schedule is changed, but no member runs it; pass --backup-dir too");
        return Ok(());
    }
    print_line(&format!(
        "Member {} saves the cluster's backups in {} every {}, and keeps {} and those of past days, weeks and months.",
        backups.member,
        backups.directory,
        human_duration(Duration::from_secs(backups.every_seconds)),
        backups.keep
    ));
    if options.passphrase_file.is_some() {
        print_line("Keep the passphrase outside the cluster: a restore on a new machine needs it.");
    }
    print_line("`coracle status` shows whether the backups need attention.");
    Ok(())
}

fn change_of(options: &Backups) -> Result<ScheduleChange> {
    let passphrase_file = options.passphrase_file.as_deref();
    Ok(ScheduleChange {
        directory: options.directory.as_deref().map(path_text).transpose()?,
        every_seconds: options.every_seconds,
        keep: options.keep,
        passphrase: passphrase_file.map(passphrase).transpose()?,
    })
}

async fn end(connection: &Connection) -> Result<()> {
    let ended = connection.call(EndBackupSchedule, &(), &()).await;
    ended.context("cannot end the backup schedule")?;
    print_line("The cluster has no backup schedule any more. The saved backups stay.");
    Ok(())
}

fn path_text(directory: &Path) -> Result<String> {
    let directory = absolute(directory)?;
    let text = directory.to_str();
    Ok(text
        .context("the value of --backup-dir must be UTF-8")?
        .to_owned())
}
