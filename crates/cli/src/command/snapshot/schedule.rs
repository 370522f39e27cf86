//! The backups that a member saves on a schedule, into a directory of its machine.
//!
//! The names of the files are the only state: they say when the next backup is due and which ones
//! have expired. So the schedule survives restarts, and members need not coordinate.

use std::cmp::Reverse;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use coracle::Cluster;
use coracle::cli::{self, Clock};
use coracle_api::typed::AnyObject;
use coracle_base::{OrderBy as _, Timestamp};
use coracle_disk::{move_into_place, remove_durably};
use coracle_why::line;
use tokio::time::Instant;

use super::record::Record;
use crate::args::{Backups, Up};
use crate::connection::Connection;
use crate::terminal::{note, print_line};

/// The defaults are those of k3s.
const EVERY_DEFAULT: Duration = Duration::from_hours(12);
const KEEP_DEFAULT: usize = 5;
/// How soon a failure is retried.
const RETRY: Duration = Duration::from_mins(5);
/// How often a wait looks at the wall clock.
const TICK: Duration = Duration::from_secs(30);
const COMPLETE: &str = ".backup";
const INCOMPLETE: &str = ".incomplete.backup";

/// Checks the options that were `given` on the command line. `up` also has the remembered ones.
pub(crate) fn check_options(given: &Backups, up: &Up, data_dir: Option<&Path>) -> Result<()> {
    let has_details = given.every_seconds.is_some() || given.keep.is_some();
    ensure!(
        up.backups.directory.is_some() || !has_details,
        "--backup-every and --backup-keep need --backup-dir"
    );
    ensure!(
        given.every_seconds != Some(0),
        "--backup-every must be at least 1s"
    );
    // An absent backup disk must not keep a member from starting again.
    let is_service = up.background.unattended && !up.background.detach;
    let Some(directory) = given.directory.as_ref().filter(|_| !is_service) else {
        return Ok(());
    };
    let data_dir = data_dir.context("a cluster in memory has no key for scheduled backups")?;
    ensure!(
        directory.is_dir(),
        "there is no directory {} for --backup-dir",
        directory.display()
    );
    let directory = directory.canonicalize()?;
    ensure!(
        !data_dir
            .canonicalize()
            .is_ok_and(|data| directory.starts_with(data)),
        "--backup-dir is inside the data directory, so the backups would be lost with it"
    );
    Ok(())
}

/// Saves backups for as long as it is polled, if the member has a schedule.
pub(crate) async fn run(cluster: &Cluster, up: &Up) {
    let connection = Connection::in_process(cluster);
    let Some(directory) = &up.backups.directory else {
        if up.reset.iter().any(|option| option == "backup-dir") {
            while Record::withdraw(&connection, &member_name(cluster))
                .await
                .is_err()
            {
                tokio::time::sleep(RETRY).await;
            }
        }
        return;
    };
    let member = member_name(cluster);
    let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.clone());
    let every = up
        .backups
        .every_seconds
        .map_or(EVERY_DEFAULT, Duration::from_secs);
    let place = directory.display().to_string();
    let earlier = Record::read(&connection, &member).await;
    let earlier = earlier.filter(|record| record.directory == place);
    let schedule = Schedule {
        cluster,
        connection,
        member,
        directory,
        every,
        keep: up.backups.keep.map_or(KEEP_DEFAULT, NonZeroUsize::get),
        record: Record {
            directory: place,
            every_seconds: every.as_secs(),
            ..earlier.unwrap_or_default()
        },
    };
    schedule.run().await;
}

/// Returns the name of this process's first member.
fn member_name(cluster: &Cluster) -> String {
    let id = cluster.members()[0];
    let mut members = cluster.member_health().items.into_iter();
    let own = members.find(|member| member.id == id);
    own.map_or_else(|| id.to_string(), |member| member.name)
}

struct Schedule<'a> {
    cluster: &'a Cluster,
    connection: Connection,
    member: String,
    directory: PathBuf,
    every: Duration,
    keep: usize,
    record: Record,
}

