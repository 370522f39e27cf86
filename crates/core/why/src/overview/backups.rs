//! The cluster's scheduled backups, and what is wrong with them.

use std::time::{Duration, SystemTime};

use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::value::line;

/// Saving a backup takes time, so however short the interval is, no backup counts as overdue until
/// the last one is this old.
const OVERDUE_MIN: Duration = Duration::from_mins(5);

/// The cluster's backup schedule, and its latest outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Backups {
    /// Whether a member is responsible for the schedule.
    pub state: BackupState,
    /// The name of the member that saves the backups, or that did so last.
    pub member: String,
    /// The absolute path of the directory on that member's machine.
    pub directory: String,
    /// When the schedule was given to that member and directory.
    #[serde(with = "crate::time")]
    pub since: SystemTime,
    /// The time between backups, in seconds.
    pub every_seconds: u64,
    /// How many complete backups are kept.
    pub keep: u64,
    /// When the newest complete backup in the directory was started.
    #[serde(default, with = "crate::time::optional")]
    pub last_complete: Option<SystemTime>,
    /// Why the last attempt gave no complete backup, or did not remove the old ones.
    pub failure: Option<String>,
    /// The path, on the member's machine, of the key that opens the backups.
    pub key_file: Option<String>,
    /// The data that workloads keep outside Coracle, and that no backup has.
    pub left_out: Option<String>,
    /// Why the last backup is incomplete, if that passes once all members are upgraded.
    pub awaits_upgrade: Option<String>,
    /// Whether new backups open only with the cluster's own key, which is lost with its machines.
    /// Like the next field, it is not set before all full members are upgraded.
    #[serde(default)]
    pub needs_passphrase: bool,
    /// Whether the directory is on the disk of the member's data.
    #[serde(default)]
    pub is_on_data_disk: bool,
}

impl Backups {
    #[doc(hidden)]
    pub fn new(state: BackupState, since: SystemTime) -> Self {
        Self {
            state,
            member: String::new(),
            directory: String::new(),
            since,
            every_seconds: 0,
            keep: 0,
            last_complete: None,
            failure: None,
            key_file: None,
            left_out: None,
            awaits_upgrade: None,
            needs_passphrase: false,
            is_on_data_disk: false,
        }
    }
}

/// Whether a member is responsible for the backup schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BackupState {
    /// The member saves backups.
    Active,
    /// The member has been removed, and no other one has the directory.
    Orphaned,
    /// The cluster has been restored. It saves no backups until it is given a directory again.
    Suspended,
}

impl Backups {
    /// Returns a sentence or two for each thing that is wrong.
    pub(super) fn problems(&self, now: Timestamp) -> Vec<String> {
        let member = &self.member;
        let directory = line(&self.directory);
        let cause = match self.state {
            BackupState::Active => return self.problems_while_active(now),
            BackupState::Orphaned => {
                format!("{member} was removed, and no other member has {directory}")
            }
            BackupState::Suspended => format!(
                "the cluster was restored, and may be a copy of the one that saves in {directory}"
            ),
        };
        vec![format!(
            "No backups are being made: {cause}. \
             To resume them, run on the machine that has their directory: coracle settings --backup-dir DIR"
        )]
    }

    fn problems_while_active(&self, now: Timestamp) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(failure) = &self.failure {
            problems.push(format!("The last backup failed: {}.", line(failure)));
        }
        let member = &self.member;
        if self.is_overdue(now) {
            problems.push(match self.awaits_upgrade {
                Some(_) => "The next complete backup is overdue. Go on with the upgrade, because it needs all members.".to_owned(),
                None => format!("The next backup on {member} is overdue."),
            });
        }
        if self.needs_passphrase {
            problems.push(
                "New backups open only with the cluster's key, which is lost with its machines. \
                 Give them a passphrase that you keep elsewhere: coracle settings --backup-passphrase-file FILE"
                    .to_owned(),
            );
        }
        if self.is_on_data_disk {
            problems.push(format!(
                "The backups are on the disk of {member}'s data, and would be lost with it. \
                 Choose a directory on another disk: coracle settings --backup-dir DIR"
            ));
        }
        problems
    }

    /// Returns whether a whole interval has passed since a backup was due.
    fn is_overdue(&self, now: Timestamp) -> bool {
        let every = Duration::from_secs(self.every_seconds);
        // The first backup is due at once, so it is overdue after one interval. A later one is due
        // an interval after the last, so it is overdue after two.
        let (start, allowed) = match self.last_complete {
            Some(last) => (last, every.saturating_mul(2)),
            None => (self.since, every),
        };
        let age = now.saturating_since(Timestamp::from(start));
        age > allowed.max(OVERDUE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::in_seconds;

    #[test]
    fn a_member_that_reports_nothing_is_noticed_after_a_missed_interval() {
        let hour = |number: i64| Timestamp::from_secs(number * 3600);
        let mut backups = Backups {
            member: "desk".into(),
            every_seconds: 12 * 3600,
            ..Backups::new(BackupState::Active, in_seconds(hour(0)))
        };
        let overdue = ["The next backup on desk is overdue."];
        assert!(backups.problems(hour(1)).is_empty());
        assert_eq!(backups.problems(hour(13)), overdue);

        backups.last_complete = Some(in_seconds(hour(12)));
        assert!(backups.problems(hour(35)).is_empty());
        assert_eq!(backups.problems(hour(37)), overdue);
    }
}