impl Schedule<'_> {
    async fn run(mut self) {
        loop {
            let mut wait = match self.save_if_due().await {
                Ok(wait) => wait,
                Err(error) => {
                    self.report_problem(&format!("the last backup failed: {error:#}"));
                    self.every.min(RETRY)
                }
            };
            if let Err(error) = self.record.publish(&self.connection, &self.member).await {
                tracing::warn!(%error, "cannot publish the state of the backups");
                wait = wait.min(RETRY);
            }
            sleep(wait).await;
        }
    }

    fn report_problem(&mut self, problem: &str) {
        note(&format!("warning: {problem}"));
        self.record.problem = Some(line(problem));
    }

    /// Returns the time until the next backup.
    async fn save_if_due(&mut self) -> Result<Duration> {
        let system = self
            .connection
            .get("/api/v1/namespaces/kube-system")
            .await?;
        let cluster = AnyObject(&system).metadata().uid();
        let series = Series {
            directory: self.directory.clone(),
            prefix: format!("{}-{cluster:.8}-", self.member),
        };
        let now = wall_time();
        let mut files = series.with_disk(move |series| series.list(now)).await?;
        self.record.last_complete = last_complete(&files);
        if time_until_due(&files, self.every, now).is_zero() {
            files.insert(0, self.save(&series, now).await?);
            self.record.last_complete = last_complete(&files);
            for file in expired(&files, self.keep) {
                let removal = series.with_disk(move |series| remove_durably(&series.path(file)));
                removal
                    .await
                    .context("it is saved, but an old one remains")?;
            }
        }
        if files.first().is_some_and(|newest| newest.is_complete) {
            self.record.problem = None;
        }
        Ok(time_until_due(&files, self.every, wall_time()))
    }

    async fn save(&mut self, series: &Series, time: Timestamp) -> Result<BackupFile> {
        series
            .with_disk(|series| remove_durably(&series.unfinished()))
            .await?;
        let report = cli::save_backup(self.cluster, &series.unfinished(), None).await?;
        let file = BackupFile {
            time,
            is_complete: report.missing.is_empty(),
        };
        series
            .with_disk(move |series| move_into_place(&series.unfinished(), &series.path(file)))
            .await?;

        let key_file = report.key_file.map(|path| path.display().to_string());
        if let Some(path) = key_file
            .as_ref()
            .filter(|_| key_file != self.record.key_file)
        {
            print_line(&format!(
                "Backups are encrypted with the key in {path}: keep a copy of it elsewhere."
            ));
        }
        self.record.key_file = key_file;
        self.record.left_out = first_of(&report.left_out);
        if let Some(missing) = first_of(&report.missing) {
            self.report_problem(&format!("the last backup lacks the {missing}"));
        }
        Ok(file)
    }
}

/// Shortens a list to one line. `snapshot inspect` shows all of it.
fn first_of(items: &[String]) -> Option<String> {
    let (first, others) = items.split_first()?;
    Some(match others.len() {
        0 => line(first),
        more => format!("{}, and {more} more", line(first)),
    })
}

fn wall_time() -> Timestamp {
    Clock::system().now().wall.truncate_to_secs()
}

/// Waits until either clock has advanced by `wait`. The monotonic one stops while a laptop sleeps,
/// and the wall clock may be set back.
async fn sleep(wait: Duration) {
    let start = Instant::now();
    let wall_start = wall_time();
    loop {
        let elapsed = start
            .elapsed()
            .max(wall_time().saturating_since(wall_start));
        let rest = wait.saturating_sub(elapsed);
        if rest.is_zero() {
            return;
        }
        tokio::time::sleep(rest.min(TICK)).await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BackupFile {
    time: Timestamp,
    is_complete: bool,
}

/// The backups of one member of one cluster. No other file in the directory is ever touched.
#[derive(Clone, Debug)]
struct Series {
    directory: PathBuf,
    prefix: String,
}

impl Series {
    /// Does IO on another thread, because a network drive may hang.
    async fn with_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let series = self.clone();
        let result = tokio::task::spawn_blocking(move || work(&series)).await?;
        result.with_context(|| format!("cannot use {}", self.directory.display()))
    }

    /// The name is always the same, so leftovers of crashes do not pile up.
    fn unfinished(&self) -> PathBuf {
        self.directory.join(format!("{}unfinished", self.prefix))
    }

    fn path(&self, file: BackupFile) -> PathBuf {
        // Windows and many network drives allow no colon in a name.
        let time = file.time.rfc3339().replace(':', "_");
        let suffix = if file.is_complete {
            COMPLETE
        } else {
            INCOMPLETE
        };
        self.directory
            .join(format!("{}{time}{suffix}", self.prefix))
    }

    fn parse(&self, name: &str) -> Option<BackupFile> {
        let rest = name.strip_prefix(&self.prefix)?;
        let incomplete = rest.strip_suffix(INCOMPLETE);
        let time = incomplete.or(rest.strip_suffix(COMPLETE))?;
        Some(BackupFile {
            time: Timestamp::parse(&time.replace('_', ":")).ok()?,
            is_complete: incomplete.is_none(),
        })
    }

    /// Returns the backups, newest first. Those from the future are ignored, so that a wrong clock
    /// neither stops the schedule nor makes it delete its newest backup.
    fn list(&self, now: Timestamp) -> io::Result<Vec<BackupFile>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            files.extend(self.parse(&entry?.file_name().to_string_lossy()));
        }
        files.retain(|file| file.time <= now);
        files.order_by_key(|file| Reverse(file.time));
        Ok(files)
    }
}

fn last_complete(newest_first: &[BackupFile]) -> Option<Timestamp> {
    Some(newest_first.iter().find(|file| file.is_complete)?.time)
}

fn time_until_due(newest_first: &[BackupFile], every: Duration, now: Timestamp) -> Duration {
    let Some((newest, older)) = newest_first.split_first() else {
        return Duration::ZERO;
    };
    // Other machines may only have been slow to start, so an incomplete backup is repeated once.
    let is_repeated = !newest.is_complete && older.first().is_none_or(|file| file.is_complete);
    let interval = if is_repeated { every.min(RETRY) } else { every };
    interval.saturating_sub(now.saturating_since(newest.time))
}

/// Returns the backups that `keep` newer ones replace. An incomplete backup never replaces a
/// complete one.
fn expired(newest_first: &[BackupFile], keep: usize) -> Vec<BackupFile> {
    let files = newest_first.iter().copied();
    let complete = files.clone().filter(|file| file.is_complete).skip(keep);
    let incomplete = files.skip(keep).filter(|file| !file.is_complete);
    complete.chain(incomplete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(number: i64) -> Timestamp {
        Timestamp::from_secs(number * 3600)
    }

    fn complete(at: i64) -> BackupFile {
        BackupFile {
            time: hour(at),
            is_complete: true,
        }
    }

    fn incomplete(at: i64) -> BackupFile {
        BackupFile {
            time: hour(at),
            is_complete: false,
        }
    }

    #[test]
    fn incomplete_backups_never_push_out_complete_ones() {
        let files = [
            incomplete(6),
            incomplete(5),
            incomplete(4),
            complete(3),
            complete(2),
            complete(1),
        ];
        assert_eq!(expired(&files, 2), [complete(1), incomplete(4)]);
    }

    #[test]
    fn an_incomplete_backup_is_repeated_early_only_once() {
        let due = |files: &[BackupFile]| time_until_due(files, EVERY_DEFAULT, hour(20));
        assert_eq!(due(&[]), Duration::ZERO);
        assert_eq!(due(&[complete(1)]), Duration::ZERO);
        assert_eq!(due(&[complete(10)]), Duration::from_hours(2));
        assert_eq!(due(&[incomplete(20), complete(8)]), RETRY);
        assert_eq!(due(&[incomplete(20), incomplete(19)]), EVERY_DEFAULT);
    }

    #[test]
    fn files_of_others_and_from_the_future_are_not_listed() {
        let directory = tempfile::tempdir().unwrap();
        let [own, other] = ["a-1-", "a-2-"].map(|prefix| Series {
            directory: directory.path().to_owned(),
            prefix: prefix.into(),
        });
        for file in [complete(1), incomplete(2), complete(9)] {
            fs::write(own.path(file), "").unwrap();
        }
        fs::write(own.unfinished(), "").unwrap();
        fs::write(other.path(complete(3)), "").unwrap();
        assert_eq!(own.list(hour(5)).unwrap(), [incomplete(2), complete(1)]);
    }
}
